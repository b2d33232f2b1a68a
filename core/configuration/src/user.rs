//! HTTP users, their roles and their credential hashes.
//!
//! The configuration stores only hashes, and their `Debug` output is redacted. Hashing and
//! verification are the adapter's job.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::Grants;
use quorate_raft::ids::ConfigVersion;

/// Permissions on a database or on the whole cluster. Each role includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UserRole {
    /// May see the status, the placement and the metrics, but neither rows nor SQL.
    Monitor,
    /// May also read databases.
    Reader,
    /// May also write to databases.
    Writer,
    /// May also manage databases, and with a grant on the cluster also its servers and users.
    Admin,
}

impl fmt::Display for UserRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Monitor => "monitor",
            Self::Reader => "reader",
            Self::Writer => "writer",
            Self::Admin => "admin",
        })
    }
}

/// An Argon2id password hash as a PHC string. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash(pub String);

impl PasswordHash {
    /// The maximum length in bytes.
    pub const BYTES_MAX: usize = 256;
    /// Only Argon2id is accepted: faster hashes do not protect weak passwords.
    const PREFIX: &'static str = "$argon2id$";

    pub(super) fn is_well_formed(&self) -> bool {
        let text = &self.0;
        text.starts_with(Self::PREFIX)
            && text.len() <= Self::BYTES_MAX
            && text.bytes().all(|byte| byte.is_ascii_graphic())
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// The BLAKE3 hash of a token. A token is 256 random bits and cannot be guessed, so it needs no
/// slow hash. Its `Debug` output is redacted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenHash(pub [u8; 32]);

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// The stored form of a user's token. The adapter checks expiry, because the core has no wall
/// clock.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccessToken {
    /// The hash of the token.
    pub hash: TokenHash,
    /// The creation time in Unix seconds, by the clock of the node that created it.
    pub created: u64,
    /// The expiry time in Unix seconds, if any.
    pub expires: Option<u64>,
    /// If set, the token has only the roles that both these grants and its user's give.
    pub limit: Option<Grants>,
}

/// A user of the HTTP API and of the native port.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct User {
    /// The user's roles, on the cluster or on single databases.
    pub grants: Grants,
    /// `None` if the user authenticates only with tokens.
    pub password: Option<PasswordHash>,
    /// The tokens by name; at most [`User::TOKENS_MAX`].
    pub tokens: BTreeMap<String, AccessToken>,
    /// The configuration version that added the user, which distinguishes it from an earlier one of
    /// its name. Zero before [`SAFE_DEFAULTS`](quorate_raft::version::ClusterVersion::SAFE_DEFAULTS).
    #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
    pub added: ConfigVersion,
}

impl User {
    /// The maximum number of tokens per user.
    pub const TOKENS_MAX: usize = 32;

    /// Whether the user or one of its tokens has a grant for exactly this database.
    pub(super) fn names(&self, database: &str) -> bool {
        let limits = self.tokens.values().filter_map(|token| token.limit.as_ref());
        limits.chain([&self.grants]).any(|grants| grants.contains(database))
    }
}

/// A change to one user.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum UserChange {
    /// Adds a user without tokens. The first user must be an admin.
    Add {
        /// The user's roles, on the cluster or on single databases.
        grants: Grants,
        /// The password hash, if any.
        password: Option<PasswordHash>,
    },
    /// Drops the user and all its tokens.
    Drop,
    /// Sets the role for a pattern of the user's [`Grants`].
    Grant {
        /// A database's name, or the start of names followed by `*`.
        pattern: String,
        /// The role on the databases that match. It replaces an earlier one for the same pattern.
        role: UserRole,
    },
    /// Removes a pattern from them.
    Revoke {
        /// A database's name, or the start of names followed by `*`.
        pattern: String,
    },
    /// Sets or clears the password.
    Password(Option<PasswordHash>),
    /// Adds a token under a name that the user does not have yet.
    AddToken {
        /// The token's name, which is unique among the user's tokens.
        name: String,
        /// The token's hash and lifetime.
        token: AccessToken,
    },
    /// Revokes a token at once, also for open connections.
    DropToken {
        /// The token's name, which is unique among the user's tokens.
        name: String,
    },
}
