//! Bodies of `/users`.

use std::fmt;
use std::time::Duration;

use quorate_core::configuration::UserRole;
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
        /// Optional password. Without one, the user needs a token.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        password: Option<Password>,
    },
    /// Drop a user and all of the user's tokens.
    Drop {
        user: String,
    },
    SetRole {
        user: String,
        role: UserRole,
    },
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
    },
    /// Revoke a token on all servers.
    DropToken {
        user: String,
        name: String,
    },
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
    pub(crate) role: UserRole,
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
