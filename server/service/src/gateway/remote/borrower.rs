//! Decides whose requests may use the proxy's token.

use std::io;
use std::net::SocketAddr;

use rustix::process::geteuid;

/// The process at the other end of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Borrower {
    /// It runs as the proxy's own Unix user, or the operator lends the token to everyone.
    Trusted,
    /// Anyone else, including a process whose user is unknown.
    Stranger,
}

impl Borrower {
    /// Asks the kernel who has connected from `peer` to `local`.
    pub(crate) fn of(peer: SocketAddr, local: SocketAddr) -> Self {
        match owner_of(peer, local) {
            Ok(Some(user)) if user == geteuid().as_raw() => Self::Trusted,
            Ok(_) => Self::Stranger,
            Err(error) => {
                tracing::debug!(%error, client = %peer, "cannot find the user of a connection");
                Self::Stranger
            }
        }
    }
}

/// The user of the open TCP socket on this host that is connected from `source` to `destination`.
///
/// This is the exact lookup of sock_diag(7). Reading `/proc/net/tcp` instead would walk all sockets for
/// each connection, and can miss one while others are being closed.
#[cfg(target_os = "linux")]
fn owner_of(source: SocketAddr, destination: SocketAddr) -> io::Result<Option<u32>> {
    use std::net::IpAddr;

    use rustix::net::{
        AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send,
        socket_with,
    };

    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const IPPROTO_TCP: u8 = 6;
    const TCP_LISTEN: u8 = 10;
    /// The sizes of `nlmsghdr` and `inet_diag_req_v2`.
    const HEADER_BYTES: usize = 16;
    const REQUEST_BYTES: u32 = 16 + 56;
    /// Offsets in the reply, of `nlmsg_type` and of the fields of `inet_diag_msg`.
    const TYPE: usize = 4;
    const STATE: usize = HEADER_BYTES + 1;
    const UID: usize = HEADER_BYTES + 64;
    const INODE: usize = HEADER_BYTES + 68;

    let octets = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let is_ipv4 = source.ip().to_canonical().is_ipv4();
    let family = if is_ipv4 { AddressFamily::INET } else { AddressFamily::INET6 };
    let family = u8::try_from(family.as_raw()).map_err(io::Error::other)?;
    let request = [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        // The sequence number and the sender.
        &[0; 8],
        &[family, IPPROTO_TCP, 0, 0],
        // All states.
        &[0xff; 4],
        &source.port().to_be_bytes(),
        &destination.port().to_be_bytes(),
        &octets(source),
        &octets(destination),
        // Any interface and any cookie.
        &[0; 4],
        &[0xff; 8],
    ];
    let (kind, protocol) = (SocketType::DGRAM, Some(netlink::SOCK_DIAG));
    let kernel = socket_with(AddressFamily::NETLINK, kind, SocketFlags::CLOEXEC, protocol)?;
    send(&kernel, &request.concat(), SendFlags::empty())?;
    // The kernel has answered by now.
    let mut reply = [0; INODE + 4];
    let (length, _) = recv(&kernel, &mut reply[..], RecvFlags::DONTWAIT)?;
    let word = |at: usize| u32::from_ne_bytes([0, 1, 2, 3].map(|byte| reply[at + byte]));
    let is_found = length == reply.len() && reply[TYPE..][..2] == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    // Without such a connection, the kernel reports a listener on the source port. A socket that has
    // been closed has no inode, and can appear to belong to root.
    Ok((is_found && reply[STATE] != TCP_LISTEN && word(INODE) != 0).then(|| word(UID)))
}

#[cfg(not(target_os = "linux"))]
fn owner_of(_: SocketAddr, _: SocketAddr) -> io::Result<Option<u32>> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_an_open_connection_of_this_user_is_trusted() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        let client = TcpStream::connect(local).unwrap();
        let (_accepted, peer) = listener.accept().unwrap();
        assert_eq!(Borrower::of(peer, local), Borrower::Trusted);
        assert_eq!(Borrower::of(local, "127.0.0.1:1".parse().unwrap()), Borrower::Stranger);
        drop(client);
        // A process that another test is starting can hold the socket for a moment.
        quorate_tests::eventually("it is closed", std::time::Duration::from_secs(30), || {
            (Borrower::of(peer, local) == Borrower::Stranger).then_some(()).ok_or("open".to_owned())
        });
    }
}
