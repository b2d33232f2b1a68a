//! The blocking HTTP client of the EC2 and Kubernetes providers, and of AWS's credentials.

use std::sync::Arc;
use std::time::Duration;

use ureq::http::{Request, Response};
use ureq::tls::{Certificate, PemItem, RootCerts, TlsConfig, parse_pem};
use ureq::{Agent, AsSendBody};

/// The default connect timeout and response timeout.
pub const TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: u64 = 64 << 20;

/// Follows no redirects and uses no proxy, so credentials go only to the configured server.
#[derive(Clone, Debug)]
pub struct HttpClient(Agent);

impl HttpClient {
    /// Creates a client that trusts `roots`.
    pub fn new(roots: RootCerts, connect_timeout: Duration, read_timeout: Duration) -> Self {
        #[expect(deprecated, reason = "ring is the only TLS provider: see deny.toml")]
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .root_certs(roots);
        let config = Agent::config_builder()
            .tls_config(tls.build())
            .timeout_connect(Some(connect_timeout))
            .timeout_global(Some(connect_timeout + read_timeout))
            .http_status_as_error(false)
            .max_redirects(0)
            // A connection that the server closes between two polls would look like an outage.
            .max_idle_connections(0)
            .proxy(None);
        Self(config.build().new_agent())
    }

    /// Sends the request and reads the whole response, regardless of its status.
    pub fn send(
        &self,
        request: Request<impl AsSendBody>,
    ) -> Result<Response<Vec<u8>>, ureq::Error> {
        let (head, mut body) = self.0.run(request)?.into_parts();
        let body = body.with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
        Ok(Response::from_parts(head, body))
    }
}

/// Turns a bare host into an HTTPS URL.
pub fn base_url(host_or_url: &str) -> String {
    let scheme = if host_or_url.contains("://") { "" } else { "https://" };
    format!("{scheme}{}", host_or_url.trim_end_matches('/'))
}

/// The certificates in a PEM file.
pub fn certificates(pem: &[u8]) -> Vec<Certificate<'static>> {
    let certificate = |item| match item {
        PemItem::Certificate(certificate) => Some(certificate),
        _ => None,
    };
    let text = quorate_text::decode_keys(pem);
    parse_pem(text.as_bytes()).map_while(Result::ok).filter_map(certificate).collect()
}
