//! The reasons for which Quorate rejects a change to its own part of the configuration.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{HostValue, Rejection};

/// Why a [`HostCommand`](super::HostCommand) was rejected. It travels as a [`Rejection::Host`].
///
/// The fields are the values that the message shows. A name that is invalid or unknown is
/// truncated.
#[allow(missing_docs)]
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum HostRejection {
    /// The user or token name is invalid.
    #[error(
        "'{name}' is not a valid user or token name: use 1 to 64 letters, digits, '-', '_', '.' \
         and '@', starting with a letter or a digit"
    )]
    BadUserName { name: String },
    /// The user already exists.
    #[error("the user '{name}' already exists")]
    UserExists { name: String },
    /// No user has this name.
    #[error("there is no user '{name}'")]
    UnknownUser { name: String },
    /// The first user must be an admin, or users could not be managed over the network.
    #[error("cannot add '{name}': the first user must be an admin of the whole cluster")]
    FirstUser { name: String },
    /// A pattern of databases is malformed.
    #[error(
        "invalid pattern '{pattern}': expected a database's name, or the start of names followed \
         by '*'"
    )]
    BadPattern { pattern: String },
    /// A user or token has too many patterns.
    #[error("more than {max} databases are named; use a pattern such as 'tenant_*'")]
    TooManyGrants { max: usize },
    /// The user has no role for exactly this pattern.
    #[error("the user '{user}' has no grant for '{pattern}'")]
    UnknownGrant { user: String, pattern: String },
    /// A key was added to a cluster that has no users.
    #[error("signed tokens need a cluster with users")]
    KeyWithoutUsers,
    /// A key has that name or that value.
    #[error("the key '{name}' already exists")]
    KeyExists { name: String },
    /// No signing key has this name.
    #[error("there is no key '{name}'")]
    UnknownKey { name: String },
    /// The key limit is reached.
    #[error("the cluster has reached its limit of {max} keys; drop one first")]
    TooManyKeys { max: usize },
    /// The change would leave users without an admin.
    #[error("'{name}' is the last admin")]
    LastAdmin { name: String },
    /// The user limit is reached.
    #[error("the cluster has reached its limit of {max} users; drop one first")]
    TooManyUsers { max: usize },
    /// The password hash is not a valid Argon2id PHC string.
    #[error(
        "the password hash of '{name}' is not a valid Argon2id hash; set the password through a \
         node, which hashes it"
    )]
    BadPasswordHash { name: String },
    /// The user has a token of that name.
    #[error("the user '{user}' already has a token '{token}'")]
    TokenExists { user: String, token: String },
    /// The user has no such token.
    #[error("the user '{user}' has no token '{token}'")]
    UnknownToken { user: String, token: String },
    /// The user's token limit is reached.
    #[error("the user '{user}' has reached the limit of {max} tokens; drop one first")]
    TooManyTokens { user: String, max: usize },
    /// A cluster with databases cannot be rebuilt from a backup.
    #[error("the cluster has databases, and no restore of it is in progress")]
    RestorationNeedsEmptyCluster,
    /// The cluster is being rebuilt from another backup or time.
    #[error(
        "the cluster is being restored from another cluster or to another time; repeat the \
         interrupted command, or drop all databases to start over"
    )]
    OtherRestoration,
    /// The recipients of the backup exceed their limits.
    #[error("a backup can be encrypted to at most {max} public keys")]
    TooManyRecipients { max: usize },
    /// A text is not the origin of a web page.
    #[error(
        "'{origin}' is not an origin: expected SCHEME://HOST[:PORT] in lowercase, without a path, or *"
    )]
    BadOrigin { origin: String },
    /// The list of allowed origins is too long.
    #[error("at most {max} origins can be allowed")]
    TooManyOrigins { max: usize },
    /// A key was to be added again.
    #[error("this key has been dropped, and adding it again would make its revoked tokens valid")]
    KeyDropped,
    /// The last user was to be dropped from a cluster with keys.
    #[error("the last user cannot be dropped while there are keys of signed tokens")]
    KeysRemain,
}

impl HostRejection {
    /// The reason that `rejection` carries, if it is one of these.
    #[must_use]
    pub fn of(rejection: &Rejection) -> Option<&Self> {
        let Rejection::Host { host_rejection } = rejection else { return None };
        host_rejection.get()
    }
}

impl From<HostRejection> for Rejection {
    fn from(rejection: HostRejection) -> Self {
        Self::Host { host_rejection: HostValue::new(&rejection) }
    }
}
