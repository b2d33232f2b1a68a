//! The TCP/IP member list, and its expansion into addresses to dial.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use thiserror::Error;
use tokio::time::timeout;

use super::error::ConfigLimits;
use super::interfaces::Interfaces;
use super::pattern::AddressPattern;
use super::ports::{Port, parse_port};

/// Timeout for resolving one name. The system resolver waits 5 s before it tries the next name
/// server, and does so for each search domain.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest label of a DNS name (RFC 1035, section 2.3.4).
const LABEL_BYTES_MAX: usize = 63;
/// The longest DNS name without its final dot. Its encoding takes two bytes more, and may have 255.
const HOST_NAME_BYTES_MAX: usize = 253;

/// One entry of the member list.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Member {
    /// One IP address, or several if the last octet is a range or wildcard.
    Addresses {
        /// The address or address range.
        pattern: AddressPattern,
        /// The port. See [`Members`] for the meaning of `None`.
        port: Option<u16>,
    },
    /// A host name, which may resolve to several addresses.
    Host {
        /// The host name, not yet resolved.
        name: String,
        /// The port. See [`Members`] for the meaning of `None`.
        port: Option<u16>,
    },
}

/// The syntax of an entry, for error messages.
pub(crate) const MEMBER_SYNTAX: &str = "a host, host:port, or an IPv4 address with a range or * \
     in the last octet, such as 192.168.1.0-7:2434 or 192.168.1.* (ports 1 to 65535)";

impl Member {
    /// Parses one entry. Returns `None` if it is invalid.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (host, port) = split_port(text)?;
        if let Some(pattern) = AddressPattern::parse(host) {
            return pattern.is_listable().then_some(Self::Addresses { pattern, port });
        }
        is_host_name(host).then(|| Self::Host { name: host.to_owned(), port })
    }
}

/// Splits `host`, `host:port`, `v6`, `[v6]` or `[v6]:port`.
pub(crate) fn split_port(text: &str) -> Option<(&str, Option<u16>)> {
    if let Some(rest) = text.strip_prefix('[') {
        let (host, after) = rest.split_once(']')?;
        let port = match after.strip_prefix(':') {
            Some(port) => Some(parse_port(port)?),
            None if after.is_empty() => None,
            None => return None,
        };
        return host.contains(':').then_some((host, port));
    }
    match text.split_once(':') {
        None => Some((text, None)),
        Some((_, rest)) if rest.contains(':') => Some((text, None)),
        Some((host, port)) => Some((host, Some(parse_port(port)?))),
    }
}

/// Whether `text` is a valid host name. Underscores are allowed, because container networks use
/// them. A numeric last label is rejected as a mistyped IP address.
pub(crate) fn is_host_name(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    let label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
    };
    let last = name.rsplit('.').next().unwrap_or(name);
    name.len() <= HOST_NAME_BYTES_MAX
        && name.split('.').all(label)
        && !last.bytes().all(|b| b.is_ascii_digit() || b == b'-')
}

/// The member list, with the settings needed to expand it into addresses.
///
/// With auto-increment a node may listen on a later port, so an entry without a port expands to the
/// first [`port_tries`](Self::port_tries) ports starting at the configured one, but to no more than
/// `port-count`. The default is three, as in Hazelcast (`hazelcast.tcp.join.port.try.count`). A
/// fourth node on the same host reaches the first three and learns the rest from them. Without
/// auto-increment only the configured port is used.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Members {
    /// The entries in file order, without duplicates.
    pub list: Vec<Member>,
    /// The port settings that the nodes are assumed to share.
    pub port: Port,
    /// The number of ports to try for an entry without a port.
    pub port_tries: u16,
    /// The filter applied to the addresses that host names resolve to.
    pub interfaces: Interfaces,
}

/// The member list expands to more than [`ConfigLimits::CANDIDATES`] socket addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error(
    "the member list expands to {count} socket addresses, but the limit is {max}; narrow the \
     ranges or give each entry an explicit port"
)]
pub struct TooManyCandidates {
    /// The number of socket addresses.
    pub count: u64,
    /// The largest number of socket addresses that a member list may expand to.
    pub max: usize,
}

/// An expanded member list whose host names are not resolved yet.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Candidates {
    /// The socket addresses in list order, without duplicates.
    pub addresses: Vec<SocketAddr>,
    /// The host names, each with the ports to try on every address that it resolves to.
    pub hosts: Vec<(String, Vec<u16>)>,
}

impl Members {
    /// Returns the ports to try for an entry with the given port.
    fn ports(&self, port: Option<u16>) -> Vec<u16> {
        match port {
            Some(port) => vec![port],
            None => self.port.ports().take(usize::from(self.port_tries.max(1))).collect(),
        }
    }

    /// Expands ranges and wildcards into addresses. Does not resolve host names.
    ///
    /// # Errors
    /// [`TooManyCandidates`], which is detected before anything is expanded.
    pub fn expand(&self) -> Result<Candidates, TooManyCandidates> {
        let count = self.list.iter().fold(0_u64, |sum, member| {
            let (addresses, port) = match member {
                Member::Addresses { pattern, port } => (pattern.count(), *port),
                Member::Host { port, .. } => (1, *port),
            };
            sum.saturating_add(addresses.saturating_mul(self.ports(port).len() as u64))
        });
        if count > ConfigLimits::CANDIDATES as u64 {
            return Err(TooManyCandidates { count, max: ConfigLimits::CANDIDATES });
        }
        let mut candidates = Candidates::default();
        let mut seen = BTreeSet::new();
        for member in &self.list {
            match member {
                Member::Addresses { pattern, port } => {
                    let ports = self.ports(*port);
                    for ip in pattern.addresses() {
                        let all = ports.iter().map(|port| SocketAddr::new(ip, *port));
                        candidates.addresses.extend(all.filter(|address| seen.insert(*address)));
                    }
                }
                Member::Host { name, port } => {
                    candidates.hosts.push((name.clone(), self.ports(*port)));
                }
            }
        }
        Ok(candidates)
    }
}

/// Resolves `name` with the system resolver, waiting at most [`LOOKUP_TIMEOUT`].
pub(crate) async fn lookup(name: &str) -> io::Result<Vec<IpAddr>> {
    match timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((name, 0))).await {
        Ok(answer) => Ok(answer?.map(|address| address.ip()).collect()),
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "DNS lookup timed out")),
    }
}

impl Members {
    /// The default of [`Members::port_tries`].
    pub const PORT_TRIES: u16 = 3;
}
