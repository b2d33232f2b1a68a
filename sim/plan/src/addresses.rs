//! The addresses of the simulated hosts.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The node-to-node port. All addresses are simulated, and no traffic leaves the process.
pub const PORT: u16 = 2434;

/// The address of a host.
pub fn address(host: usize) -> SocketAddr {
    let last = u8::try_from(host + 1).unwrap_or(u8::MAX);
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, last)), PORT)
}

/// The host at an address.
pub fn host_at(addr: SocketAddr) -> Option<usize> {
    match addr.ip() {
        IpAddr::V4(ip) if addr.port() == PORT => match ip.octets() {
            [10, 0, 0, last] => usize::from(last).checked_sub(1),
            _ => None,
        },
        _ => None,
    }
}
