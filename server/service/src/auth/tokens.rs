//! User tokens. A token is 256 random bits; the cluster configuration stores only its BLAKE3 hash.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use quorate_node::configuration::{AccessToken, Caller, Configuration, HostState, TokenHash};
use zeroize::Zeroizing;

use super::admin_token::hash;

/// Makes leaked tokens recognizable.
const PREFIX: &str = "quorate_";
/// Longer tokens are rejected without hashing.
const BYTES_MAX: usize = 128;

/// Index of tokens by hash, rebuilt when the cluster configuration changes.
#[derive(Default)]
pub(super) struct Tokens {
    index: Mutex<Option<Index>>,
}

struct Index {
    /// The indexed configuration. Holding it keeps its address from being reused, so `Arc::ptr_eq`
    /// is a valid staleness check.
    config: Arc<Configuration>,
    by_hash: BTreeMap<TokenHash, Arc<Caller>>,
}

impl Tokens {
    /// Looks up a token. Does not check expiry.
    ///
    /// The lookup is not constant-time. That is safe because an attacker cannot choose a token's
    /// hash or derive a token from a known hash.
    pub(super) fn find(&self, token: &str, config: &Arc<Configuration>) -> Option<Arc<Caller>> {
        if token.len() > BYTES_MAX {
            return None;
        }
        let hash = hash(token);
        let mut index = self.index.lock().unwrap_or_else(PoisonError::into_inner);
        if index.as_ref().is_none_or(|index| !Arc::ptr_eq(&index.config, config)) {
            *index = Some(Index::of(config));
        }
        index.as_ref()?.by_hash.get(&hash).cloned()
    }
}

impl Index {
    fn of(config: &Arc<Configuration>) -> Self {
        let mut by_hash = BTreeMap::new();
        for (user, entry) in &HostState::of(config).users {
            for (name, &AccessToken { hash, .. }) in &entry.tokens {
                let (user, token) = (user.clone(), name.clone());
                by_hash.insert(
                    hash,
                    Arc::new(Caller::Token { user, token, hash, added: entry.added }),
                );
            }
        }
        Self { config: Arc::clone(config), by_hash }
    }
}

/// Generates a token and the hash to store.
pub(crate) fn generate() -> io::Result<(Zeroizing<String>, TokenHash)> {
    let mut random = Zeroizing::new([0_u8; 32]);
    let failed =
        |error| io::Error::other(format!("the OS random number generator failed: {error}"));
    getrandom::fill(random.as_mut_slice()).map_err(failed)?;
    let token = Zeroizing::new(format!("{PREFIX}{}", BASE64.encode(random.as_slice())));
    let hash = hash(&token);
    Ok((token, hash))
}

/// Whether the token has expired at `now`, in Unix seconds.
pub(crate) fn is_expired(token: &AccessToken, now: u64) -> bool {
    token.expires.is_some_and(|expires| now >= expires)
}

/// Whether `text` has the form of a [generated](generate) token.
pub(crate) fn looks_like_token(text: &str) -> bool {
    /// The length of 32 bytes in base64.
    const SECRET_LENGTH: usize = 43;
    text.strip_prefix(PREFIX).is_some_and(|secret| secret.len() == SECRET_LENGTH)
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn tokens_are_unique_and_have_256_bits() {
        let (one, hash_of_one) = generate().unwrap();
        let (two, hash_of_two) = generate().unwrap();
        assert_ne!(*one, *two);
        assert_ne!(hash_of_one, hash_of_two);
        assert_eq!(hash(&one), hash_of_one);
        let random = one.strip_prefix(PREFIX).unwrap();
        assert_eq!(BASE64.decode(random).unwrap().len(), 32);
        assert!(one.len() <= BYTES_MAX);
    }

    #[test]
    fn token_expires_at_its_expiry_second() {
        let token =
            |expires| AccessToken { hash: TokenHash([0; 32]), created: 0, expires, limit: None };

        assert!(!is_expired(&token(None), u32::MAX.into()));
        assert!(!is_expired(&token(Some(100)), 99));
        assert!(is_expired(&token(Some(100)), 100));
    }
}
