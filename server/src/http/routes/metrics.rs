//! `GET /metrics`: node status in the Prometheus text format. For traffic between servers, each
//! node reports its own side.

mod peers;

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
use prometheus_client::registry::Registry;

use crate::api::view::StatusView;
use crate::http::{App, ClientMetrics, unavailable};

pub(crate) async fn serve(State(app): State<App>) -> Result<Response, Response> {
    let view = app.view().await?;

    let stats = app.handle.stats().await.map_err(unavailable)?;
    let configuration = app.handle.configuration();
    let mut metrics = Metrics::new();
    node_metrics(&mut metrics, &view, &app.client_metrics);
    peers::peer_metrics(&mut metrics, configuration.as_deref(), &stats);
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], metrics.encode()).into_response())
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

    /// Writes a metric family. A family without samples is omitted rather than reported as zero.
    fn family<V>(&mut self, name: &str, help: &str, samples: Samples<V>)
    where
        Family<V>: Collector,
    {
        if !samples.is_empty() {
            let family = Family { name: name.to_owned(), help: help.to_owned(), samples };
            self.0.register_collector(Box::new(family));
        }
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

fn node_metrics(metrics: &mut Metrics, view: &StatusView, served: &ClientMetrics) {
    let mut one = |name, help, value: u64| metrics.family(name, help, vec![(vec![], value)]);
    let coordinates = view.coordinator.as_deref() == Some(view.node.as_str());
    let servers = u64::try_from(view.servers.len()).unwrap_or(u64::MAX);
    one(
        "member",
        "1 if this node is a cluster member.",
        (view.state == quorate_core::State::Member).into(),
    );
    one("coordinator", "1 if this node is the coordinator.", coordinates.into());
    one("quorum", "1 if the configuration log has a quorum.", view.no_quorum.is_none().into());
    one("servers", "Number of servers in the cluster.", servers);
    one("voters", "Number of voters in the configuration log.", view.quorum.voters.into());
    one("configuration_version", "Version of the cluster configuration.", view.version);
    one("log_term", "Term of the configuration log.", view.log.term);
    one("log_last_index", "Last index of the configuration log.", view.log.last);
    one("log_commit_index", "Commit index of the configuration log.", view.log.commit);
    one("damaged", "1 if part of the log is unreadable.", view.damaged.into());
    let c = view.counters;
    one("datagrams_bad_total", "Malformed or foreign datagrams received.", c.datagrams_bad);
    let other = c.datagrams_other_group;
    one("datagrams_other_group_total", "Datagrams received from other groups.", other);
    one("packets_bad_total", "Malformed packets received.", c.packets_bad);
    let dropped = c.messages_dropped;
    one("messages_dropped_total", "Unexpected Raft messages that were dropped.", dropped);
    one("handshakes_refused_total", "Handshakes refused.", c.refused);
    one("campaigns_total", "Elections started.", c.campaigns);
    let [clients, requests] =
        [&served.clients, &served.requests].map(|n| n.load(Ordering::Relaxed));
    one("clients", "Open connections on the client port.", clients);
    one("client_requests_total", "Requests received on the client port.", requests);
}
