//! Creates and configures the multicast sockets.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket as StdUdpSocket};

use socket2::{Domain, InterfaceIndexOrAddress, Protocol, SockRef, Socket, Type};
use tokio::net::UdpSocket;

use crate::config::MulticastConfig;
use crate::interfaces::MulticastInterface;

/// Opens the receiving socket. Several processes on a host can share its port.
pub(super) fn receiver(group: SocketAddrV4) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_reuse_address(true)?;
    // Outside Linux, sharing the port also requires SO_REUSEPORT.
    #[cfg(all(unix, not(any(target_os = "linux", target_os = "android", target_os = "solaris"))))]
    socket.set_reuse_port(true)?;
    // By default Linux delivers datagrams for groups that any process has joined on any interface.
    #[cfg(target_os = "linux")]
    socket.set_multicast_all_v4(false)?;
    // Bind to the group address, so that unicast datagrams to this port are not received.
    let addr = if cfg!(unix) { *group.ip() } else { Ipv4Addr::UNSPECIFIED };
    socket.bind(&SocketAddr::from((addr, group.port())).into())?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket.into())
}

/// Joins the group on an interface. Succeeds if it is already joined.
pub(super) fn join(receiver: &UdpSocket, group: Ipv4Addr, interface: u32) -> io::Result<()> {
    let interface = InterfaceIndexOrAddress::Index(interface);
    match SockRef::from(receiver).join_multicast_v4_n(&group, &interface) {
        Err(e) if e.kind() == io::ErrorKind::AddrInUse => Ok(()),
        joined => joined,
    }
}

/// Leaves the group on an interface.
pub(super) fn leave(receiver: &UdpSocket, group: Ipv4Addr, interface: u32) -> io::Result<()> {
    let interface = InterfaceIndexOrAddress::Index(interface);
    SockRef::from(receiver).leave_multicast_v4_n(&group, &interface)
}

/// A socket that sends multicast datagrams on one interface.
pub(super) struct Sender {
    socket: StdUdpSocket,
    pub(super) local: SocketAddr,
}

impl Sender {
    pub(super) fn open(
        interface: &MulticastInterface,
        config: &MulticastConfig,
    ) -> io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
        socket.set_multicast_if_v4(&interface.ip)?;
        socket.set_multicast_ttl_v4(u32::from(config.ttl))?;
        socket.set_multicast_loop_v4(config.loopback || interface.ip.is_loopback())?;
        // Peers learn this node's IP address from the datagram's source.
        socket.bind(&SocketAddr::from((interface.ip, 0)).into())?;
        socket.set_nonblocking(true)?;
        let socket: StdUdpSocket = socket.into();
        let local = socket.local_addr()?;
        Ok(Self { socket, local })
    }

    pub(super) fn send(&self, datagram: &[u8], group: SocketAddrV4) -> io::Result<()> {
        self.socket.send_to(datagram, group).map(|_| ())
    }
}
