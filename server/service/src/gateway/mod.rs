//! What every front end shares: the way to a shard, the table of errors, and the rendering of rows.

pub(crate) mod errors;
mod local;
pub mod remote;
pub(crate) mod request_stats;
pub(crate) mod results;

use std::sync::Arc;
use std::time::Duration;

use quorate_node::NodeId;
use quorate_node::configuration::UserRole;
use quorate_node::engine::Work;
use quorate_node::sql::{Op, Request, RequestError, Response};

pub(crate) use self::local::{CONFIGURATION_FROZEN, ClientMetrics, LocalNode, LoopbackPorts};
use self::remote::ProxyCaller;
use crate::auth::{Need, Principal};

/// The destination of one client's SQL requests.
#[derive(Clone)]
pub(crate) enum Backend {
    /// The node in this process.
    Node(Arc<LocalNode>, Principal),
    /// A remote cluster, which authorizes the caller itself.
    Cluster(ProxyCaller),
}

impl Backend {
    /// The default timeout of a request.
    pub(crate) fn request_timeout(&self) -> Duration {
        match self {
            Self::Node(app, _) => app.timeouts.request(),
            Self::Cluster(caller) => caller.request_timeout(),
        }
    }

    /// Runs an SQL request. Returns within its timeout unless the request is making progress.
    pub(crate) fn sql(&self, request: Request) -> impl Future<Output = Response> {
        self.sql_while(request, || true)
    }

    /// Like [`Self::sql`]. A node cancels a slow request once it is no longer `wanted`, and still reports its
    /// outcome. A proxy could not, so it lets the request run.
    pub(crate) async fn sql_while(
        &self,
        request: Request,
        wanted: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Response {
        let may_commit = request.op.may_commit();
        let response = match self {
            // Boxed, like other large futures on this path, because each request copies its future.
            Self::Cluster(caller) => return Box::pin(caller.sql(request)).await,
            // A stream ends only its own transaction, and may do so after its token has expired.
            Self::Node(app, principal)
                if matches!(request.op, Op::Rollback(_) | Op::Abandon(_))
                    && app.auth.check(principal, Need::Identity).is_err() =>
            {
                let request = Work::request(request, principal.caller().cloned());
                Box::pin(app.handle.sql_with_progress(request, || true)).await
            }
            Self::Node(app, principal) => app.sql(principal, request, wanted).await,
        };
        response.unwrap_or_else(|_| match may_commit {
            true => RequestError::OutcomeUnknown.into(),
            false => RequestError::Unavailable("this node has stopped".into()).into(),
        })
    }

    /// Whether the client is known to have lost its access to `database`.
    pub(crate) fn is_revoked(&self, database: &str) -> bool {
        match self {
            Self::Node(app, principal) => {
                app.auth.check(principal, Need::Database(database, UserRole::Reader)).is_err()
            }
            Self::Cluster(caller) => caller.is_rejected(),
        }
    }

    /// The key of the client's Hrana batons for `database`. All nodes of a cluster derive the same
    /// one, and so do all proxies. A proxy's client can derive it too, but gains nothing by that:
    /// the cluster authorizes each request.
    pub(crate) fn baton_key(&self, database: &str) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key("quorate 2026-12-26 Hrana baton");
        let client = match self {
            Self::Node(app, principal) => {
                let secret = app.handle.configuration().map(|config| config.secret);
                hasher.update(&secret.unwrap_or_default().0.to_le_bytes());
                principal.name()
            }
            Self::Cluster(caller) => {
                hasher.update(&caller.token_key().bytes());
                ""
            }
        };
        // The client's name contains no NUL.
        hasher.update([client, database].join("\0").as_bytes()).finalize().into()
    }

    /// Formats an error, resolving node IDs to server names.
    pub(crate) fn describe_error(&self, error: &RequestError) -> String {
        match self {
            Self::Node(app, _) => describe_node_error(app, error),
            Self::Cluster(caller) => describe_error(error, |node| caller.name_of(node)),
        }
    }
}

/// Like [`Backend::describe_error`], for the node in this process.
pub(crate) fn describe_node_error(app: &LocalNode, error: &RequestError) -> String {
    describe_error(error, |node| match app.handle.configuration() {
        Some(config) => config.name_of(node),
        None => node.short(),
    })
}

fn describe_error(error: &RequestError, name_of: impl Fn(NodeId) -> String) -> String {
    let RequestError::NoQuorum { missing, needed, voters } = error else {
        return error.to_string();
    };
    if missing.is_empty() {
        return too_few_copies(*needed, *voters);
    }
    let names: Vec<String> = missing.iter().copied().map(name_of).collect();
    format!(
        "no quorum: this shard requires {needed} of its {voters} voting servers; unreachable: {}. \
         No changes were made. If these servers are lost permanently, `quorate status` shows how \
         to recover",
        names.join(", ")
    )
}

/// Describes a write quorum that exceeds the number of voters, all of which are reachable.
pub fn too_few_copies(needed: usize, voters: usize) -> String {
    format!(
        "no quorum: this shard requires {needed} voting copies, and has only {voters}. No changes \
         were made. Add a master, or lower writeQuorum"
    )
}
