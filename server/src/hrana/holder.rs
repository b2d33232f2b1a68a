//! Identifies the client that a stream belongs to.

use crate::auth::{Principal, RequiredRole};
use crate::http::backend::Backend;
use crate::proxy::TokenKey;

/// The client that a stream belongs to.
#[derive(Clone, Debug)]
pub(super) enum StreamHolder {
    /// A principal that this node has authenticated.
    Authenticated(Principal),
    /// A proxy client, identified by its token. Only the cluster can validate it.
    Proxied(TokenKey),
}

impl StreamHolder {
    /// Name for messages and logs.
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Authenticated(principal) => principal.name(),
            Self::Proxied(_) => "this token",
        }
    }

    /// Whether the holder currently has the access `need`. Always true in a proxy, where the
    /// cluster authorizes each request.
    pub(super) fn is_allowed(&self, need: RequiredRole, backend: &Backend) -> bool {
        match (backend, self) {
            (Backend::Node(app), Self::Authenticated(principal)) => {
                principal.is_allowed(need, app.handle.configuration().as_deref())
            }
            _ => true,
        }
    }

    /// Whether `other` is the same identity.
    pub(super) fn is_same_identity(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Authenticated(principal), Self::Authenticated(other)) => {
                principal.is_same_identity(other)
            }
            (Self::Proxied(token), Self::Proxied(other)) => token == other,
            _ => false,
        }
    }
}

impl From<Principal> for StreamHolder {
    fn from(principal: Principal) -> Self {
        Self::Authenticated(principal)
    }
}
