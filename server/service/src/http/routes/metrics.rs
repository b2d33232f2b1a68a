//! `GET /metrics`: node status in the Prometheus text format. For traffic between servers, each
//! node reports its own side.

mod backup;
mod conditions;
mod peers;
mod storage;
mod transactions;

use std::fmt;
use std::fmt::Debug;
use std::sync::atomic::Ordering;

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, NoLabelSet, prometheus_text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};
use quorate_sqlite::tenant;
use quorate_system::metrics::{
    COMMIT_SECONDS, DIRECT_CALLS, DIRECT_READS, DIRECT_STEPS, FEED_LAG_SECONDS, FSYNC_SECONDS,
    OWNER_ELECTIONS,
};

use crate::api::view::StatusView;
use crate::gateway::ClientMetrics;
use crate::http::App;
use crate::web::unavailable;

pub(crate) async fn serve(State(app): State<App>) -> Result<Response, Response> {
    let view = app.view().await?;
    let usage = app.handle.usage().await.map_err(unavailable)?;
    let stats = app.handle.stats().await.map_err(unavailable)?;
    let configuration = app.handle.configuration();
    let mut metrics = Metrics::new();
    node_metrics(&mut metrics, &view, &app.client_metrics);
    conditions::condition_metrics(&mut metrics, &view.conditions);
    peers::peer_metrics(&mut metrics, configuration.as_deref(), &stats);
    storage::storage_metrics(&mut metrics, &usage);
    transactions::transaction_metrics(&mut metrics, &usage);
    backup::backup_metrics(&mut metrics, view.backup.as_ref());
    metrics.family(
        "copies",
        "Number of shard copies on this node.",
        vec![(vec![], usage.copies.len())],
    );
    let help = "Clients that are reading a change feed at this node.";
    metrics.family("feed_consumers", help, vec![(vec![], app.feeds.consumers())]);
    let help = "Events of change feeds that this node has read and encoded for its clients.";
    metrics.family("feed_events_total", help, vec![(vec![], app.feeds.encoded())]);
    let expiry = app.tls.as_ref().and_then(|tls| tls.describe()).map(|it| (vec![], it.expires));
    let help = "When the TLS certificate expires, in Unix time.";
    metrics.family("tls_certificate_expiry_timestamp_seconds", help, Vec::from_iter(expiry));
    app.request_stats.register(&mut metrics.0);
    register_io_metrics(&mut metrics.0);
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], metrics.encode()).into_response())
}

fn register_io_metrics(registry: &mut Registry) {
    let help = "Time from executing a batch until a quorum has it";
    registry.register_with_unit("commit_duration", help, Unit::Seconds, COMMIT_SECONDS.clone());
    let help = "Duration of syncs of the log";
    registry.register_with_unit("fsync_duration", help, Unit::Seconds, FSYNC_SECONDS.clone());
    let help = "Age of the oldest event in each read of a change feed from this node's copies";
    registry.register_with_unit("feed_lag", help, Unit::Seconds, FEED_LAG_SECONDS.clone());
    let help = "Elections and transfers of shard owners that this node has seen complete";
    registry.register("owner_elections", help, OWNER_ELECTIONS.clone());
    registry.register(
        "direct_reads",
        "Reads that ran on their client's thread",
        DIRECT_READS.clone(),
    );
    let help = "Statements, starts and ends of transactions that ran without a change of thread";
    registry.register("direct_calls", help, DIRECT_CALLS.clone());
    let help = "Statements of open transactions that were answered without the node's lock";
    registry.register("direct_steps", help, DIRECT_STEPS.clone());
}

/// The samples of one metric family, as labels and value.
type Samples<V> = Vec<(Vec<(&'static str, String)>, V)>;

/// The metrics of one scrape. Names that end in `_total` are counters; all others are gauges.
struct Metrics(Registry);

#[derive(Debug)]
struct Family<V> {
    name: String,
    help: String,
    samples: Samples<V>,
}

impl Metrics {
    fn new() -> Self {
        Self(Registry::with_prefix("quorate"))
    }

    /// Writes a metric family. One that has not been measured has no samples, rather than a zero.
    fn family<V>(&mut self, name: &str, help: &str, samples: Samples<V>)
    where
        Family<V>: Collector,
    {
        let family = Family { name: name.to_owned(), help: help.to_owned(), samples };
        self.0.register_collector(Box::new(family));
    }

    fn encode(&self) -> String {
        let mut text = String::new();
        // Writing to a String does not fail.
        let _ = prometheus_text::encode(&mut text, &self.0);
        text
    }
}

impl<V: EncodeCounterValue + EncodeGaugeValue + Debug + Send + Sync + 'static> Collector
    for Family<V>
{
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let (name, kind) = match self.name.strip_suffix("_total") {
            Some(name) => (name, MetricType::Counter),
            None => (self.name.as_str(), MetricType::Gauge),
        };
        let mut encoder = encoder.encode_descriptor(name, &self.help, None, kind)?;
        self.samples.iter().try_for_each(|(labels, value)| {
            let mut sample = encoder.encode_family(labels)?;
            match kind {
                MetricType::Counter => sample.encode_counter::<NoLabelSet, V, u64>(value, None),
                _ => sample.encode_gauge(value),
            }
        })
    }
}

fn node_metrics(metrics: &mut Metrics, view: &StatusView, client_metrics: &ClientMetrics) {
    let mut scalar = |name, help, value: u64| metrics.family(name, help, vec![(vec![], value)]);
    let is_coordinator = view.coordinator.as_deref() == Some(view.node.as_str());
    let servers = u64::try_from(view.servers.len()).unwrap_or(u64::MAX);
    scalar(
        "member",
        "1 if this node is a cluster member.",
        (view.state == quorate_node::State::Member).into(),
    );
    scalar("coordinator", "1 if this node is the coordinator.", is_coordinator.into());
    scalar("quorum", "1 if the configuration log has a quorum.", view.no_quorum.is_none().into());
    scalar("servers", "Number of servers in the cluster.", servers);
    scalar("voters", "Number of voters in the configuration log.", view.quorum.voters.into());
    scalar("configuration_version", "Version of the cluster configuration.", view.version);
    scalar("log_term", "Term of the configuration log.", view.log.term);
    scalar("log_last_index", "Last index of the configuration log.", view.log.last);
    scalar("log_commit_index", "Commit index of the configuration log.", view.log.commit);
    scalar("damaged", "1 if part of the log is unreadable.", view.damaged.into());
    let c = view.counters;
    scalar("datagrams_bad_total", "Malformed or foreign datagrams received.", c.datagrams_bad);
    let other = c.datagrams_other_group;
    scalar("datagrams_other_group_total", "Datagrams received from other groups.", other);
    scalar("packets_bad_total", "Malformed packets received.", c.packets_bad);
    let dropped = c.messages_dropped;
    scalar("messages_dropped_total", "Unexpected Raft messages that were dropped.", dropped);
    scalar("handshakes_refused_total", "Handshakes with other nodes that were refused.", c.refused);
    scalar("campaigns_total", "Elections started.", c.campaigns);
    let memory = crate::admission::budget();
    scalar("request_memory_bytes", "Memory of SQL requests in progress.", memory.used() as u64);
    scalar("request_memory_limit_bytes", "The limit of `--request-memory`.", memory.limit() as u64);
    let help = "Times that a request was refused or paused for lack of memory for requests.";
    scalar("request_memory_refusals_total", help, memory.refusals());
    scalar("sql_memory_bytes", "Memory that SQLite has allocated.", tenant::sql_memory_used());
    scalar("sql_memory_limit_bytes", "The limit of `--sql-memory`.", tenant::sql_memory_limit());
    scalar("long_queries", "Long queries, which share the cores by user.", tenant::long_queries());
    let [clients, requests] =
        [&client_metrics.clients, &client_metrics.requests].map(|n| n.load(Ordering::Relaxed));
    scalar("clients", "Open connections on the client port.", clients);
    scalar("client_requests_total", "Requests received on the client port.", requests);
    let postgres_clients = client_metrics.postgres_clients.load(Ordering::Relaxed);
    scalar("postgres_clients", "Open connections on the port of `--postgres`.", postgres_clients);
}
