//! The keys that verify signed tokens, and the revocations of such tokens.
//!
//! The cluster never sees a signed token before it is used. A revocation therefore names a database
//! and a time, and covers every token for that name that was issued by then. It outlives the
//! database, so that an old token does not open a new database of the same name.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{HostRejection, Rejection, check_server_name};

/// An Ed25519 public key, encoded as in RFC 8032.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PublicKey(pub [u8; 32]);

/// A change to [`SignedTokens`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SigningChange {
    /// Accepts the tokens that this key verifies.
    AddKey {
        /// The name under which operators list and drop the key.
        name: String,
        /// The public half of the application's key.
        key: PublicKey,
    },
    /// Stops accepting the tokens of a key.
    DropKey {
        /// The name under which the key was added.
        name: String,
    },
    /// Revokes the tokens for a database.
    Revoke {
        /// The database, which need not exist.
        database: String,
        /// Tokens issued by this time are revoked, in Unix seconds.
        issued_by: u64,
    },
}

/// The part of the configuration that decides which signed tokens are accepted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SignedTokens {
    keys: BTreeMap<String, PublicKey>,
    /// By database name: tokens that were issued by this time are revoked.
    revoked: BTreeMap<String, u64>,
    /// The latest time among the revocations that were evicted. It applies to every database that
    /// is created afterwards, because any of them may have the name of an evicted one.
    evicted: Option<u64>,
}

impl SignedTokens {
    /// The maximum number of keys.
    pub const KEYS_MAX: usize = 16;
    /// Beyond this many revocations, the oldest one of a dropped database is evicted.
    pub const REVOCATIONS_MAX: usize = 8192;

    /// The keys with their names, in order.
    pub fn keys(&self) -> impl Iterator<Item = (&str, PublicKey)> {
        self.keys.iter().map(|(name, key)| (name.as_str(), *key))
    }

    /// Whether a token for `database` that was issued at `issued`, in Unix seconds, is revoked.
    pub(super) fn is_revoked(&self, database: &str, issued: u64) -> bool {
        self.revoked.get(database).is_some_and(|issued_by| issued <= *issued_by)
    }

    /// The revocation with which a new database starts.
    pub(super) fn initial_revocation(&self, database: &str) -> Option<SigningChange> {
        let issued_by = self.evicted?;
        Some(SigningChange::Revoke { database: database.to_owned(), issued_by })
    }

    /// Adds the keys and revocations of `other`. Its keys replace those of the same name or value.
    pub(super) fn merge(&mut self, other: &Self) -> Result<(), Rejection> {
        self.keys.retain(|name, key| other.keys().all(|it| it.0 != name && it.1 != *key));
        for (name, key) in other.keys() {
            self.apply(&SigningChange::AddKey { name: name.to_owned(), key }, |_| true)?;
        }
        for (database, issued_by) in &other.revoked {
            let time = self.revoked.entry(database.clone()).or_default();
            *time = (*time).max(*issued_by);
        }
        self.evicted = self.evicted.max(other.evicted);
        Ok(())
    }

    /// Applies a change. `exists` says whether a database exists.
    pub(super) fn apply(
        &mut self,
        change: &SigningChange,
        exists: impl Fn(&str) -> bool,
    ) -> Result<(), Rejection> {
        match change {
            SigningChange::AddKey { name, key } => {
                check_server_name(name)?;
                let mut same = self.keys().filter(|(other, known)| other == name || known == key);
                if let Some((name, _)) = same.next() {
                    return Err(HostRejection::KeyExists { name: name.to_owned() }.into());
                }
                drop(same);
                if self.keys.len() >= Self::KEYS_MAX {
                    return Err(HostRejection::TooManyKeys { max: Self::KEYS_MAX }.into());
                }
                self.keys.insert(name.clone(), *key);
            }
            SigningChange::DropKey { name } => {
                let unknown =
                    || HostRejection::UnknownKey { name: name.chars().take(80).collect() };
                self.keys.remove(name).ok_or_else(unknown)?;
            }
            SigningChange::Revoke { database, issued_by } => {
                check_server_name(database)?;
                let time = self.revoked.entry(database.clone()).or_default();
                *time = (*time).max(*issued_by);
                if self.revoked.len() > Self::REVOCATIONS_MAX {
                    let dropped = self.revoked.iter().filter(|(name, _)| !exists(name));
                    let oldest = dropped.min_by_key(|(_, time)| **time).map(|it| it.0.clone());
                    let time = oldest.and_then(|name| self.revoked.remove(&name));
                    self.evicted = self.evicted.max(time);
                }
            }
        }
        Ok(())
    }
}
