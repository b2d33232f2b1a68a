//! Parses the addresses that a node or proxy listens on: IP addresses, host names and interfaces.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::str::FromStr;

use quorate_net::interface_addresses;
use tokio::net::TcpSocket;

/// The value of `--http` or `--client`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Listen {
    /// Do not open this port at all.
    Off,
    /// Listen on this loopback port.
    Port(u16),
    /// Listen on this address.
    Addr(ListenAddress),
}

impl FromStr for Listen {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.eq_ignore_ascii_case("off") {
            return Ok(Self::Off);
        }
        text.parse().map(Self::Port).or_else(|_| text.parse().map(Self::Addr))
    }
}

/// A port on one or more of this host's addresses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListenAddress {
    /// The address that is published. It is on loopback only if all are.
    pub first: SocketAddr,
    pub(super) others: Vec<IpAddr>,
}

impl From<SocketAddr> for ListenAddress {
    fn from(mut first: SocketAddr) -> Self {
        // The kernel may have no IPv6.
        if first.ip() == Ipv6Addr::UNSPECIFIED && TcpSocket::new_v6().is_err() {
            first.set_ip(Ipv4Addr::UNSPECIFIED.into());
        }
        Self { first, others: Vec::new() }
    }
}

impl FromStr for ListenAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Ok(address.into());
        }
        if let Ok(port) = text.parse() {
            return Ok(SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into());
        }
        let parts = text.split_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let (host, port) = parts.ok_or(
            "expected HOST:PORT, where HOST is an IPv4 address, [an IPv6 address], a name, an \
             interface, or empty for all addresses",
        )?;
        if host.is_empty() {
            return Ok(SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into());
        }
        let (first, others) = local_addresses(host)?;
        Ok(Self { first: SocketAddr::new(first, port), others })
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.first)?;
        self.others.iter().try_for_each(|ip| write!(f, " and {ip}"))
    }
}

/// An IP address as it is, or the best address of an interface or of a name.
pub(crate) fn local_address(host: &str) -> Result<IpAddr, String> {
    let bare = host.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(host);
    bare.parse().or_else(|_| Ok(local_addresses(host)?.0))
}

/// Whether a name is meant to stay on this host (RFC 6761, section 6.3).
pub(crate) fn is_localhost(name: &str) -> bool {
    let last_label = name.trim_end_matches('.').rsplit('.').next();
    last_label.is_some_and(|label| label.eq_ignore_ascii_case("localhost"))
}

/// The best of this host's addresses that an interface or a name has, and the other ones.
fn local_addresses(host: &str) -> Result<(IpAddr, Vec<IpAddr>), String> {
    let mut all = interface_addresses(host);
    let is_interface = !all.is_empty();
    if !is_interface {
        let resolved = (host, 0).to_socket_addrs().map_err(|error| {
            format!(
                "no interface of that name has an address, and the name does not resolve ({error})"
            )
        })?;
        for ip in resolved.map(|address| address.ip()) {
            // /etc/hosts may list an address twice.
            if !all.contains(&ip) {
                all.push(ip);
            }
        }
    }
    // This also drops link-local IPv6 addresses, which cannot be bound without their interface.
    all.retain(|ip| !ip.is_unspecified() && UdpSocket::bind((*ip, 0)).is_ok());
    // Multicast needs IPv4.
    all.sort_by_key(|ip| (ip.is_loopback(), ip.is_ipv6()));
    let (first, others) = all.split_first().ok_or("it has no usable address of this machine")?;
    // Debian's installer gives the host's own name the address 127.0.1.1.
    if first.is_loopback() && !is_interface && !is_localhost(host) {
        return Err(format!(
            "the name has only the address {first}, which other hosts cannot reach; correct \
             /etc/hosts, or name an interface or an address"
        ));
    }
    Ok((*first, others.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_parses_port_address_or_off() {
        assert_eq!("off".parse(), Ok(Listen::Off));
        assert_eq!("2481".parse(), Ok(Listen::Port(2481)));
        let any = SocketAddr::from(([0, 0, 0, 0], 80));
        assert_eq!("0.0.0.0:80".parse(), Ok(Listen::Addr(any.into())));
        assert!("localhost".parse::<Listen>().is_err());
    }

    #[test]
    fn host_may_be_a_name_or_empty() {
        let first = |text: &str| text.parse::<ListenAddress>().map(|address| address.first);
        assert_eq!(first("localhost:80"), first("127.0.0.1:80"));
        assert_eq!(first("80"), first("127.0.0.1:80"));
        assert_eq!(first(":80"), first("[::]:80"));
        assert!(first(":80").is_ok_and(|address| address.ip().is_unspecified()));
        for invalid in ["::1:80", "localhost:http", ":", ":65536"] {
            assert!(first(invalid).unwrap_err().contains("expected HOST:PORT"), "{invalid}");
        }
        assert_eq!(local_address("[::1]"), Ok(Ipv6Addr::LOCALHOST.into()));
    }
}
