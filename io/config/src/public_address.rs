//! `<public-address>`: the address that a node advertises to its peers.

use std::io;
use std::net::{IpAddr, SocketAddr};

use super::members::{is_host_name, lookup, split_port};

/// An address to advertise to peers, written as `host[:port]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PublicAddress {
    /// A host name or IP address.
    pub host: String,
    /// The port. `None` means the listening port.
    pub port: Option<u16>,
}

impl PublicAddress {
    /// Parses `host`, `host:port`, an IPv6 address or `[v6]:port`. Returns `None` if `text` is
    /// invalid.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (host, port) = split_port(text)?;
        let is_valid = host.parse::<IpAddr>().is_ok() || is_host_name(host);
        is_valid.then(|| Self { host: host.to_owned(), port })
    }

    /// Resolves the host to all of its addresses, waiting at most 30 seconds.
    ///
    /// # Errors
    /// The name does not resolve.
    pub async fn lookup(&self) -> io::Result<Vec<IpAddr>> {
        lookup(&self.host).await
    }

    /// Returns the address to advertise for a node that listens on `listen_port`. A host name is
    /// resolved once, waiting at most 30 seconds, and its first address is used.
    ///
    /// # Errors
    /// The name does not resolve.
    pub async fn resolve(&self, listen_port: u16) -> io::Result<SocketAddr> {
        let port = self.port.unwrap_or(listen_port);
        if let Ok(ip) = self.host.parse::<IpAddr>() {
            return Ok(SocketAddr::new(ip, port));
        }
        let found = lookup(&self.host).await?.first().map(|ip| SocketAddr::new(*ip, port));
        found.ok_or_else(|| {
            io::Error::new(io::ErrorKind::NotFound, "the host name resolved to no addresses")
        })
    }
}
