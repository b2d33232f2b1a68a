//! Who may use the cluster over HTTP: users, their roles, and the hashes of what they prove it with.
//!
//! The document holds hashes only, and they never print. What they are hashes of is the adapter's
//! business; here they are compared for nothing.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// What a user may do; each role may do what the ones before it may.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UserRole {
    /// Sees the cluster and reads databases.
    Reader,
    /// Writes to databases.
    Writer,
    /// Everything else.
    Admin,
}

impl fmt::Display for UserRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Reader => "reader",
            Self::Writer => "writer",
            Self::Admin => "admin",
        })
    }
}

/// A password, hashed by Argon2id, as a PHC string. It does not print.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash(pub String);

impl PasswordHash {
    /// The longest hash, in bytes.
    pub const BYTES_MAX: usize = 256;
    /// How it begins: any other function is too quick for what people think of as passwords.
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

/// The BLAKE3 hash of a token. A token is 256 random bits: nobody finds it by trying, so that a
/// slow hash would protect nothing. It does not print.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenHash(pub [u8; 32]);

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// A token of a user, as far as it is written down. Whether it has expired is for those to say who
/// have a wall clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccessToken {
    /// What is kept of it.
    pub hash: TokenHash,
    /// When it was made, in seconds since 1970, by the clock of the node that made it.
    pub made: u64,
    /// From when on it is worth nothing, in seconds since 1970.
    pub expires: Option<u64>,
}

/// A user.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct User {
    /// What it may do.
    pub role: UserRole,
    /// Without one it has tokens only.
    pub password: Option<PasswordHash>,
    /// By name; at most [`User::TOKENS_MAX`].
    pub tokens: BTreeMap<String, AccessToken>,
}

impl User {
    /// How many tokens a user may have.
    pub const TOKENS_MAX: usize = 32;
}

/// A change of one user.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum UserChange {
    /// A new one, without tokens. The first must be an admin.
    Add {
        /// What it may do.
        role: UserRole,
        /// Its password.
        password: Option<PasswordHash>,
    },
    /// It goes, with all its tokens.
    Drop,
    /// It may do more, or less.
    Role(UserRole),
    /// It gets another password, or none.
    Password(Option<PasswordHash>),
    /// It gets another token.
    AddToken {
        /// What the token is called.
        name: String,
        /// What is kept of it.
        token: AccessToken,
    },
    /// A token is worth nothing any more.
    DropToken {
        /// What it is called.
        name: String,
    },
}
