//! The transport's public interface, and the tasks that accept and dial connections.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::DialError;
use quorate_node::stats::Traffic;
use quorate_raft::ids::{LinkId, NodeId};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use super::advertised::AdvertisedAddress;
use super::bind::StartError;
use super::config::NetConfig;
use super::events::{NetCounters, NetEvent, NetNotice};
use super::handshake::{Established, HandshakeError};
use super::interfaces::Reachability;
use super::limits::HandshakePermit;
use super::links::DialStart;
use super::multicast::Multicast;
use super::outbox::Outbox;
use super::shared::{TaskTracker, TransportState};
use super::{bind, handshake, link};

/// Delay before retrying after `accept` fails.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Owns all peer sockets of a node. Its methods do not block; their results arrive as
/// [`NetEvent`]s.
///
/// A link's first event is `LinkUp`. Its last is `LinkDown`, unless the link was closed locally.
/// Events may still be in the channel when a link is closed, so check each one with
/// [`Transport::is_current`] before passing it to the core.
pub struct Transport {
    shared: Arc<TransportState>,
    multicast: Option<Arc<Multicast>>,
    local: SocketAddr,
    stop: watch::Sender<bool>,
    ended: mpsc::Receiver<()>,
}

impl Transport {
    /// Binds the listener and joins the multicast group.
    ///
    /// When `events` is full, links stop reading and datagrams are dropped. A packet can be as
    /// large as 8 MiB, so the channel should hold no more than a few hundred events.
    ///
    /// # Errors
    /// [`StartError`]. No task has been started.
    ///
    /// # Panics
    /// If called outside a Tokio runtime.
    pub fn start(
        config: NetConfig,
        node: NodeId,
        events: mpsc::Sender<NetEvent>,
    ) -> Result<Self, StartError> {
        let listener = bind::listen(&config)?;
        let listen_error =
            |error| StartError::Listen { addr: (config.bind, config.port).into(), error };
        let local = listener.local_addr().map_err(listen_error)?;
        let advertised = AdvertisedAddress::new(&config, local)?;
        let (stop, stopped) = watch::channel(false);
        let (tasks, ended) = TaskTracker::new(Handle::current());
        let shared = TransportState::new(node, &config, advertised, events, tasks, stopped);
        let shared = Arc::new(shared);
        let NetConfig { bind, interfaces, multicast, .. } = config;
        let multicast = multicast
            .map(|multicast| Multicast::start(multicast, bind, interfaces, shared.clone()))
            .transpose()?;
        shared.tasks.spawn(accept(shared.clone(), listener));
        if !shared.advertised.is_configured() {
            shared.tasks.spawn(AdvertisedAddress::watch(shared.clone()));
        }
        Ok(Self { shared, multicast, local, stop, ended })
    }

    /// Returns the listening address. Its IP may be unspecified.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Returns the address that peers should dial: the configured public address, or else a
    /// specific bind address, or else the best address of this host. The last can change, which
    /// [`NetEvent::AddressChanged`] reports.
    #[must_use]
    pub fn advertised_addr(&self) -> SocketAddr {
        self.shared.advertised.address()
    }

    /// Whether the operator configured the advertised address.
    #[must_use]
    pub fn is_advertised_addr_configured(&self) -> bool {
        self.shared.advertised.is_configured()
    }

    /// Opens a link. Exactly one `LinkUp` or `DialFailed` for this address follows. Concurrent
    /// dials to the same address are merged and share that event.
    pub fn dial(&self, addr: SocketAddr) {
        let shared = self.shared.clone();
        match self.shared.links.begin_dial(addr) {
            DialStart::Merged => {}
            DialStart::Started => self.shared.tasks.spawn(dial(shared, addr)),
            DialStart::TooMany => self.shared.tasks.spawn(async move {
                shared.links.dial_failed(addr, DialError::Unreachable).await;
            }),
        }
    }

    /// Queues a packet. Packets of the same priority arrive in order unless the link goes down. A
    /// link whose write queue overflows is closed. Does nothing if the link is down or unknown.
    pub fn send(&self, link: LinkId, packet: Bytes) {
        self.enqueue(link, packet).iter().for_each(Outbox::flush);
    }

    /// Like [`Transport::send`], but the packet may wait until the returned outbox is flushed.
    pub fn enqueue(&self, link: LinkId, packet: Bytes) -> Option<Outbox> {
        self.shared.links.enqueue(link, packet)
    }

    /// Closes a link after its queued packets are written. No `LinkDown` follows.
    pub fn close(&self, link: LinkId) {
        self.shared.links.close(link);
    }

    /// Sends a datagram to the multicast group on every selected interface. It is dropped if it
    /// cannot be sent immediately.
    pub fn multicast(&self, datagram: &Bytes) {
        if let Some(multicast) = &self.multicast {
            multicast.send(datagram);
        }
    }

    /// Whether a received event is still valid. Call this exactly once per event, and discard the
    /// event if the result is false: its link was closed while it was in the channel.
    #[must_use]
    pub fn is_current(&self, event: &NetEvent) -> bool {
        self.shared.links.is_current(event)
    }

    /// Returns the counters since startup.
    #[must_use]
    pub fn counters(&self) -> NetCounters {
        self.shared.counters()
    }

    /// Returns the traffic counters of each peer since startup. The number of tracked peers is
    /// limited.
    #[must_use]
    pub fn traffic(&self) -> Vec<(NodeId, Traffic)> {
        self.shared.links.traffic()
    }

    /// Returns the number of open links and the number of incoming handshakes in progress.
    #[must_use]
    pub fn connection_counts(&self) -> (usize, usize) {
        (self.shared.links.open_count(), self.shared.limiter.half_open())
    }

    /// Flushes queued packets, waiting at most the flush timeout, and then closes all sockets.
    pub async fn shutdown(mut self) {
        self.signal_stop();
        let grace = self.shared.limits.flush_timeout + ACCEPT_RETRY_DELAY;
        let _ = timeout(grace, self.ended.recv()).await;
    }

    fn signal_stop(&self) {
        self.shared.tasks.close();
        self.shared.links.stop();
        let _ = self.stop.send(true);
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        self.signal_stop();
    }
}

/// Accepts connections until the transport stops.
async fn accept(shared: Arc<TransportState>, listener: TcpListener) {
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = shared.stopped() => return,
        };
        match accepted {
            Ok((stream, from)) => {
                // A dual-stack socket reports IPv4 peers as IPv4-mapped IPv6 addresses.
                let from = SocketAddr::new(from.ip().to_canonical(), from.port());
                match shared.limiter.try_acquire(from.ip()) {
                    Some(permit) => {
                        shared.tasks.spawn(handle_incoming(shared.clone(), stream, from, permit));
                    }
                    None => {
                        shared.count(|c| c.handshakes_rejected += 1);
                        shared
                            .report_rate_limited(from.ip(), NetNotice::TooManyHandshakes { from });
                    }
                }
            }
            Err(error) => {
                let no_address = IpAddr::from([0, 0, 0, 0]);
                shared.report_rate_limited(no_address, NetNotice::Accept { error });
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Runs an accepted connection from the handshake until its link ends.
async fn handle_incoming(
    shared: Arc<TransportState>,
    mut stream: TcpStream,
    from: SocketAddr,
    permit: HandshakePermit,
) {
    let outcome = tokio::select! {
        outcome = respond(&shared, &mut stream) => outcome,
        () = shared.stopped() => return,
    };
    match outcome {
        // A connection to ourselves. The dialing side reports it to the core.
        Ok(established) if is_self(&shared, &established) => {}
        Ok(established) => {
            drop(permit);
            run_link(shared, stream, established, None, from).await;
        }
        Err(HandshakeError::Refused) => refuse(shared, stream, from, permit).await,
        Err(error) => {
            shared.count(|c| c.handshakes_failed += 1);
            report_handshake_error(&shared, from, error);
            linger(&mut stream).await;
        }
    }
}

/// Rejects a peer that failed authentication, after the rate-limiting delay.
async fn refuse(
    shared: Arc<TransportState>,
    mut stream: TcpStream,
    from: SocketAddr,
    permit: HandshakePermit,
) {
    shared.count(|c| c.peers_refused += 1);
    let delay = shared.limiter.record_failure(from.ip(), Instant::now());
    let rejection = async {
        let _ = shared.events.send(NetEvent::PeerRefused { from }).await;
        // Keep the handshake slot even if the peer disconnects, so that it cannot guess faster.
        sleep(delay).await;
        let refusal = handshake::messages::refusal();
        let write = stream.write_all(&refusal);
        if matches!(timeout(shared.limits.handshake_timeout, write).await, Ok(Ok(()))) {
            linger(&mut stream).await;
        }
    };
    tokio::select! {
        () = rejection => {}
        () = shared.stopped() => {}
    }
    drop(permit);
}

/// Shuts down writing and discards pending input, because closing a socket with unread data sends a
/// TCP reset that could destroy our last bytes.
async fn linger(stream: &mut TcpStream) {
    let _ = stream.shutdown().await;
    let mut rest = [0; 256];
    let _ = stream.try_read(&mut rest);
}

async fn respond(
    shared: &TransportState,
    stream: &mut TcpStream,
) -> Result<Established, HandshakeError> {
    stream.set_nodelay(true)?;
    let responded = handshake::respond(stream, &shared.credentials, shared.me);
    timeout(shared.limits.handshake_timeout, responded).await.map_err(timed_out)?
}

fn timed_out(_: tokio::time::error::Elapsed) -> io::Error {
    io::ErrorKind::TimedOut.into()
}

/// Runs an outgoing connection from the dial until its link ends.
async fn dial(shared: Arc<TransportState>, addr: SocketAddr) {
    if shared.outbound.is_beyond_loopback(addr.ip()) {
        shared.report_rate_limited(addr.ip(), NetNotice::BeyondLoopback { peer: addr });
        return shared.links.dial_failed(addr, DialError::Unreachable).await;
    }
    let outcome = tokio::select! {
        outcome = connect(&shared, addr) => outcome,
        () = shared.stopped() => return,
    };
    let error = match outcome {
        Ok((_, established)) if is_self(&shared, &established) => DialError::Myself,
        Ok((stream, established)) => {
            return run_link(shared, stream, established, Some(addr), addr).await;
        }
        Err(HandshakeError::Refused) => {
            // Each dial lets the remote side test one password, so apply the same delay as for
            // incoming connections.
            let delay = shared.limiter.record_failure(addr.ip(), Instant::now());
            tokio::select! {
                () = sleep(delay) => DialError::Refused,
                () = shared.stopped() => return,
            }
        }
        Err(error) => {
            report_handshake_error(&shared, addr, error);
            DialError::Unreachable
        }
    };
    shared.links.dial_failed(addr, error).await;
}

async fn connect(
    shared: &TransportState,
    addr: SocketAddr,
) -> Result<(TcpStream, Established), HandshakeError> {
    // Only spreads dials over the outbound ports. If the RNG fails, they start at the first one.
    let start = getrandom::u32().unwrap_or(0) as usize;
    let connected = timeout(shared.limits.connect_timeout, shared.outbound.connect(addr, start));
    let mut stream = connected.await.map_err(timed_out)??;
    let initiating = handshake::initiate(&mut stream, &shared.credentials, shared.me);
    let initiating = timeout(shared.limits.handshake_timeout, initiating);
    let established = initiating.await.map_err(timed_out)??;
    Ok((stream, established))
}

/// Registers an authenticated connection as a link and runs it.
async fn run_link(
    shared: Arc<TransportState>,
    stream: TcpStream,
    established: Established,
    dialed: Option<SocketAddr>,
    remote: SocketAddr,
) {
    let Established { peer, session, .. } = established;
    if peer == shared.me {
        shared.report_rate_limited(remote.ip(), NetNotice::DuplicateNodeId { peer: remote });
    }
    let reachability =
        if dialed.is_some() { Reachability::Outbound } else { Reachability::Inbound };
    let endpoints = stream.local_addr().ok().zip(stream.peer_addr().ok());
    if endpoints.is_some_and(|(local_addr, peer_addr)| {
        shared.advertised.record_link(local_addr.ip(), peer_addr.ip(), reachability)
    }) {
        // Send this before `LinkUp`, so that the node announces its new address on the link.
        let _ = shared.events.send(NetEvent::AddressChanged).await;
    }
    let same_host = endpoints.is_some_and(|(local_addr, peer_addr)| {
        peer_addr.ip().to_canonical().is_loopback() || local_addr.ip() == peer_addr.ip()
    });
    match shared.links.register(peer, dialed, same_host).await {
        Some(parts) => {
            shared.count(|c| c.links_opened += 1);
            link::run(shared, stream, session, parts).await;
        }
        None => {
            let max = shared.limits.links_max;
            shared.report_rate_limited(remote.ip(), NetNotice::TooManyLinks { peer: remote, max });
        }
    }
}

fn is_self(shared: &TransportState, established: &Established) -> bool {
    established.peer == shared.me && established.same_process
}

fn report_handshake_error(shared: &TransportState, peer: SocketAddr, error: HandshakeError) {
    let notice = match error {
        HandshakeError::VersionMismatch(mismatch) => NetNotice::VersionMismatch { peer, mismatch },
        HandshakeError::NotQuorate => NetNotice::NotQuorate { peer },
        HandshakeError::Io(error) => return tracing::debug!(%peer, %error, "peer handshake failed"),
        HandshakeError::Refused => return,
    };
    shared.report_rate_limited(peer.ip(), notice);
}
