//! Identifies the client that a stream belongs to.

use crate::auth::{Principal, RequiredRole};
use crate::gateway::Backend;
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

    /// The key of this holder's batons for `database`. All nodes of a cluster derive the same one,
    /// and so do all proxies. A proxy's client can derive it too, but gains nothing by that: the
    /// cluster authorizes each request.
    pub(super) fn baton_key(&self, backend: &Backend, database: &str) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key("quorate 2026-12-26 Hrana baton");
        if let Backend::Node(app) = backend
            && let Some(config) = app.handle.configuration()
        {
            hasher.update(&config.secret.0.to_le_bytes());
        }
        let (kind, name) = match self {
            Self::Authenticated(principal) => principal.identity(),
            Self::Proxied(token) => {
                hasher.update(&token.bytes());
                ("token", "")
            }
        };
        // None of the names contains a NUL.
        hasher.update([kind, name, database].join("\0").as_bytes()).finalize().into()
    }
}

impl From<Principal> for StreamHolder {
    fn from(principal: Principal) -> Self {
        Self::Authenticated(principal)
    }
}
