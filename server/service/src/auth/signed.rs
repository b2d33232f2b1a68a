//! Signed tokens: JSON Web Tokens (RFC 7519) with an Ed25519 signature (RFC 8037, RFC 9864).
//!
//! The claims that name databases are those of sqld: `id` with `a`, or `p`, which takes precedence
//! (`libsql-server/src/auth/user_auth_strategies/jwt.rs` in github.com/tursodatabase/libsql). sqld
//! gives a token without them access to everything, and does not require `exp`. Both are refused.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use quorate_node::configuration::{
    Caller, Configuration, Grants, HostState, PublicKey, TokenHash, UserRole,
};
use ring::signature::{ED25519, UnparsedPublicKey};
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio_rustls::rustls::pki_types::SubjectPublicKeyInfoDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use super::admin_token::hash;
use super::errors::AuthError;

/// A longer token is refused. It would not fit in the first message of the native protocol.
const BYTES_MAX: usize = 4000;
/// How far a token's `iat` may be ahead of this node's clock, in seconds. A revocation reaches as
/// far ahead, so that it ends every token that was accepted, and then waits for that time to pass.
pub const ISSUED_AHEAD_MAX: u64 = 2;
/// The tolerance for `nbf`, in seconds.
const NOT_BEFORE_LEEWAY: u64 = 60;
/// The cache of verified tokens is emptied when it has this many.
const CACHED_MAX: usize = 8192;
/// The start of the DER encoding of every Ed25519 `SubjectPublicKeyInfo` (RFC 8410, section 4).
const KEY_INFO_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

/// Parses a public key in one of the forms that sqld accepts: PEM, or its bytes in URL-safe base64.
pub fn parse_public_key(text: &str) -> Result<PublicKey, &'static str> {
    if text.contains("PRIVATE KEY") {
        return Err("this is a private key, which only the issuer of tokens should have; get its \
                    public key with `openssl pkey -pubout`");
    }
    let pem = quorate_text::decode_keys(text.as_bytes());
    let bytes = match SubjectPublicKeyInfoDer::from_pem_slice(pem.as_bytes()) {
        Ok(info) => info.strip_prefix(KEY_INFO_PREFIX).map(<[u8]>::to_vec),
        Err(_) => BASE64.decode(text.trim().trim_end_matches('=')).ok(),
    };
    let key = bytes.and_then(|bytes| bytes.try_into().ok()).map(PublicKey);
    key.ok_or("expected an Ed25519 public key, in PEM format or as 32 bytes in URL-safe base64")
}

/// Formats a key as its bytes in URL-safe base64.
pub fn format_public_key(key: PublicKey) -> String {
    BASE64.encode(key.0)
}

/// Whether a token has the form of a signed one. No stored token contains a dot.
pub(super) fn has_signed_format(token: &str) -> bool {
    token.contains('.')
}

/// Verifies signed tokens, and remembers those whose signature and claims are valid.
#[derive(Default)]
pub(super) struct SignedTokenVerifier {
    verified: Mutex<BTreeMap<TokenHash, Arc<Caller>>>,
}

impl SignedTokenVerifier {
    /// Verifies a token at `now`, in Unix seconds. Does not check for expiry or revocation.
    pub(super) fn verify(
        &self,
        token: &str,
        config: &Configuration,
        now: u64,
    ) -> Result<Arc<Caller>, AuthError> {
        if token.len() > BYTES_MAX {
            return Err(AuthError::SignedToken(format!("it has more than {BYTES_MAX} bytes")));
        }
        let verified = || self.verified.lock().unwrap_or_else(PoisonError::into_inner);
        let hash = hash(token);
        if let Some(caller) = verified().get(&hash) {
            return Ok(Arc::clone(caller));
        }
        let signed = SignedToken::parse(token).ok_or(AuthError::InvalidCredentials)?;
        signed.header.check().map_err(AuthError::SignedToken)?;
        let mut keys = HostState::of(config).signed_tokens.keys().map(|(_, key)| key);
        let key = keys.find(|key| signed.is_signed_by(key)).ok_or(AuthError::InvalidCredentials)?;
        let claims = serde_json::from_slice::<Claims>(&signed.claims).map_err(|it| it.to_string());
        let caller = claims.and_then(|claims| claims.into_caller(key, now));
        let caller = Arc::new(caller.map_err(AuthError::SignedToken)?);
        let mut verified = verified();
        if verified.len() >= CACHED_MAX {
            verified.clear();
        }
        verified.insert(hash, Arc::clone(&caller));
        Ok(caller)
    }
}

/// The parts of a token (RFC 7515, section 7.1). The `jsonwebtoken` crate cannot read a header with the
/// algorithm `Ed25519`.
struct SignedToken<'t> {
    header: Header,
    /// JSON text, which is parsed only once the signature is verified.
    claims: Vec<u8>,
    /// The text that the signature covers.
    message: &'t str,
    signature: Vec<u8>,
}

impl<'t> SignedToken<'t> {
    fn parse(token: &'t str) -> Option<Self> {
        let (message, signature) = token.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        let [header, claims, signature] =
            [header, claims, signature].map(|it| BASE64.decode(it).ok());
        let header = serde_json::from_slice(&header?).ok()?;
        Some(Self { header, claims: claims?, message, signature: signature? })
    }

    fn is_signed_by(&self, key: &PublicKey) -> bool {
        let key = UnparsedPublicKey::new(&ED25519, &key.0);
        key.verify(self.message.as_bytes(), &self.signature).is_ok()
    }
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    /// Extensions that the recipient must understand.
    crit: Option<IgnoredAny>,
}

impl Header {
    /// The header only decides whether a token is refused, never how it is verified.
    fn check(&self) -> Result<(), String> {
        if !matches!(self.alg.as_str(), "EdDSA" | "Ed25519") {
            return Err("its algorithm is neither Ed25519 nor EdDSA (header \"alg\")".to_owned());
        }
        if self.crit.is_some() {
            return Err("it requires an extension (header \"crit\")".to_owned());
        }
        Ok(())
    }
}

#[derive(Deserialize)]
struct Claims {
    /// The name of a single database to which the token gives access.
    id: Option<String>,
    /// The access to that database; `rw` by default.
    a: Option<Access>,
    /// Several databases, by access.
    p: Option<Permissions>,
    sub: Option<String>,
    /// Times may have fractions (RFC 7519, section 2).
    iat: Option<f64>,
    exp: Option<f64>,
    nbf: Option<f64>,
    aud: Option<IgnoredAny>,
}

/// `roa` and `rwa` also allow `ATTACH` in sqld.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Access {
    #[serde(alias = "roa")]
    Ro,
    #[serde(alias = "rwa")]
    Rw,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Permissions {
    ro: Option<Namespaces>,
    roa: Option<Namespaces>,
    rw: Option<Namespaces>,
    rwa: Option<Namespaces>,
}

#[derive(Deserialize)]
struct Namespaces {
    ns: Option<Vec<String>>,
}

impl Claims {
    fn into_caller(self, key: PublicKey, now: u64) -> Result<Caller, String> {
        use UserRole::{Reader, Writer};
        let latest_start = Duration::from_secs(now + NOT_BEFORE_LEEWAY).as_secs_f64();
        if self.nbf.is_some_and(|start| start > latest_start) {
            return Err("it is not valid yet (claim \"nbf\")".to_owned());
        }
        if self.aud.is_some() {
            return Err("it is meant for an audience (claim \"aud\")".to_owned());
        }
        let grants: Grants = match self.p {
            Some(Permissions { ro, roa, rw, rwa }) => {
                let names = |(list, role): (Option<Namespaces>, UserRole)| {
                    list.and_then(|list| list.ns).into_iter().flatten().map(move |it| (it, role))
                };
                let lists = [(ro, Reader), (roa, Reader), (rw, Writer), (rwa, Writer)];
                lists.into_iter().flat_map(names).collect()
            }
            None => {
                let role = if matches!(self.a, Some(Access::Ro)) { Reader } else { Writer };
                self.id.map(|name| (name, role)).into_iter().collect()
            }
        };
        let Some((first, _)) = grants.iter().next() else {
            return Err("it names no database (claim \"id\" or \"p\")".to_owned());
        };
        if grants.check().is_err() || grants.iter().any(|(name, _)| name.ends_with('*')) {
            let max = Grants::PATTERNS_MAX;
            return Err(format!("it must name at most {max} databases, each by its full name"));
        }
        let expires = whole_seconds(self.exp.ok_or("it has no expiry time (claim \"exp\")")?);
        let issued = self.iat.map_or(0, whole_seconds);
        if issued > now + ISSUED_AHEAD_MAX {
            return Err("it was issued in the future (claim \"iat\"); check the clocks".to_owned());
        }
        let name = caller_name(self.sub.as_deref().unwrap_or(first));
        Ok(Caller::Signed { name, key, grants, issued, expires })
    }
}

/// The name of a token's user. It is short and printable, and differs for different subjects.
fn caller_name(subject: &str) -> String {
    let shown: String = subject.chars().filter(|c| !c.is_control()).take(64).collect();
    if shown == subject {
        return format!("jwt:{shown}");
    }
    // The hash alone is as long as the longest subject that is shown whole.
    format!("jwt:{shown}~{}", blake3::hash(subject.as_bytes()))
}

/// Rounds a time down. One that is out of range counts as long ago.
fn whole_seconds(time: f64) -> u64 {
    Duration::try_from_secs_f64(time).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::caller_name;

    #[test]
    fn different_subjects_are_different_users() {
        let long = "x".repeat(64);
        let subjects = ["ab", "a\nb", &long, &format!("{long}1"), &format!("{long}2")];
        assert_eq!(BTreeSet::from(subjects.map(caller_name)).len(), subjects.len());
        assert_eq!(caller_name("ab"), "jwt:ab");
    }
}
