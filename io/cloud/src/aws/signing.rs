//! Connects `reqsign`, which loads credentials and signs requests, to our HTTP client and to ring.
//!
//! The futures block: run them on a thread of their own.

use bytes::Bytes;
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::{Context, Error, FileRead, HttpSend, Result};
use ring::{digest, hmac};
use serde_json::Value;
use ureq::http::{Request, Response};

use crate::http::HttpClient;

pub(super) fn context(client: HttpClient) -> Context {
    Context::new().with_file_read(Files).with_http_send(client).with_crypto(Ring)
}

/// The payload hash of a request. Unlike S3, EC2 does not accept unsigned payloads.
pub fn payload_hash(body: &str) -> Result<String> {
    reqsign_core::hash::hex_sha256(&Ring, body.as_bytes())
}

impl HttpSend for HttpClient {
    async fn http_send(&self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        let is_role = request.uri().path().contains("/iam/security-credentials/");
        let response = if request.method() == "GET" {
            self.send(request.map(|_| ()))
        } else {
            self.send(request.map(Vec::from))
        };
        let mut response = response.map_err(|error| Error::unexpected(error.to_string()))?;
        // reqsign requires `Code` in role credentials, but metadata emulators such as moto omit it.
        // See `tests/upstream/moto-imds-credentials-lack-code.sh`.
        if is_role && let Ok(Value::Object(mut fields)) = serde_json::from_slice(response.body()) {
            fields.entry("Code").or_insert("Success".into());
            *response.body_mut() = Value::Object(fields).to_string().into_bytes();
        }
        Ok(response.map(Bytes::from))
    }
}

/// Reads profiles and token files.
#[derive(Debug)]
struct Files;

impl FileRead for Files {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>> {
        Ok(quorate_text::decode_lossy(&std::fs::read(path)?).into_owned().into())
    }
}

#[derive(Debug)]
struct Ring;

impl CryptoProvider for Ring {
    fn sha1(&self, input: &[u8]) -> Result<[u8; 20]> {
        to_array(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input))
    }

    fn sha256(&self, input: &[u8]) -> Result<[u8; 32]> {
        to_array(digest::digest(&digest::SHA256, input))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> Result<[u8; 20]> {
        to_array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key), input))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32]> {
        to_array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input))
    }
}

fn to_array<const N: usize>(digest: impl AsRef<[u8]>) -> Result<[u8; N]> {
    digest.as_ref().try_into().map_err(|_| Error::unexpected("unexpected digest length"))
}
