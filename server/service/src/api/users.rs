//! Bodies of `/admin/users` and `/admin/keys`.

use std::fmt;
use std::time::Duration;

use quorate_node::configuration::{Grants, UserRole};
use serde::{Deserialize, Serialize};
use zeroize::Zeroize as _;

use super::admin::Change;

/// Maximum token lifetime: 100 years.
pub const EXPIRES_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The body of `PUT /admin/users/{user}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserRequest {
    pub grants: Grants,
    /// Without one, the user needs a token.
    pub password: Option<Password>,
}

/// The body of `PUT /admin/users/{user}/grants/{pattern}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrantRequest {
    pub role: UserRole,
}

/// The body of `PUT /admin/users/{user}/password`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PasswordRequest {
    pub password: Password,
}

/// The body of `POST /admin/users/{user}/tokens`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TokenRequest {
    /// The name of the new token. One is generated if it is omitted.
    pub name: Option<String>,
    /// If omitted, the token never expires.
    pub expires_seconds: Option<u64>,
    /// The most that the token may do.
    pub limit: Option<Grants>,
}

/// The response to a [`TokenRequest`].
#[derive(Clone, Serialize, Deserialize)]
pub struct NewToken {
    #[serde(flatten)]
    pub change: Change,
    /// The secret. It cannot be retrieved again.
    pub token: String,
    pub name: String,
}

/// A user in the response of `GET /admin/users`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UserView {
    pub user: String,
    /// The role on the whole cluster, if any.
    pub role: Option<UserRole>,
    /// All roles by pattern, including that one as `*`.
    pub grants: Grants,
    /// Whether the user has a password.
    pub password: bool,
    pub tokens: Vec<TokenView>,
}

/// A token's metadata, without the secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TokenView {
    pub name: String,
    /// Creation time in Unix seconds.
    pub created: u64,
    /// Expiry time in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
    pub expired: bool,
    /// The grants to which the token is limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<Grants>,
}

/// The body of `PUT /admin/keys/{key}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyRequest {
    /// An Ed25519 public key, in PEM format or URL-safe base64.
    pub key: String,
}

/// A key in the response of `GET /admin/keys`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyView {
    pub name: String,
    /// The public key in URL-safe base64.
    pub key: String,
}

/// A plaintext password. It is redacted in `Debug` output and zeroized on drop.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Password(String);

impl From<String> for Password {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl Password {
    pub fn expose(&self) -> &str {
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
