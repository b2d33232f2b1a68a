//! Opens TCP sockets: the listener on the first free port, and outgoing connections from the
//! allowed source ports.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::RangeInclusive;

use socket2::SockRef;
use thiserror::Error;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::config::NetConfig;

/// How many incoming connections the kernel queues until they are accepted.
const BACKLOG: u32 = 1_024;

/// An error while starting the transport.
#[derive(Debug, Error)]
pub enum StartError {
    /// All ports of the configured range are in use.
    #[error(
        "no free port on {ip}: ports {first} to {last} are all in use; choose another with --port"
    )]
    NoFreePort {
        /// The local address on which the node tried to listen.
        ip: IpAddr,
        /// The first port of the range.
        first: u16,
        /// The last port of the range.
        last: u16,
    },
    /// The only configured port is in use.
    #[error("port {port} on {ip} is already in use; choose another with --port")]
    PortInUse {
        /// The local address on which the node tried to listen.
        ip: IpAddr,
        /// The configured port, which another socket holds.
        port: u16,
    },
    /// The bind address does not belong to this host.
    #[error(
        "cannot listen on {ip}: this host has no such address; compare --bind with the output of \
         `ip address`"
    )]
    NoSuchAddress {
        /// The address that the node was told to listen on.
        ip: IpAddr,
    },
    /// No local address matches the `interfaces` filter.
    #[error(
        "no local address matches <interfaces> {filter}; correct the list in the --config file"
    )]
    NoInterface {
        /// The configured address patterns, formatted for the message.
        filter: String,
    },
    /// Binding or listening failed for another reason.
    #[error("cannot listen on {addr}: {error}")]
    Listen {
        /// The address to listen on.
        addr: SocketAddr,
        /// The error from binding or listening.
        error: io::Error,
    },
    /// The interfaces of the host cannot be listed.
    #[error("cannot list this host's network interfaces: {0}")]
    Interfaces(io::Error),
    /// The multicast socket cannot be opened.
    #[error("cannot receive multicast on {group}: {error}; list the nodes with --join instead")]
    Multicast {
        /// The multicast group and port.
        group: SocketAddr,
        /// The error from setting up the socket.
        error: io::Error,
    },
    /// The configured group is not a multicast address.
    #[error("{0} is not a multicast address; use one from 224.0.0.0 to 239.255.255.255")]
    NotMulticast(std::net::Ipv4Addr),
}

/// Listens on the preferred port if it is free, or else on the first free port of the configured
/// range.
pub(crate) fn listen(config: &NetConfig) -> Result<TcpListener, StartError> {
    let ports = config.ports();
    let ip = match config.bind {
        // Fall back to IPv4 on a host without IPv6 support.
        IpAddr::V6(ipv6) if ipv6.is_unspecified() && TcpSocket::new_v6().is_err() => {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED)
        }
        ip => ip,
    };
    for port in config.ports_in_order() {
        let addr = SocketAddr::new(ip, port);
        match listen_on(addr, config.reuse_address) {
            Ok(listener) => return Ok(listener),
            Err(e) if e.kind() == io::ErrorKind::AddrInUse => {}
            Err(e) if e.kind() == io::ErrorKind::AddrNotAvailable => {
                return Err(StartError::NoSuchAddress { ip });
            }
            Err(error) => return Err(StartError::Listen { addr, error }),
        }
    }
    let (first, last) = ports.into_inner();
    if first == last {
        return Err(StartError::PortInUse { ip, port: first });
    }
    Err(StartError::NoFreePort { ip, first, last })
}

fn listen_on(addr: SocketAddr, reuse: bool) -> io::Result<TcpListener> {
    let socket = socket_for(addr)?;
    if addr.is_ipv6() && addr.ip().is_unspecified() {
        SockRef::from(&socket).set_only_v6(false)?;
    }
    socket.set_reuseaddr(reuse)?;
    socket.bind(addr)?;
    // With SO_REUSEADDR two sockets can bind the same port, so a conflict may show only here.
    socket.listen(BACKLOG)
}

fn socket_for(addr: SocketAddr) -> io::Result<TcpSocket> {
    if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
}

/// The source address and ports of outgoing connections.
#[derive(Clone, Debug)]
pub(crate) struct OutboundConnector {
    bind: IpAddr,
    ports: Vec<RangeInclusive<u16>>,
    reuse: bool,
}

impl OutboundConnector {
    pub(crate) fn new(config: &NetConfig) -> Self {
        let (bind, reuse) = (config.bind, config.reuse_address);
        Self { bind, ports: config.outbound_ports.clone(), reuse }
    }

    /// Whether `to` is on another host while this node is bound to loopback.
    pub(crate) fn is_beyond_loopback(&self, to: IpAddr) -> bool {
        // Only this host's own addresses can be bound.
        self.bind.is_loopback() && !to.is_loopback() && UdpSocket::bind((to, 0)).is_err()
    }

    /// Connects from the bind address and one of the allowed source ports. `start` selects the
    /// first port to try, so that concurrent dials do not all compete for the same one.
    ///
    /// # Errors
    /// The connection error, or `AddrInUse` if all allowed ports are in use.
    pub(crate) async fn connect(&self, to: SocketAddr, start: usize) -> io::Result<TcpStream> {
        let ports: Vec<u16> = self.ports.iter().cloned().flatten().collect();
        if ports.is_empty() {
            return self.connect_from(0, to).await;
        }
        let mut last_error = io::Error::from(io::ErrorKind::AddrInUse);
        for step in 0..ports.len() {
            let port = ports[start.wrapping_add(step) % ports.len()];
            match self.connect_from(port, to).await {
                Err(e) if is_port_in_use(&e) => last_error = e,
                connected => return connected,
            }
        }
        Err(last_error)
    }

    async fn connect_from(&self, port: u16, to: SocketAddr) -> io::Result<TcpStream> {
        let socket = socket_for(to)?;
        let bound_ip = !self.bind.is_unspecified() && self.bind.is_ipv4() == to.is_ipv4();
        let unspecified = match to {
            SocketAddr::V4(_) => IpAddr::from([0_u8; 4]),
            SocketAddr::V6(_) => IpAddr::from([0_u8; 16]),
        };
        if bound_ip || port != 0 {
            if port != 0 {
                socket.set_reuseaddr(self.reuse)?;
            }
            socket.bind(SocketAddr::new(if bound_ip { self.bind } else { unspecified }, port))?;
        }
        let stream = socket.connect(to).await?;
        // Dialing an unused local port can result in a TCP self-connection.
        if stream.local_addr()? == stream.peer_addr()? {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

fn is_port_in_use(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable)
}
