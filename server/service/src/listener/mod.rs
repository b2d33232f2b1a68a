//! Binds the HTTP and client ports, and accepts connections within limits.

mod address;
mod slots;
mod tls;
pub(crate) mod write_timeout;

pub(crate) use self::tls::accept;
pub use self::tls::{Tls, certificates};
pub(crate) use self::write_timeout::WRITE_TIMEOUT;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use rustix::process::{Resource, getrlimit};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

pub use self::address::Listen;
pub use self::address::ListenAddress;
pub(crate) use self::address::{is_localhost, local_address};
pub(crate) use self::slots::Slot;
use self::slots::Slots;
use crate::Error;

/// Delay after a failed `accept`.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time for the TCP handshakes in progress to complete before a listener closes.
const HANDSHAKE_GRACE: Duration = Duration::from_millis(10);
/// Connections that may wait to be accepted, unless `net.core.somaxconn` is lower. With tokio's
/// default of 128, a burst of clients would lose packets and wait seconds for retransmissions.
const LISTEN_BACKLOG: u32 = 4096;
/// Number of consecutive ports tried when none is specified.
const PORT_SEARCH_RANGE: u16 = 100;
/// The connections of one port may take this fraction (1/n) of the limit on open files.
const OPEN_FILES_DIVISOR: u64 = 4;
/// A port accepts this many connections, however low the limit on open files is.
const CONNECTIONS_MIN: u32 = 8;

/// Describes one of the node's listeners.
pub(crate) struct ListenerSpec {
    /// How messages refer to the listener.
    name: &'static str,
    /// The flag that sets its address.
    flag: &'static str,
    port: u16,
}

/// The listener for the HTTP API and the libSQL protocol.
pub(crate) const HTTP: ListenerSpec = ListenerSpec { name: "HTTP", flag: "--http", port: 2480 };
/// The listener for Quorate's own clients, which use the native protocol.
pub(crate) const CLIENTS: ListenerSpec = ListenerSpec {
    name: "the client listener",
    flag: "--client",
    port: quorate_client::wire::PORT,
};

/// The listener for PostgreSQL's drivers, which is off by default.
pub(crate) const POSTGRES: ListenerSpec =
    ListenerSpec { name: "the port for PostgreSQL's drivers", flag: "--postgres", port: 5432 };

/// The bound sockets of one port, which are not accepting connections yet.
pub struct BoundListener {
    sockets: Vec<TcpListener>,
    /// The address of the first socket.
    pub address: SocketAddr,
}

/// Binds the address in `listen`. By default, binds on loopback: the previous port `previous` if it is
/// free, otherwise the first free port from the default upwards.
///
/// # Errors
/// [`Error::Settings`] naming the address that cannot be bound.
pub(crate) async fn bind(
    spec: &ListenerSpec,
    listen: Option<&Listen>,
    previous: Option<u16>,
) -> Result<Option<BoundListener>, Error> {
    let ListenerSpec { name, flag, .. } = spec;
    let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let addr = match listen {
        Some(Listen::Off) => return Ok(None),
        Some(Listen::Port(port)) => SocketAddr::new(loopback, *port).into(),
        Some(Listen::Addr(address)) => address.clone(),
        None => return first_free(spec, loopback, previous).await.map(Some),
    };
    bind_exact(&addr).await.map(Some).map_err(|error| {
        Error::Settings(format!(
            "{name} cannot listen on {addr}: {error}. Choose another address with {flag}, or \
             omit {flag} to use a free port"
        ))
    })
}

async fn first_free(
    spec: &ListenerSpec,
    ip: IpAddr,
    last: Option<u16>,
) -> Result<BoundListener, Error> {
    let ListenerSpec { name, flag, port } = spec;
    let range = *port..port + PORT_SEARCH_RANGE;
    let last = last.filter(|port| range.contains(port));
    for port in last.into_iter().chain(range) {
        match bind_exact(&SocketAddr::new(ip, port).into()).await {
            Ok(listening) => return Ok(listening),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => {
                return Err(Error::Settings(format!(
                    "{name} cannot listen on {ip}:{port}: {error}"
                )));
            }
        }
    }
    let last = port + PORT_SEARCH_RANGE - 1;
    Err(Error::Settings(format!(
        "{name} found no free port on {ip} from {port} to {last}; specify one with {flag}, or use \
         {flag} off"
    )))
}

impl BoundListener {
    /// Serves each connection on its own task until `stop` completes, and closes the socket.
    /// Returns the connections that are still open.
    ///
    /// At most `slots` connections are served at once, or fewer if the open-file limit is low; the
    /// rest wait in the listen backlog, unless [anonymous ones](slots) give way. One remote host may
    /// hold three quarters of the slots, and its further connections are closed.
    pub(crate) async fn serve_each<F: Future<Output = ()> + Send + 'static>(
        self,
        slots: u32,
        stop: impl Future<Output = ()>,
        connection: impl Fn(TcpStream, SocketAddr, Arc<Slot>) -> F,
    ) -> OpenConnections {
        let slots = Slots::new(connection_limit(slots));
        let mut closing = Box::pin(async {
            stop.await;
            self.sockets.iter().for_each(ignore_new_connections);
            tokio::time::sleep(HANDSHAKE_GRACE).await;
        });
        let mut is_closing = false;
        // The sockets take turns, so that a busy one cannot starve another.
        let mut turns = self.sockets.iter().cycle();
        loop {
            let next = async {
                let accept = poll_fn(|cx| {
                    let mut polls =
                        turns.by_ref().take(self.sockets.len()).map(|it| it.poll_accept(cx));
                    polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
                });
                let (stream, from) = accept.await?;
                io::Result::Ok((stream, from, slots.acquire(from.ip()).await))
            };
            let accepted = if is_closing {
                // Empty the backlog, without waiting.
                let Some(next) = tokio::task::unconstrained(next).now_or_never() else { break };
                next
            } else {
                tokio::select! {
                    next = next => next,
                    () = &mut closing => {
                        is_closing = true;
                        continue;
                    }
                }
            };
            match accepted {
                Ok((_, _, None)) => {}
                Ok((stream, from, Some(slot))) => {
                    let _ = stream.set_nodelay(true);
                    let slot = Arc::new(slot);
                    let task = connection(stream, from, Arc::clone(&slot));
                    tokio::spawn(async move {
                        tokio::select! {
                            biased;
                            () = task => {}
                            () = slot.evicted() => {}
                        }
                    });
                }
                Err(_) if is_closing => break,
                Err(error) => {
                    // Out of file descriptors, or the client has already disconnected. Both are
                    // transient.
                    let at = self.address;
                    tracing::warn!(%at, %error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
        OpenConnections(slots)
    }
}

/// The connections of a listener that has closed.
pub(crate) struct OpenConnections(Arc<Slots>);

impl OpenConnections {
    /// Waits until all of them have ended.
    pub(crate) async fn ended(self) {
        self.0.ended().await;
    }
}

/// Makes the kernel ignore new connection attempts, so that the backlog can be emptied. Closing the
/// listener resets the connections in its backlog, whose clients cannot tell whether their requests
/// ran. An ignored client retransmits and is refused, after which it can safely go elsewhere.
#[cfg(target_os = "linux")]
fn ignore_new_connections(listener: &TcpListener) {
    use socket2::{SockFilter, SockRef};
    // Classic BPF: load the TCP flags, and drop the packet if SYN is set.
    let program = [(0x30, 0, 0, 13), (0x45, 0, 1, 0x02), (0x06, 0, 0, 0), (0x06, 0, 0, u32::MAX)];
    let program =
        program.map(|(code, if_true, if_false, k)| SockFilter::new(code, if_true, if_false, k));
    if let Err(error) = SockRef::from(listener).attach_filter(&program) {
        tracing::debug!(%error, "cannot filter new connections");
    }
}

#[cfg(not(target_os = "linux"))]
fn ignore_new_connections(_: &TcpListener) {}

/// Listens on exactly `address`, without trying another port if it is in use.
pub async fn bind_exact(address: &ListenAddress) -> io::Result<BoundListener> {
    let first = listen_on(address.first)?;
    // Port 0 must stand for the same port on all addresses.
    let (others, address) = (&address.others, first.local_addr()?);
    let others = others.iter().map(|ip| listen_on(SocketAddr::new(*ip, address.port())));
    let sockets = std::iter::once(Ok(first)).chain(others).collect::<io::Result<_>>()?;
    Ok(BoundListener { sockets, address })
}

fn listen_on(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // `::` stands for both families, whatever `net.ipv6.bindv6only` says.
    if address.is_ipv6() && address.ip().is_unspecified() {
        socket2::SockRef::from(&socket).set_only_v6(false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

/// Raises the soft limit on open files, usually 1024, to the hard limit, because a node may serve
/// thousands of connections. On macOS the hard limit is infinite, and `kern.maxfilesperproc` applies.
pub fn raise_open_files() {
    if let Err(error) = rlimit::increase_nofile_limit(u64::MAX) {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
}

/// The connection limit of a port: `max`, or a quarter of the open-file limit if that is lower.
/// Logs and databases need descriptors too, and failing to open a log segment stops the node.
fn connection_limit(max: u32) -> u32 {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    u32::try_from(files / OPEN_FILES_DIVISOR).map_or(max, |share| share.clamp(CONNECTIONS_MIN, max))
}
