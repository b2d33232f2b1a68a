//! The proxy's `/layout` and `/events` routes.
//!
//! They use the same JSON keys as a node's, but omit the fields that native clients do not receive.

use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use futures_util::stream;
use quorate_client::{Client, ClusterView};
use quorate_node::NodeId;
use quorate_node::client::Layout;
use quorate_node::configuration::{CopyStatus, ServerStatus};
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, watch};

use super::Proxy;
use crate::api::view::{LayoutCopy, LayoutShard};
use crate::gateway::remote::ProxyCaller;
use crate::http::routes::events::{layout_event, sse_response};
use crate::http::{EVENTS_MAX, HANDLER_TIMEOUT};
use crate::shutdown::{Phase, Shutdown};
use crate::web::unavailable;

/// The layout as the proxy serves it.
#[derive(Debug, Serialize)]
struct ProxyLayoutView {
    cluster: Option<String>,
    version: u64,
    servers: Vec<ProxyServerView>,
    databases: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    dropped: Vec<String>,
    shards: Vec<LayoutShard>,
}

#[derive(Debug, Serialize)]
struct ProxyServerView {
    id: String,
    name: String,
    status: ServerStatus,
    client: Option<std::net::SocketAddr>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    data_centers: Vec<String>,
}

impl ProxyLayoutView {
    fn of(layout: &Layout) -> Self {
        let server = |server: &quorate_node::client::LayoutServer| ProxyServerView {
            id: server.node.to_string(),
            name: server.name.clone(),
            status: if server.is_online { ServerStatus::Online } else { ServerStatus::Away },
            client: server.address,
            data_centers: server.data_centers.clone(),
        };
        let copy = |(node, status): &(NodeId, CopyStatus)| LayoutCopy {
            server: layout.name_of(*node),
            status: status.to_string(),
        };
        let shard = |shard: &quorate_node::client::LayoutShard| LayoutShard {
            database: shard.database.clone(),
            shard: shard.name.clone(),
            owner: shard.owner.map(|owner| layout.name_of(owner)),
            term: shard.term.0,
            copies: shard.copies.iter().map(copy).collect(),
        };
        let mut databases: Vec<String> =
            layout.shards.iter().map(|shard| shard.database.clone()).collect();
        databases.dedup();
        Self {
            cluster: layout.cluster.map(|cluster| cluster.to_string()),
            version: layout.version.0,
            servers: layout.servers.iter().map(server).collect(),
            databases,
            dropped: Vec::new(),
            shards: layout.shards.iter().map(shard).collect(),
        }
    }

    /// The changes since `sent`, unless a server that other shards may name has gone or was renamed.
    fn of_changes(layout: &Layout, sent: &Layout) -> Option<Self> {
        let has_same_names = sent.servers.iter().all(|it| layout.name_of(it.node) == it.name);
        let changes = (has_same_names && layout.cluster == sent.cluster)
            .then(|| layout.changes_since(sent))?;
        let view = Self::of(&changes.layout);
        let dropped =
            changes.databases.into_iter().filter(|it| view.databases.binary_search(it).is_err());
        Some(Self { dropped: dropped.collect(), ..view })
    }
}

pub(super) async fn show(Extension(caller): Extension<ProxyCaller>) -> Response {
    match caller.authenticate(HANDLER_TIMEOUT).await {
        Ok(layout) => Json(ProxyLayoutView::of(&layout)).into_response(),
        Err(rejection) => rejection.into_response(),
    }
}

struct EventSubscriber {
    /// Keeps the cluster client alive.
    _client: Client,
    view: watch::Receiver<ClusterView>,
    shutdown: Shutdown,
    /// The layout last sent.
    last_sent: Option<Arc<Layout>>,
    /// Releases the subscriber slot on drop.
    _permit: OwnedSemaphorePermit,
}

/// Streams the current layout and then every change, for as long as the cluster accepts the token.
/// A slow subscriber skips to the latest version.
pub(super) async fn events(
    State(proxy): State<Proxy>,
    Extension(caller): Extension<ProxyCaller>,
) -> Response {
    let Ok(permit) = Arc::clone(&proxy.subscriber_slots).try_acquire_owned() else {
        let message = format!("too many event subscribers (limit {EVENTS_MAX})");
        return unavailable(message);
    };
    let client = match caller.authenticated_client(HANDLER_TIMEOUT).await {
        Ok(client) => client,
        Err(rejection) => return rejection.into_response(),
    };
    let (view, shutdown) = (client.watch(), proxy.shutdown.clone());
    let subscriber =
        EventSubscriber { _client: client, view, shutdown, last_sent: None, _permit: permit };
    let events = stream::unfold(subscriber, |mut subscriber| async move {
        let sent = subscriber.last_sent.clone();
        let layout = subscriber.next().await?;
        let (name, view) = match sent.and_then(|sent| ProxyLayoutView::of_changes(&layout, &sent)) {
            Some(changes) => ("changes", changes),
            None => ("layout", ProxyLayoutView::of(&layout)),
        };
        // Serializing a view cannot fail.
        let json = serde_json::to_string(&view).unwrap_or_default();
        Some((layout_event(name, layout.version.0, &json), subscriber))
    });
    sse_response(events)
}

impl EventSubscriber {
    async fn next(&mut self) -> Option<Arc<Layout>> {
        let last_sent = self.last_sent.clone();
        let changed = |view: &ClusterView| {
            view.rejection_reason.is_some()
                || last_sent.as_ref().is_none_or(|last_sent| *last_sent != view.layout)
        };
        let layout = tokio::select! {
            view = self.view.wait_for(changed) => {
                let view = view.ok()?;
                view.rejection_reason.is_none().then(|| Arc::clone(&view.layout))?
            }
            () = self.shutdown.reached(Phase::Draining) => return None,
        };
        self.last_sent = Some(Arc::clone(&layout));
        Some(layout)
    }
}
