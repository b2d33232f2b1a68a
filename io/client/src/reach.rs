//! Decides which servers a client may connect to, and thereby send its token to.
//!
//! A layout lists servers that the user has never named. The rule is the same whether the client dials
//! one to fail over or because it owns a shard: the token travels no less safely than the URL sends it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use super::Options;
use super::wire::has_admin_format;

/// The servers on other hosts that a client may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Reach {
    All,
    /// Those that the URL names, for the given reason.
    Named(&'static str),
    /// None, for the given reason.
    ThisHost(&'static str),
}

impl Reach {
    /// `named` has the addresses of the servers in `options`.
    pub(super) fn of(options: &Options, named: &BTreeMap<SocketAddr, String>) -> Self {
        let admin =
            "not tried, because an admin token does not leave this host; use a user's token";
        let loopback = "not tried, because a loopback URL without TLS stays on this host; use TLS, or \
                        name a server by its network address";
        if options.token_is_local {
            Self::ThisHost(admin)
        } else if !options.tls && options.is_from_loopback {
            Self::ThisHost(loopback)
        } else if options.token.as_deref().is_some_and(has_admin_format) {
            Self::Named(admin)
        } else if !options.tls && named.keys().all(|address| is_loopback(address.ip())) {
            Self::Named(loopback)
        } else {
            Self::All
        }
    }

    /// Fails with the reason if the client must not connect to `address`.
    pub(super) fn check(
        self,
        address: SocketAddr,
        named: &BTreeMap<SocketAddr, String>,
    ) -> Result<(), &'static str> {
        match self {
            Self::All => Ok(()),
            Self::Named(_) if named.contains_key(&address) => Ok(()),
            Self::Named(reason) | Self::ThisHost(reason) => {
                is_on_this_host(address).then_some(()).ok_or(reason)
            }
        }
    }
}

/// A connection to the unspecified address goes to the loopback interface too.
fn is_loopback(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    ip.is_loopback() || ip.is_unspecified()
}

/// Whether the route to `address` starts at that same address. Connecting a UDP socket sends nothing.
/// Binding to the address would prove less, because a host may allow that for any.
fn is_on_this_host(address: SocketAddr) -> bool {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let source = || {
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect(address)?;
        socket.local_addr()
    };
    is_loopback(address.ip()) || source().is_ok_and(|source| source.ip() == address.ip())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::ADMIN_TOKEN_DIGITS;

    /// Whether the client of `url` may use a server on this host, and two on other hosts.
    fn allowed(url: &str, token_is_local: bool) -> [bool; 3] {
        allowed_with(&Options { token_is_local, ..Options::parse_cluster(url).unwrap().0 })
    }

    fn allowed_with(options: &Options) -> [bool; 3] {
        let resolve = |(host, port): &(String, u16)| {
            (SocketAddr::new(host.parse().unwrap(), *port), host.clone())
        };
        let named = options.servers.iter().map(resolve).collect();
        let reach = Reach::of(options, &named);
        ["127.0.0.2:7", "203.0.113.1:2424", "203.0.113.2:2424"]
            .map(|address| reach.check(address.parse().unwrap(), &named).is_ok())
    }

    #[test]
    fn loopback_url_leads_to_other_hosts_only_with_tls() {
        for host in ["127.0.0.1", "[::1]", "[::ffff:127.0.0.1]", "0.0.0.0"] {
            assert_eq!(allowed(&format!("quorate://{host}?token=t"), false), [true, false, false]);
            assert_eq!(allowed(&format!("quorate://{host}?token=t&tls"), false), [true; 3]);
        }
        assert_eq!(allowed("quorate://127.0.0.1,203.0.113.1?token=t", false), [true; 3]);
    }

    #[test]
    fn servers_that_a_loopback_address_has_listed_do_not_count_as_named() {
        let listed = Options::parse_cluster("quorate://203.0.113.1?token=t").unwrap().0;
        let options = Options { is_from_loopback: true, ..listed };
        assert_eq!(allowed_with(&options), [true, false, false]);
        assert_eq!(allowed_with(&Options { tls: true, ..options }), [true; 3]);
    }

    #[test]
    fn admin_token_goes_to_no_other_host_than_the_user_has_named() {
        let url = format!("quorate://203.0.113.1?tls&token={}", "a".repeat(ADMIN_TOKEN_DIGITS));
        assert_eq!(allowed(&url, false), [true, true, false]);
        assert_eq!(allowed(&url, true), [true, false, false]);
    }
}
