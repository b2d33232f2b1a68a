//! The keys that verify signed tokens, and the revocations of such tokens.
//!
//! The cluster never sees a signed token before it is used. A revocation therefore names a database
//! and a time, and covers every token for that name that was issued by then. It outlives the
//! database, so that an old token does not open a new database of the same name. It also outlives
//! the cluster, because the one that takes over the databases may trust the same key.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Configuration, HostRejection, Rejection, check_server_name};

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

    /// Whether a revocation has been evicted, so that every new database starts with one.
    pub(super) fn has_evicted(&self) -> bool {
        self.evicted.is_some()
    }

    /// The revocations without the keys, or `None` if no token was ever revoked.
    pub(super) fn revocations(&self) -> Option<Self> {
        let revocations = Self { keys: BTreeMap::new(), ..self.clone() };
        (revocations != Self::default()).then_some(revocations)
    }

    /// Prepares for `databases`, which `config` has just created or reserved. `inherited` has the
    /// revocations of the cluster from which they come. Its keys are ignored.
    pub(super) fn admit<'a>(
        &mut self,
        databases: impl IntoIterator<Item = &'a String>,
        inherited: Option<&Self>,
        config: &Configuration,
    ) {
        if let Some(inherited) = inherited {
            self.add_revocations(inherited);
        }
        // A token for a dropped database must not open a new one of the same name.
        if let Some(issued_by) = self.evicted {
            databases.into_iter().for_each(|database| self.revoke(database, issued_by));
        }
        self.evict(config);
    }

    /// Adds the keys and revocations of `other`. Its keys replace those of the same name or value.
    pub(super) fn merge(&mut self, other: &Self, config: &Configuration) -> Result<(), Rejection> {
        self.keys.retain(|name, key| other.keys().all(|it| it.0 != name && it.1 != *key));
        for (name, key) in other.keys() {
            self.apply(&SigningChange::AddKey { name: name.to_owned(), key }, config)?;
        }
        self.add_revocations(other);
        Ok(())
    }

    /// Applies a change. `config` says which databases exist.
    pub(super) fn apply(
        &mut self,
        change: &SigningChange,
        config: &Configuration,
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
                self.revoke(database, *issued_by);
                self.evict(config);
            }
        }
        Ok(())
    }

    fn revoke(&mut self, database: &str, issued_by: u64) {
        let time = self.revoked.entry(database.to_owned()).or_default();
        *time = (*time).max(issued_by);
    }

    fn add_revocations(&mut self, other: &Self) {
        other.revoked.iter().for_each(|(database, issued_by)| self.revoke(database, *issued_by));
        self.evicted = self.evicted.max(other.evicted);
    }

    /// Enforces [`Self::REVOCATIONS_MAX`]. A database that is reserved for an import counts as
    /// existing, because nothing would restore its revocation when it arrives.
    /// Test: `revocation_of_a_reserved_database_is_not_evicted`.
    fn evict(&mut self, config: &Configuration) {
        let excess = self.revoked.len().saturating_sub(Self::REVOCATIONS_MAX);
        if excess == 0 {
            return;
        }
        let reserved = config.reservations.values().flat_map(|it| &it.databases);
        let reserved = BTreeSet::from_iter(reserved.map(|database| &database.name));
        let exists = |name: &String| config.databases.contains_key(name) || reserved.contains(name);
        let dropped = self.revoked.iter().filter(|(name, _)| !exists(name));
        let by_age = BTreeSet::from_iter(dropped.map(|(name, time)| (*time, name.clone())));
        for (time, name) in by_age.into_iter().take(excess) {
            self.revoked.remove(&name);
            self.evicted = self.evicted.max(Some(time));
        }
    }
}
