//! Bodies of `/users` and `/admin/keys`.

use std::fmt;
use std::time::Duration;

use quorate_core::configuration::{Grants, UserRole};
use serde::{Deserialize, Serialize};
use zeroize::Zeroize as _;

use super::admin::ChangeResponse;

/// Maximum token lifetime: 100 years.
pub(crate) const EXPIRES_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The body of `POST /users`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "todo", rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum UserRequest {
    Add {
        user: String,
        role: UserRole,
        /// The patterns of the databases that the role is for. Without any, it is for the cluster.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        databases: Vec<String>,
        /// Optional password. Without one, the user needs a token.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        password: Option<Password>,
    },
    /// Drop a user and all of the user's tokens.
    Drop { user: String },
    /// Set a user's role on the whole cluster.
    SetRole { user: String, role: UserRole },
    /// Set a user's role on the databases that match a pattern.
    Grant { user: String, role: UserRole, database: String },
    /// Remove a pattern from a user's grants.
    Revoke { user: String, database: String },
    /// Set or remove a user's password.
    SetPassword {
        user: String,
        /// The new password; omit it to remove the password.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        password: Option<Password>,
    },
    AddToken {
        user: String,
        /// Token name. Generated if omitted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        name: Option<String>,
        /// Lifetime in seconds. If omitted, the token never expires.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expires_seconds: Option<u64>,
        /// The highest role that the token has.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        role: Option<UserRole>,
        /// The patterns of the only databases that the token opens.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        databases: Vec<String>,
    },
    /// Revoke a token on all servers.
    DropToken { user: String, name: String },
}

/// The response of `POST /users`.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct UserResponse {
    #[serde(flatten)]
    pub(crate) change: ChangeResponse,
    /// The new token. It cannot be retrieved again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) token: Option<String>,
    /// The new token's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
}

/// A user in the response of `GET /users`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct UserView {
    pub(crate) user: String,
    /// The role on the whole cluster, if any.
    pub(crate) role: Option<UserRole>,
    /// All roles by pattern, including that one as `*`.
    pub(crate) grants: Grants,
    /// Whether the user has a password.
    pub(crate) password: bool,
    pub(crate) tokens: Vec<TokenView>,
}

/// A token's metadata, without the secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TokenView {
    pub(crate) name: String,
    /// Creation time in Unix seconds.
    pub(crate) made: u64,
    /// Expiry time in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) expires: Option<u64>,
    pub(crate) expired: bool,
    /// The grants to which the token is limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) limit: Option<Grants>,
}

/// The body of `POST /admin/keys`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "todo", rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum KeyRequest {
    Add {
        name: String,
        /// An Ed25519 public key, in PEM format or URL-safe base64.
        key: String,
    },
    Drop {
        name: String,
    },
    /// Revoke the signed tokens that have been issued for a database so far.
    Revoke {
        database: String,
    },
}

/// A key in the response of `GET /admin/keys`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct KeyView {
    pub(crate) name: String,
    /// The public key in URL-safe base64.
    pub(crate) key: String,
}

/// A plaintext password. It is redacted in `Debug` output and zeroized on drop.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Password(String);

impl From<String> for Password {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl Password {
    pub(crate) fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

impl Drop for Password {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}
