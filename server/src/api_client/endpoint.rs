//! Resolves a node's HTTP endpoint and the TLS settings for connecting to it.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use quorate_service::api::node_info;
use quorate_service::api::node_info::NodeInfo;
use quorate_service::listener::certificates;
use tokio_rustls::rustls;
use tokio_rustls::rustls::CertificateError;
use tokio_rustls::rustls::crypto::ring;
use ureq::http::Uri;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::args::Target;
use crate::exit::Failure;

/// The verifier's error name for a CA certificate presented as a server certificate.
const CA_AS_END_ENTITY: &str = "CaUsedAsEndEntity";

/// A node's HTTP endpoint.
pub(super) struct Endpoint {
    /// Base URL, including the scheme.
    pub(super) url: String,
    /// The address or data directory as the user specified it, for messages.
    pub(super) label: String,
    /// The endpoint belongs to the node running on the `--data` directory.
    pub(super) local: bool,
    /// The address was read from the data directory.
    from_data_dir: bool,
}

impl Endpoint {
    /// The endpoint for an HTTP URL.
    ///
    /// # Errors
    /// [`Failure::Usage`] if it has a query, or if an `http://` address is combined with TLS flags.
    pub(super) fn from_address(address: &str, target: &Target) -> Result<Self, Failure> {
        // The URL of a libSQL driver has a token there, which no message may repeat.
        if address.contains('?') {
            return Err(Failure::usage(
                "--url: an HTTP URL must have the form http[s]://HOST:PORT; pass the token with \
                 QUORATE_TOKEN, or use a quorate:// URL",
            ));
        }
        let tls = target.tls || target.tls_ca.is_some();
        let url = address.trim_end_matches('/');
        let url = match url.split_once("://") {
            Some(("http", _)) if tls => {
                return Err(Failure::Usage(format!(
                    "--url {address} conflicts with --tls and --tls-ca: use https://"
                )));
            }
            Some(_) => url.to_owned(),
            None if tls => format!("https://{url}"),
            None => format!("http://{url}"),
        };
        let uri = url.parse::<Uri>().ok();
        let port = uri.as_ref().and_then(Uri::port_u16);
        // Check the port: another local process could listen on it to capture the admin token.
        let is_node_port = || match running_node(&target.data_dir()) {
            Ok(info) => info.http.is_some_and(|http| Some(http.port()) == port),
            // Treat an unreadable directory as local, so that the permission error is reported.
            Err(_) => std::fs::read_dir(target.data_dir())
                .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied),
        };
        let host = uri.as_ref().and_then(Uri::host);
        let is_loopback = match target.address {
            Some(address) => address.ip().to_canonical().is_loopback(),
            None => host.is_some_and(is_loopback_host),
        };
        let local = is_loopback && is_node_port();
        Ok(Self { url, label: address.to_owned(), local, from_data_dir: false })
    }

    /// The endpoint of the node running on `data`.
    ///
    /// # Errors
    /// [`Failure::NoNode`] if the node is not running or does not serve HTTP.
    pub(super) fn for_data_dir(data: &Path) -> Result<Self, Failure> {
        let dir = data.display();
        let info = running_node(data)?;
        let Some(http) = info.http else {
            return Err(Failure::NoNode(format!(
                "the node on {dir} (process {}) was started with --http off and accepts only \
                 signals (SIGTERM shuts it down gracefully)",
                info.pid
            )));
        };
        let scheme = if info.tls { "https" } else { "http" };
        let url = format!("{scheme}://{}", connect_address(http));
        Ok(Self { url, label: dir.to_string(), local: true, from_data_dir: true })
    }

    /// Builds the TLS configuration.
    ///
    /// # Errors
    /// [`Failure::Usage`] if the `--tls-ca` file cannot be read.
    pub(super) fn tls(&self, target: &Target) -> Result<TlsConfig, Failure> {
        #[expect(deprecated, reason = "ring is the only TLS provider: see deny.toml")]
        let config = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(ring::default_provider()));
        if let Some(file) = &target.tls_ca {
            let invalid =
                |problem| Failure::Usage(format!("--tls-ca {}: {problem}", file.display()));
            let chain = certificates(file).map_err(invalid)?;
            let roots: Vec<_> =
                chain.iter().map(|der| Certificate::from_der(der).to_owned()).collect();
            return Ok(config.root_certs(RootCerts::new_with_certs(&roots)).build());
        }
        // An address read from the data directory is trusted and belongs to this host, so the
        // traffic cannot be intercepted. Skip verification, because the certificate need not cover
        // that address.
        let skip_verify = self.from_data_dir && self.local;
        Ok(config.root_certs(RootCerts::PlatformVerifier).disable_verification(skip_verify).build())
    }
}

/// Reads the process information that a running node publishes in its data directory.
///
/// # Errors
/// [`Failure::NoNode`] if no node is running on `data`.
pub(crate) fn running_node(data: &Path) -> Result<NodeInfo, Failure> {
    let dir = data.display();
    if !data.is_dir() {
        return Err(Failure::NoNode(format!(
            "data directory {dir} does not exist: specify the node with --data DIR or --url \
             http://HOST:PORT"
        )));
    }
    let info = NodeInfo::read(data).map_err(|error| {
        Failure::NoNode(format!(
            "cannot read {}: {error}. Run the command as root or as the node's user, or pass --url \
             and a token",
            node_info::path(data).display()
        ))
    })?;
    let start = quorate_service::advice::start(data);
    let Some(info) = info else {
        return Err(Failure::NoNode(format!("no node is running on {dir}: {start}")));
    };
    if !info.is_running(data) {
        return Err(Failure::NoNode(format!(
            "no node is running on {dir}: its last process, {}, exited without a graceful \
             shutdown; {start}",
            info.pid
        )));
    }
    Ok(info)
}

/// Returns the address to connect to for a listen address: a wildcard maps to loopback.
pub(crate) fn connect_address(listening: SocketAddr) -> SocketAddr {
    // `::` includes IPv4, and many containers have no `::1`.
    match listening.ip().is_unspecified() {
        true => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), listening.port()),
        false => listening,
    }
}

fn is_loopback_host(host: &str) -> bool {
    let ip = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    host == "localhost" || ip.is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Explains `error` if it is a TLS error; returns `None` otherwise.
pub(super) fn tls_failure(label: &str, url: &str, error: &ureq::Error) -> Option<Failure> {
    let problem = match error {
        ureq::Error::Io(error) => error.get_ref()?.downcast_ref::<rustls::Error>()?,
        ureq::Error::Rustls(error) => error,
        ureq::Error::Tls(problem) => {
            return Some(Failure::Usage(format!("TLS error connecting to {label}: {problem}")));
        }
        _ => return None,
    };
    let host = url.trim_start_matches("https://");
    let reason = match problem {
        rustls::Error::InvalidMessage(_) => {
            return Some(Failure::Usage(format!(
                "the node at {label} does not use TLS: use http:// without --tls and --tls-ca, or \
                 start the node with --tls-cert and --tls-key"
            )));
        }
        rustls::Error::InvalidCertificate(invalid) => match invalid {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                format!("has expired; renew it on the node's host ({problem})")
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                format!("is not valid yet; check the clocks of both hosts ({problem})")
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                format!(
                    "is not valid for {host}; connect using a name in the certificate ({problem})"
                )
            }
            CertificateError::UnknownIssuer => {
                "was issued by a CA that is not trusted; pass the CA certificate with --tls-ca"
                    .to_owned()
            }
            // `openssl req -x509` creates a CA certificate by default.
            CertificateError::Other(other) if format!("{other:?}").contains(CA_AS_END_ENTITY) => {
                "is a CA certificate, not a server certificate; create one with \
                 basicConstraints=CA:FALSE"
                    .to_owned()
            }
            _ => format!("cannot be trusted: {problem}"),
        },
        _ => {
            return Some(Failure::Refused(format!(
                "TLS connection to the node at {label} failed: {problem}"
            )));
        }
    };
    Some(Failure::PermissionDenied(format!(
        "nothing was sent to {label}: the node's certificate {reason}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_determines_scheme_and_locality() {
        let endpoint = |address: &str, tls| {
            Endpoint::from_address(
                address,
                &Target { tls, ..Target::for_data_dir("none".as_ref()) },
            )
            .map(|endpoint| (endpoint.url, endpoint.local))
        };
        // No node runs on the data directory, so none of these endpoints is local.
        let remote = |url: &str| Some((url.to_owned(), false));
        assert_eq!(endpoint("127.0.0.1:1", false).ok(), remote("http://127.0.0.1:1"));
        assert_eq!(endpoint("db1:1", true).ok(), remote("https://db1:1"));
        assert_eq!(endpoint("https://localhost:1/", false).ok(), remote("https://localhost:1"));
        assert!(matches!(endpoint("http://db1:1", true), Err(Failure::Usage(_))));
        assert!(["127.0.0.1", "localhost", "[::1]"].into_iter().all(is_loopback_host));
        assert!(!is_loopback_host("127.0.0.1.example.com") && !is_loopback_host("db1"));
    }

    #[test]
    fn wildcard_address_maps_to_loopback() {
        for (listening, expected) in [
            ("0.0.0.0:1", "127.0.0.1:1"),
            ("[::]:1", "127.0.0.1:1"),
            ("10.0.0.1:1", "10.0.0.1:1"),
            ("127.0.0.2:1", "127.0.0.2:1"),
        ] {
            let listening: SocketAddr = listening.parse().unwrap();
            assert_eq!(connect_address(listening).to_string(), expected);
        }
    }
}
