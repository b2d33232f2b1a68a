//! Defences against requests made by web pages.
//!
//! A browser sends requests for any open page and attaches cached Basic credentials (CSRF). The web
//! console sends a token, so no page needs them. A page can read responses only from its own
//! origin, but can get around that by pointing its host name at this node (DNS rebinding).

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};

/// Whether a web page made this request. Browsers set `Origin` on all state-changing requests.
pub(crate) fn has_origin_header(headers: &HeaderMap) -> bool {
    headers.contains_key(header::ORIGIN)
}

/// Whether the `Host` header rules out DNS rebinding: it is an IP address, `localhost`, or absent
/// (browsers always send it).
pub(crate) fn host_is_ip_or_localhost(headers: &HeaderMap) -> bool {
    headers.get_all(header::HOST).iter().all(|host| {
        let host = host.to_str().ok().and_then(|host| host.parse::<Authority>().ok());
        host.is_some_and(|host| {
            let host = host.host();
            let ip = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
            host.eq_ignore_ascii_case("localhost") || ip.is_ok()
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ip_addresses_and_localhost_are_safe_hosts() {
        let is_safe = |hosts: &[&str]| {
            let host = |host: &&str| (header::HOST, host.parse().unwrap());
            host_is_ip_or_localhost(&hosts.iter().map(host).collect())
        };
        let safe_hosts =
            ["127.0.0.1", "10.0.0.1:2480", "[::1]", "[::1]:2480", "localhost:1", "LOCALHOST"];
        for host in safe_hosts {
            assert!(is_safe(&[host]), "{host}");
        }
        assert!(is_safe(&[]), "HTTP/1.0 has no Host header");
        for host in
            ["evil.example", "evil.example:2480", "127.0.0.1.evil.example", "localhost.x", "", ":1"]
        {
            assert!(!is_safe(&[host]) && !is_safe(&["localhost", host]), "{host}");
        }
    }
}
