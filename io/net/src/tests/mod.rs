//! Networking tests and their shared helpers. Most use real sockets on loopback or in network
//! namespaces.

mod frames;
mod handshake;
mod multicast;
#[cfg(target_os = "linux")]
mod namespaces;
mod traffic;
mod transport;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::DialError;
use quorate_raft::ids::{LinkId, NodeId};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{Credentials, EncryptionSettings, NetConfig, NetEvent, NetLimits, Transport};

/// A timeout that is generous even on a busy machine. Reaching it fails the test.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The credentials of most tests. Cached, because key derivation is deliberately slow.
fn credentials() -> Credentials {
    static CREDENTIALS: OnceLock<Credentials> = OnceLock::new();
    CREDENTIALS.get_or_init(|| Credentials::derive("group", "password", None)).clone()
}

fn settings(passphrase: &str, salt: &str, iteration_count: u32) -> EncryptionSettings {
    EncryptionSettings { passphrase: passphrase.into(), salt: salt.into(), iteration_count }
}

/// Credentials that each differ from [`credentials`] in one respect.
fn wrong_credentials() -> &'static [(&'static str, Credentials)] {
    static WRONG: OnceLock<Vec<(&str, Credentials)>> = OnceLock::new();
    WRONG.get_or_init(|| {
        let encrypted = settings("thepass", "thesalt", 19);
        vec![
            ("another group", Credentials::derive("groups", "password", None)),
            ("another password", Credentials::derive("group", "Password", None)),
            ("other encryption", Credentials::derive("group", "password", Some(&encrypted))),
        ]
    })
}

/// A transport and its event channel.
struct Peer {
    net: Transport,
    events: mpsc::Receiver<NetEvent>,
}

/// A configuration for any free port on 127.0.0.1, without multicast.
fn config() -> NetConfig {
    NetConfig {
        bind: IpAddr::V4(Ipv4Addr::LOCALHOST),
        port: 0,
        multicast: None,
        ..NetConfig::new(credentials())
    }
}

/// Listens on any free port of 127.0.0.1.
async fn listen() -> TcpListener {
    TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap()
}

impl Peer {
    fn start(config: NetConfig, node: u128) -> Self {
        let (sender, events) = mpsc::channel(256);
        let net = Transport::start(config, NodeId(node), sender).unwrap();
        Self { net, events }
    }

    fn with_limits(limits: NetLimits, node: u128) -> Self {
        Self::start(NetConfig { limits, ..config() }, node)
    }

    fn addr(&self) -> SocketAddr {
        self.net.local_addr()
    }

    /// Returns the next event that is not stale.
    async fn event(&mut self) -> NetEvent {
        loop {
            let event = timeout(TEST_TIMEOUT, self.events.recv()).await.expect("an event in time");
            let event = event.expect("the transport runs");
            if self.net.is_current(&event) {
                return event;
            }
        }
    }

    /// Returns the next event, skipping notices and reports of progress.
    async fn non_notice_event(&mut self) -> NetEvent {
        loop {
            match self.event().await {
                NetEvent::Notice(_) | NetEvent::Receiving { .. } => {}
                event => return event,
            }
        }
    }

    async fn link_up(&mut self) -> (LinkId, NodeId, Option<SocketAddr>) {
        match self.non_notice_event().await {
            NetEvent::LinkUp { link, peer, dialed, .. } => (link, peer, dialed),
            other => panic!("expected LinkUp, got {other:?}"),
        }
    }

    async fn dial_failed(&mut self) -> (SocketAddr, DialError) {
        match self.non_notice_event().await {
            NetEvent::DialFailed { addr, error } => (addr, error),
            other => panic!("expected DialFailed, got {other:?}"),
        }
    }

    async fn packet(&mut self) -> Bytes {
        match self.non_notice_event().await {
            NetEvent::Packet { bytes, .. } => bytes,
            other => panic!("expected Packet, got {other:?}"),
        }
    }

    /// Whether no event other than a notice arrives within 200 ms.
    async fn is_quiet(&mut self) -> bool {
        timeout(Duration::from_millis(200), self.non_notice_event()).await.is_err()
    }
}

/// Starts two transports and links them. The first one dials.
async fn linked_pair() -> (Peer, LinkId, Peer, LinkId) {
    let (mut a, mut b) = (Peer::start(config(), 1), Peer::start(config(), 2));
    a.net.dial(b.addr());
    let (link_a, peer, dialed) = a.link_up().await;
    assert_eq!((peer, dialed), (NodeId(2), Some(b.addr())));
    let (link_b, peer, dialed) = b.link_up().await;
    assert_eq!((peer, dialed), (NodeId(1), None));
    (a, link_a, b, link_b)
}

/// Starts node 1 with a minimal write queue and links it to a node 2 that never reads.
async fn link_to_stalled_peer() -> (Peer, LinkId, TcpStream) {
    let listener = listen().await;
    let limits = NetLimits {
        write_queue_bytes_max: 0,
        write_stall_timeout: Duration::ZERO,
        ..Default::default()
    };
    let mut a = Peer::with_limits(limits, 1);
    a.net.dial(listener.local_addr().unwrap());
    let (mut stream, _) = listener.accept().await.unwrap();
    let responded = super::handshake::respond(&mut stream, &credentials(), NodeId(2)).await;
    responded.unwrap();
    let (link, ..) = a.link_up().await;
    (a, link, stream)
}
