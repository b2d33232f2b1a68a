//! DNS discovery. Host names go through the system resolver. It has no interface for SRV records,
//! so those are requested from the name servers in `/etc/resolv.conf`.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer};

use super::{LookupResult, Provider};
use crate::config::Interfaces;

const DNS_PORT: u16 = 53;
/// The C library caps the `timeout` option at this value; see resolv.conf(5).
const TIMEOUT_SECONDS_MAX: u32 = 30;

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
        let mut targets = self.targets()?;
        targets.sort();
        let mut addresses = Vec::new();
        let mut error = format!("{} has no SRV records; check the name", self.0);
        // The response's additional section may be incomplete, so every target is resolved.
        for (target, port) in targets {
            match resolve(&target, port) {
                Ok(resolved) => addresses.extend(resolved),
                Err(failure) => error = failure,
            }
        }
        if addresses.is_empty() { Err(error) } else { Ok(addresses) }
    }
}

impl SrvName {
    fn targets(&self) -> Result<Vec<(String, u16)>, String> {
        // As in the C library, invalid lines are skipped and a missing file means localhost.
        let file = std::fs::read("/etc/resolv.conf").unwrap_or_default();
        let (config, _) = resolv_conf::Config::parse_with_errors(&file);
        let timeout = Duration::from_secs(config.timeout.clamp(1, TIMEOUT_SECONDS_MAX).into());
        let mut failure = None;
        for name in search_names(&self.0, &config) {
            let mut result = Ok(Vec::new());
            for server in config.get_nameservers_or_local() {
                let server = SocketAddr::new(server.into(), DNS_PORT);
                result = query(&name, server, timeout).map_err(|error| {
                    format!("SRV query for {name} failed ({error}); check name server {server}")
                });
                if result.is_ok() {
                    break;
                }
            }
            match result {
                Ok(targets) if targets.is_empty() => {}
                Ok(targets) => return Ok(targets),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(Vec::new()), Err)
    }
}

/// The full names to try for `name`, in the order given by resolv.conf(5).
fn search_names(name: &str, config: &resolv_conf::Config) -> Vec<String> {
    if let Some(absolute) = name.strip_suffix('.') {
        return vec![absolute.to_owned()];
    }
    let domains = config.get_last_search_or_domain().map(|domain| domain.trim_matches('.'));
    let mut names: Vec<_> = domains
        .filter(|domain| !domain.is_empty())
        .map(|domain| format!("{name}.{domain}"))
        .collect();
    let dots = u32::try_from(name.matches('.').count()).unwrap_or(u32::MAX);
    names.insert(if dots >= config.ndots { 0 } else { names.len() }, name.to_owned());
    names
}

/// Queries one server for the SRV records of `name`. A name that does not exist has none.
fn query(name: &str, server: SocketAddr, timeout: Duration) -> io::Result<Vec<(String, u16)>> {
    let mut id = [0; 2];
    getrandom::fill(&mut id).map_err(|error| io::Error::other(error.to_string()))?;
    let mut request = Packet::new_query(u16::from_be_bytes(id));
    request.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new(name).map_err(io::Error::other)?;
    request.questions.push(Question::new(name, TYPE::SRV.into(), CLASS::IN.into(), false));
    let encoded = request.build_bytes_vec().map_err(io::Error::other)?;

    let response = exchange(&encoded, server, timeout).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
        _ => error,
    })?;
    let response = Packet::parse(&response)
        .ok()
        .filter(|packet| packet.id() == request.id() && packet.has_flags(PacketFlag::RESPONSE))
        .ok_or_else(|| io::Error::other("malformed response"))?;
    if !matches!(response.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(io::Error::other(format!("response code {:?}", response.rcode())));
    }
    let targets = response.answers.iter().filter_map(|record| match &record.rdata {
        // The target "." means that the service is not offered (RFC 2782).
        RData::SRV(srv) if !srv.target.get_labels().is_empty() => {
            Some((srv.target.to_string().escape_default().to_string(), srv.port))
        }
        _ => None,
    });
    Ok(targets.collect())
}

/// Sends the request over UDP, and again over TCP if the response is truncated.
fn exchange(request: &[u8], server: SocketAddr, timeout: Duration) -> io::Result<Vec<u8>> {
    const HEADER_BYTES: usize = 12;
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_read_timeout(Some(timeout))?;
    socket.connect(server)?;
    socket.send(request)?;
    let mut response = vec![0; u16::MAX.into()];
    let length = socket.recv(&mut response)?;
    response.truncate(length);
    let truncated = length >= HEADER_BYTES
        && header_buffer::has_flags(&response, PacketFlag::TRUNCATION).unwrap_or(false);
    if truncated {
        let mut stream = TcpStream::connect_timeout(&server, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        let mut length = u16::try_from(request.len()).map_err(io::Error::other)?.to_be_bytes();
        stream.write_all(&[&length, request].concat())?;
        stream.read_exact(&mut length)?;
        response.resize(u16::from_be_bytes(length).into(), 0);
        stream.read_exact(&mut response)?;
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{AddressPattern, Patterns};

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

    #[test]
    fn the_search_order_follows_ndots() {
        let config = resolv_conf::Config::parse("search x y.\noptions ndots:2").unwrap();
        assert_eq!(search_names("a.b", &config), ["a.b.x", "a.b.y", "a.b"]);
        assert_eq!(search_names("a.b.c", &config), ["a.b.c", "a.b.c.x", "a.b.c.y"]);
        assert_eq!(search_names("a.", &config), ["a"]);
    }
}
