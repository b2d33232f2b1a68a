//! Bodies of `/admin/users` and `/admin/keys`.

use std::fmt;
use std::time::Duration;

use quorate_core::configuration::{Grants, UserRole};
use serde::{Deserialize, Serialize};
use zeroize::Zeroize as _;

use super::admin::Change;

/// Maximum token lifetime: 100 years.
pub(crate) const EXPIRES_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The body of `PUT /admin/users/{user}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct UserRequest {
    pub(crate) grants: Grants,
    /// Without one, the user needs a token.
    pub(crate) password: Option<Password>,
}

/// The body of `PUT /admin/users/{user}/grants/{pattern}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct GrantRequest {
    pub(crate) role: UserRole,
}

/// The body of `PUT /admin/users/{user}/password`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PasswordRequest {
    pub(crate) password: Password,
}

/// The body of `POST /admin/users/{user}/tokens`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct TokenRequest {
    /// The name of the new token. One is generated if it is omitted.
    pub(crate) name: Option<String>,
    /// If omitted, the token never expires.
    pub(crate) expires_seconds: Option<u64>,
    /// The most that the token may do.
    pub(crate) limit: Option<Grants>,
}

/// The response to a [`TokenRequest`].
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct NewToken {
    #[serde(flatten)]
    pub(crate) change: Change,
    /// The secret. It cannot be retrieved again.
    pub(crate) token: String,
    pub(crate) name: String,
}

/// A user in the response of `GET /admin/users`.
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
    pub(crate) created: u64,
    /// Expiry time in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) expires: Option<u64>,
    pub(crate) expired: bool,
    /// The grants to which the token is limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) limit: Option<Grants>,
}

/// The body of `PUT /admin/keys/{key}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KeyRequest {
    /// An Ed25519 public key, in PEM format or URL-safe base64.
    pub(crate) key: String,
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
