//! Decides which servers a client may connect to, and thereby send its token to.
//!
//! A layout lists servers that the user has never named. The rule is the same whether the client dials
//! one to fail over or because it owns a shard: a token leaves this host only with TLS,
//! unless the user has turned that off by name.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use super::wire::has_admin_format;
use super::{ConnectError, Options};

const ADMIN: &str =
    "not tried, because an admin token does not leave this host; use a user's token";
const PLAINTEXT: &str = "not tried, because the token would cross the network unencrypted; use TLS, \
                         or on a trusted network add tls=off to the URL";

/// The servers on other hosts that a client may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Reach {
    All,
    /// Those that the URL names, because the token is an admin token.
    Named,
    /// None, because the user has not chosen to send the admin token anywhere.
    LocalToken,
    /// None, for lack of TLS.
    Unencrypted,
    /// None, nor another on this host, because the client uses the node in its process.
    InProcess,
}

impl Reach {
    pub(super) fn of(options: &Options) -> Self {
        if options.token_is_local {
            Self::LocalToken
        } else if !options.tls && !options.allows_plaintext {
            Self::Unencrypted
        } else if options.token.as_deref().is_some_and(has_admin_format) {
            Self::Named
        } else {
            Self::All
        }
    }

    /// Fails with the reason if the client must not connect to `address`. `named` has the addresses of
    /// the URL's servers.
    pub(super) fn check(
        self,
        address: SocketAddr,
        named: &BTreeMap<SocketAddr, String>,
    ) -> Result<(), &'static str> {
        match self {
            Self::All => Ok(()),
            Self::Named | Self::InProcess if named.contains_key(&address) => Ok(()),
            Self::InProcess => Err("not tried, because the client uses the node in its process"),
            _ if is_on_this_host(address) => Ok(()),
            Self::Named | Self::LocalToken => Err(ADMIN),
            Self::Unencrypted => Err(PLAINTEXT),
        }
    }

    /// Fails at once, instead of after a timeout, if the lack of TLS rules out all `named` servers.
    pub(super) fn check_seeds(
        self,
        named: &BTreeMap<SocketAddr, String>,
    ) -> Result<(), ConnectError> {
        match named.values().next() {
            Some(name)
                if self == Self::Unencrypted && !named.keys().copied().any(is_on_this_host) =>
            {
                Err(ConnectError::Tls { problem: format!("{name} was {PLAINTEXT}") })
            }
            _ => Ok(()),
        }
    }
}

/// A connection to the unspecified address goes to the loopback interface too.
fn is_loopback(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    ip.is_loopback() || ip.is_unspecified()
}

/// Whether traffic to `address` stays on this host.
#[must_use]
pub fn is_on_this_host(address: SocketAddr) -> bool {
    // The route to it then starts at that same address. Connecting a UDP socket sends nothing.
    // Binding to the address would prove less, because a host may allow that for any.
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
        let options = &Options { token_is_local, ..Options::parse_cluster(url).unwrap().0 };
        let resolve = |(host, port): &(String, u16)| {
            (SocketAddr::new(host.parse().unwrap(), *port), host.clone())
        };
        let named = options.servers.iter().map(resolve).collect();
        let reach = Reach::of(options);
        ["127.0.0.2:7", "203.0.113.1:2424", "203.0.113.2:2424"]
            .map(|address| reach.check(address.parse().unwrap(), &named).is_ok())
    }

    #[test]
    fn other_hosts_are_used_only_with_tls_or_if_it_is_turned_off_by_name() {
        for host in ["127.0.0.1", "[::1]", "[::ffff:127.0.0.1]", "0.0.0.0", "203.0.113.1"] {
            assert_eq!(allowed(&format!("quorate://{host}?token=t"), false), [true, false, false]);
            for tls in ["tls", "tls=off"] {
                assert_eq!(allowed(&format!("quorate://{host}?token=t&{tls}"), false), [true; 3]);
            }
        }
    }

    #[test]
    fn admin_token_goes_to_no_other_host_than_the_user_has_named() {
        let url = format!("quorate://203.0.113.1?tls&token={}", "a".repeat(ADMIN_TOKEN_DIGITS));
        assert_eq!(allowed(&url, false), [true, true, false]);
        assert_eq!(allowed(&url, true), [true, false, false]);
    }
}
