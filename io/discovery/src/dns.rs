//! DNS discovery: the addresses of a name, or of the targets of its SRV records.

use std::net::{SocketAddr, ToSocketAddrs};

use super::{LookupResult, Provider, srv_query};
use quorate_config::Interfaces;

/// The A and AAAA records of a name, each combined with every port.
#[derive(Debug)]
pub(super) struct HostName {
    pub(super) name: String,
    pub(super) ports: Vec<u16>,
    /// Addresses outside these networks are skipped.
    pub(super) interfaces: Interfaces,
}

impl Provider for HostName {
    fn name(&self) -> String {
        format!("dns:{}", self.name)
    }

    fn lookup(&self) -> LookupResult {
        let ips = resolve(&self.name, 0)?.into_iter().map(|address| address.ip());
        let addresses: Vec<_> = ips
            .filter(|ip| self.interfaces.allows(*ip))
            .flat_map(|ip| self.ports.iter().map(move |port| SocketAddr::new(ip, *port)))
            .collect();
        if addresses.is_empty() {
            return Err(format!("no address of {} matches <interfaces>", self.name));
        }
        Ok(addresses)
    }
}

fn resolve(name: &str, port: u16) -> LookupResult {
    (name, port).to_socket_addrs().map(Iterator::collect).map_err(|error| {
        format!("cannot resolve {name} ({error}); check the name and the name server")
    })
}

/// The targets of a name's SRV records. Priority and weight are ignored: all nodes are peers.
#[derive(Debug)]
pub(super) struct SrvName(pub(super) String);

impl Provider for SrvName {
    fn name(&self) -> String {
        format!("srv:{}", self.0)
    }

    fn lookup(&self) -> LookupResult {
        let mut targets = srv_query::targets(&self.0)?;
        targets.sort();
        let mut addresses = Vec::new();
        let mut error = format!("{} has no SRV records; check the name", self.0);
        // The response's additional section may be incomplete, so every target is resolved.
        for (target, port) in targets {
            // A target is a full name. Without the dot, a wildcard in the search list could match.
            match resolve(&format!("{target}."), port) {
                Ok(resolved) => addresses.extend(resolved),
                Err(failure) => error = failure,
            }
        }
        if addresses.is_empty() { Err(error) } else { Ok(addresses) }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use quorate_config::{AddressPattern, Patterns};

    fn host(name: &str) -> HostName {
        HostName { name: name.to_owned(), ports: vec![1, 2], interfaces: Interfaces::default() }
    }

    #[test]
    fn a_name_resolves_to_every_port_and_an_invalid_one_fails() {
        let addresses = host("localhost").lookup().unwrap();
        for port in [1, 2] {
            assert!(addresses.contains(&(Ipv4Addr::LOCALHOST, port).into()), "{addresses:?}");
        }
        // Rejected locally, without a query to a name server.
        assert!(host("no\0host").lookup().unwrap_err().contains("cannot resolve"));
    }

    #[test]
    fn names_resolve_only_to_addresses_of_the_listed_interfaces() {
        let patterns = Patterns(vec![AddressPattern::parse("10.0.0.*").unwrap()]);
        let interfaces = Interfaces { enabled: true, patterns };
        let error = HostName { interfaces, ..host("localhost") }.lookup().unwrap_err();
        assert!(error.contains("<interfaces>"), "{error}");
    }
}
