//! The keys that verify signed tokens, and the revocations of such tokens.
//!
//! The cluster never sees a signed token before it is used. A revocation therefore names a database
//! and a time, and covers every token for that name that was issued by then. It outlives the
//! database, so that an old token does not open a new database of the same name. It also outlives
//! the cluster, because the one that takes over the databases may trust the same key.
//!
//! A dropped key is remembered for the same reason. A cluster that takes over a database, and still
//! trusts a key that its source has dropped, *bars* that key from this database alone.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Configuration, HostRejection, Rejection, check_server_name};
use quorate_raft::version::ClusterVersion;

/// An Ed25519 public key, encoded as in RFC 8032.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct PublicKey(pub [u8; 32]);

/// The signed tokens that no longer open one database.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Revocation {
    /// Those that were issued by this time, in Unix seconds.
    pub issued_by: Option<u64>,
    /// Those of these keys.
    pub keys: BTreeSet<PublicKey>,
}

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
    /// Takes over the revocations of a database from the cluster whose backup it is restored from.
    Inherit {
        /// The database, which need not exist.
        database: String,
        /// The tokens that the other cluster refused for it.
        revocation: Revocation,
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
    /// The keys that were dropped, from [`ClusterVersion::SAFE_DEFAULTS`] on. None is in `keys`.
    #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
    dropped: BTreeSet<PublicKey>,
    /// By database name: keys that the cluster from which it came had dropped.
    #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
    barred: BTreeMap<String, BTreeSet<PublicKey>>,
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

    /// The tokens that do not open `database`, and must not open it in another cluster.
    #[must_use]
    pub fn revocation_of(&self, database: &str) -> Revocation {
        let barred = self.barred.get(database).into_iter().flatten();
        Revocation {
            issued_by: self.revoked.get(database).copied().or(self.evicted),
            keys: self.dropped.iter().chain(barred).copied().collect(),
        }
    }

    /// Whether a token of `key` for `database` that was issued at `issued`, in Unix seconds, is
    /// revoked.
    pub(super) fn is_revoked(&self, database: &str, key: &PublicKey, issued: u64) -> bool {
        self.revoked.get(database).is_some_and(|issued_by| issued <= *issued_by)
            || self.barred.get(database).is_some_and(|keys| keys.contains(key))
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
            self.distrust(&inherited.dropped, None);
        }
        for database in databases {
            if let Some(inherited) = inherited {
                self.distrust(&inherited.dropped, Some(database));
            }
            // A token for a dropped database must not open a new one of the same name.
            if let Some(issued_by) = self.evicted {
                self.revoke(database, issued_by);
            }
        }
        self.evict(config);
    }

    /// Adds the keys and revocations of `other`. Its keys replace those of the same name or value,
    /// and a key that either has dropped is left out.
    pub(super) fn merge(&mut self, other: &Self, config: &Configuration) -> Result<(), Rejection> {
        self.dropped.extend(&other.dropped);
        self.keys.retain(|name, key| other.keys().all(|it| it.0 != name && it.1 != *key));
        self.keys.retain(|_, key| !self.dropped.contains(key));
        for (name, key) in Vec::from_iter(other.keys().filter(|it| !self.dropped.contains(&it.1))) {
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
                if self.dropped.contains(key) {
                    return Err(HostRejection::KeyDropped.into());
                }
                if self.keys.len() >= Self::KEYS_MAX {
                    return Err(HostRejection::TooManyKeys { max: Self::KEYS_MAX }.into());
                }
                self.keys.insert(name.clone(), *key);
            }
            SigningChange::DropKey { name } => {
                let unknown =
                    || HostRejection::UnknownKey { name: name.chars().take(80).collect() };
                let key = self.keys.remove(name).ok_or_else(unknown)?;
                if config.cluster_version >= ClusterVersion::SAFE_DEFAULTS {
                    self.dropped.insert(key);
                }
            }
            SigningChange::Revoke { database, issued_by } => {
                check_server_name(database)?;
                self.revoke(database, *issued_by);
                self.evict(config);
            }
            SigningChange::Inherit { database, revocation } => {
                check_server_name(database)?;
                revocation.issued_by.into_iter().for_each(|time| self.revoke(database, time));
                self.distrust(&revocation.keys, Some(database));
                self.evict(config);
            }
        }
        Ok(())
    }

    /// Takes over `keys` that another cluster has dropped. Those that are in use here are only
    /// barred from its `database`, because this cluster's own applications depend on them.
    fn distrust(&mut self, keys: &BTreeSet<PublicKey>, database: Option<&String>) {
        for key in keys {
            if !self.keys.values().any(|own| own == key) {
                self.dropped.insert(*key);
            } else if let Some(database) = database {
                self.barred.entry(database.clone()).or_default().insert(*key);
            }
        }
    }

    /// Revokes the tokens for `database` that were issued by this time, in Unix seconds.
    pub fn revoke(&mut self, database: &str, issued_by: u64) {
        let time = self.revoked.entry(database.to_owned()).or_default();
        *time = (*time).max(issued_by);
    }

    fn add_revocations(&mut self, other: &Self) {
        other.revoked.iter().for_each(|(database, issued_by)| self.revoke(database, *issued_by));
        self.evicted = self.evicted.max(other.evicted);
        for (database, keys) in &other.barred {
            self.barred.entry(database.clone()).or_default().extend(keys);
        }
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
