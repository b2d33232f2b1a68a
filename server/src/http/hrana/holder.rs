//! Identifies the client that a stream belongs to.

use super::super::access::{Need, Who};
use super::super::backend::Backend;
use super::super::proxy::Shown;

/// The client that a stream belongs to.
#[derive(Clone, Debug)]
pub(super) enum Holder {
    /// A principal that this node has authenticated.
    Known(Who),
    /// A proxy client, identified by its token. Only the cluster can validate it.
    Shown(Shown),
}

impl Holder {
    /// Name for messages and logs.
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Known(who) => who.name(),
            Self::Shown(_) => "this token",
        }
    }

    /// Whether the holder currently has the access `need`. Always true in a proxy, where the
    /// cluster authorizes each request.
    pub(super) fn may(&self, need: Need, backend: &Backend) -> bool {
        match (backend, self) {
            (Backend::Node(app), Self::Known(who)) => {
                who.may(need, app.handle.configuration().as_deref())
            }
            _ => true,
        }
    }

    /// Whether `other` is the same identity.
    pub(super) fn is(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Known(who), Self::Known(other)) => who.is(other),
            (Self::Shown(shown), Self::Shown(other)) => shown == other,
            _ => false,
        }
    }
}

impl From<Who> for Holder {
    fn from(who: Who) -> Self {
        Self::Known(who)
    }
}
