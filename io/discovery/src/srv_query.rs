//! Requests SRV records from the name servers in `/etc/resolv.conf`, because the system resolver has
//! no interface for them.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs as _, UdpSocket};
use std::time::Duration;

use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer};

const DNS_PORT: u16 = 53;
/// The C library caps the `timeout` option at this value; see resolv.conf(5).
const TIMEOUT_SECONDS_MAX: u32 = 30;
const HEADER_BYTES: usize = 12;
/// The size limit of a UDP response without EDNS (RFC 1035, section 4.2.1).
const PLAIN_BYTES_MAX: usize = 512;
/// The size limit that a query offers with EDNS (RFC 6891, section 6.2.5).
const EDNS_BYTES_MAX: u16 = 4096;

/// The host names and ports in the SRV records of `name`.
pub(super) fn targets(name: &str) -> Result<Vec<(String, u16)>, String> {
    // As in the C library, invalid lines are skipped and a missing file means localhost.
    let file = std::fs::read("/etc/resolv.conf").unwrap_or_default();
    let (config, _) = resolv_conf::Config::parse_with_errors(&file);
    let timeout = Duration::from_secs(config.timeout.clamp(1, TIMEOUT_SECONDS_MAX).into());
    let mut failure = None;
    for name in search_names(name, &config) {
        let mut result = Ok(Vec::new());
        for server in config.get_nameservers_or_local() {
            result = query(&name, &server.to_string(), timeout).map_err(|error| {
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
fn query(name: &str, server: &str, timeout: Duration) -> io::Result<Vec<(String, u16)>> {
    // This keeps the interface of an address such as `fe80::1%eth0`.
    let server = (server, DNS_PORT).to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?;
    let mut id = [0; 2];
    getrandom::fill(&mut id).map_err(|error| io::Error::other(error.to_string()))?;
    let mut request = Packet::new_query(u16::from_be_bytes(id));
    request.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new(name).map_err(io::Error::other)?;
    request.questions.push(Question::new(name, TYPE::SRV.into(), CLASS::IN.into(), false));
    // Without EDNS, Consul returns three random records and does not say that there are more.
    *request.opt_mut() =
        Some(OPT { opt_codes: Vec::new(), udp_packet_size: EDNS_BYTES_MAX, version: 0, flags: 0 });
    loop {
        let encoded = request.build_bytes_vec().map_err(io::Error::other)?;
        let response = exchange(&encoded, server, timeout).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
            _ => error,
        })?;
        let response = Packet::parse(&response)
            .ok()
            .filter(|packet| packet.id() == request.id() && packet.has_flags(PacketFlag::RESPONSE))
            .ok_or_else(|| io::Error::other("malformed response"))?;
        match response.rcode() {
            RCODE::NoError | RCODE::NameError => return Ok(targets_in(&response)),
            // The server does not know EDNS (RFC 6891, section 7).
            RCODE::FormatError | RCODE::NotImplemented if request.opt().is_some() => {
                *request.opt_mut() = None;
            }
            code => return Err(io::Error::other(format!("response code {code:?}"))),
        }
    }
}

fn targets_in(response: &Packet<'_>) -> Vec<(String, u16)> {
    let targets = response.answers.iter().filter_map(|record| match &record.rdata {
        // The target "." means that the service is not offered (RFC 2782).
        RData::SRV(srv) if !srv.target.get_labels().is_empty() => {
            Some((srv.target.to_string().escape_default().to_string(), srv.port))
        }
        _ => None,
    });
    targets.collect()
}

/// Sends the request over UDP, and again over TCP if the response may lack records.
fn exchange(request: &[u8], server: SocketAddr, timeout: Duration) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_read_timeout(Some(timeout))?;
    socket.connect(server)?;
    socket.send(request)?;
    let mut response = vec![0; u16::MAX.into()];
    let length = match socket.recv(&mut response) {
        // Some networks drop the fragments of a large datagram.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            return exchange_over_tcp(request, server, timeout).or(Err(error));
        }
        length => length?,
    };
    response.truncate(length);
    if length >= HEADER_BYTES
        && header_buffer::has_flags(&response, PacketFlag::TRUNCATION).unwrap_or(false)
    {
        return exchange_over_tcp(request, server, timeout);
    }
    // Consul also cuts a response to the size limit without a mark, and a forwarder may have
    // offered it a lower limit than this node has.
    if length > PLAIN_BYTES_MAX {
        return exchange_over_tcp(request, server, timeout).or(Ok(response));
    }
    Ok(response)
}

fn exchange_over_tcp(request: &[u8], server: SocketAddr, timeout: Duration) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&server, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    let mut length = u16::try_from(request.len()).map_err(io::Error::other)?.to_be_bytes();
    stream.write_all(&[&length, request].concat())?;
    stream.read_exact(&mut length)?;
    let mut response = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut response)?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_order_follows_ndots() {
        let config = resolv_conf::Config::parse("search x y.\noptions ndots:2").unwrap();
        assert_eq!(search_names("a.b", &config), ["a.b.x", "a.b.y", "a.b"]);
        assert_eq!(search_names("a.b.c", &config), ["a.b.c", "a.b.c.x", "a.b.c.y"]);
        assert_eq!(search_names("a.", &config), ["a"]);
    }
}
