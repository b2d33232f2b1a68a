//! TLS configuration for connections from the client to a node.

use std::path::Path;
use std::sync::Arc;

use rustls_platform_verifier::BuilderVerifierExt as _;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject as _};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    WantsVerifier,
};

use super::ConnectError;

fn tls_error(problem: String) -> ConnectError {
    ConnectError::Tls { problem }
}

#[expect(deprecated, reason = "ring is the only TLS provider: see deny.toml")]
fn provider() -> CryptoProvider {
    ring::default_provider()
}

fn builder() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, ConnectError> {
    ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| tls_error(error.to_string()))
}

/// Builds a connector that trusts the CA certificates in the given PEM file, or the system trust
/// store.
pub(super) fn connector(ca_file: Option<&Path>) -> Result<TlsConnector, ConnectError> {
    let builder = builder()?;
    let config = match ca_file {
        None => builder
            .with_platform_verifier()
            .map_err(|error| tls_error(format!("cannot use the system trust store: {error}")))?
            .with_no_client_auth(),
        Some(file) => {
            let path = file.display();
            let read_error = |error| tls_error(format!("cannot read {path} as PEM: {error}"));
            let bytes = std::fs::read(file).map_err(pem::Error::Io).map_err(read_error)?;
            let text = quorate_text::decode_keys(&bytes);
            let mut roots = RootCertStore::empty();
            for certificate in CertificateDer::pem_slice_iter(text.as_bytes()) {
                let added = roots.add(certificate.map_err(read_error)?);
                added.map_err(|error| {
                    tls_error(format!("invalid certificate in {path}: {error}"))
                })?;
            }
            if roots.is_empty() {
                return Err(tls_error(format!("{path} contains no certificates")));
            }
            builder.with_root_certificates(roots).with_no_client_auth()
        }
    };
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Builds a connector that skips certificate verification, for a local server whose identity is
/// already known.
pub(super) fn unverified_connector() -> Result<TlsConnector, ConnectError> {
    let verifier = AcceptAnyCertificate(provider().signature_verification_algorithms);
    let config = builder()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Accepts any certificate, but still verifies that the server holds its private key.
#[derive(Debug)]
struct AcceptAnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
