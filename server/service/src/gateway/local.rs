//! The node of this process, as its front ends use it.

use std::net::SocketAddr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::Either;
use quorate_node::engine::Work;
use quorate_node::sql::{self, Request};
use quorate_runtime::{Handle, Stopped};

use super::request_stats::RequestStats;
use crate::auth::{Authenticator, Principal};
use crate::timeouts::ClientTimeouts;

/// Replaces a claim that a database does not exist, on a node with a damaged configuration log.
pub(crate) const CONFIGURATION_FROZEN: &str =
    "this node's log is damaged, so it may not know every database; use another node";

/// A running node, with the rules for its clients. It is the same for every protocol.
pub(crate) struct LocalNode {
    pub(crate) handle: Handle,
    pub(crate) auth: Authenticator,
    /// The database for Hrana requests that name none. If this is `None`, the only database is used.
    pub(crate) default_database: Option<String>,
    pub(crate) timeouts: ClientTimeouts,
    pub(crate) client_metrics: ClientMetrics,
    pub(crate) request_stats: RequestStats,
    /// Set before any port is served.
    pub(crate) loopback: OnceLock<LoopbackPorts>,
}

/// The ports of this node that listen on loopback. The cluster does not publish them if it spans hosts.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoopbackPorts {
    /// The name of this node's server.
    pub(crate) server: String,
    pub(crate) http: Option<SocketAddr>,
    pub(crate) client: Option<SocketAddr>,
}

/// Counters for the ports whose connections last.
#[derive(Default)]
pub(crate) struct ClientMetrics {
    /// The number of connections that are open now.
    pub(crate) clients: AtomicU64,
    pub(crate) requests: AtomicU64,
    /// The number of connections that are open now on the port for PostgreSQL's drivers.
    pub(crate) postgres_clients: AtomicU64,
}

impl ClientMetrics {
    /// Counts an open connection until the returned guard is dropped.
    pub(crate) fn track_connection(count: &AtomicU64) -> impl Drop + '_ {
        struct ConnectionGuard<'a>(&'a AtomicU64);
        impl Drop for ConnectionGuard<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Ordering::Relaxed);
            }
        }
        count.fetch_add(1, Ordering::Relaxed);
        ConnectionGuard(count)
    }
}

impl LocalNode {
    /// Authorizes and starts a client's SQL request, and counts it in the metrics and the slow-query
    /// log. `on_progress` is a listener as for [`Handle::sql_with_progress`].
    pub(crate) fn sql<F: Fn() -> bool + Send + Sync + 'static>(
        &self,
        principal: &Principal,
        request: Request,
        on_progress: F,
    ) -> impl Future<Output = Result<sql::Response, Stopped>> + use<'_, F> {
        self.sql_from((principal, None), request, on_progress)
    }

    /// Like [`Self::sql`], with the connection of a failover client.
    pub(crate) fn sql_from<F: Fn() -> bool + Send + Sync + 'static>(
        &self,
        (principal, connection): (&Principal, Option<sql::ClientConnection>),
        request: Request,
        on_progress: F,
    ) -> impl Future<Output = Result<sql::Response, Stopped>> + use<'_, F> {
        if let Err(error) = self.auth.authorize_sql(principal, &request) {
            return Either::Left(std::future::ready(Ok(error.into())));
        }
        let mut request = Work::request(request, principal.caller().cloned());
        request.transaction.client = Some(principal.address);
        request.transaction.connection = connection;
        Either::Right(self.request_stats.run(&self.handle, request, on_progress))
    }

    /// Whether the configuration log is damaged, so that this node may lack some databases.
    pub(crate) async fn is_configuration_frozen(&self) -> bool {
        let Ok(status) = self.handle.status().await else { return false };
        let mut own = status.conditions.iter().filter(|c| c.subject.server() == Some(&status.name));
        own.any(|condition| condition.cause == quorate_node::Cause::LogDamaged)
    }
}
