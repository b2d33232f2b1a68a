//! Metrics for replication and traffic between this node and its peers.

use quorate_node::NodeId;
use quorate_node::configuration::Configuration;
use quorate_node::raft::Latency;
use quorate_node::stats::{NodeStats, Traffic};
use quorate_node::wire::PacketKind;

use super::{Metrics, Samples};

pub(super) fn peer_metrics(
    metrics: &mut Metrics,
    configuration: Option<&Configuration>,
    stats: &NodeStats,
) {
    let name = |node: NodeId| configuration.map_or_else(|| node.short(), |c| c.name_of(node));
    owned(metrics, stats);
    replication(metrics, stats, &name);
    packets(metrics, stats, &name);
    links(metrics, stats, &name);
}

fn owned(metrics: &mut Metrics, stats: &NodeStats) {
    let owned = "Number of shards that this node owns.";
    metrics.family("shards_owned", owned, vec![(vec![], stats.owned.len())]);
}

fn replication(metrics: &mut Metrics, stats: &NodeStats, name: &dyn Fn(NodeId) -> String) {
    let per_peer = |value: fn(&Latency) -> Option<f64>| {
        let all = stats.followers.iter();
        all.filter_map(|(node, peer)| Some((label(name(*node)), value(peer)?)))
            .collect::<Samples<_>>()
    };
    let help = |statistic| {
        format!(
            "{statistic} time from sending entries until they are durable on the `peer`, over the \
             last minute."
        )
    };
    let average = per_peer(|peer| peer.average_us().map(seconds));
    metrics.family("replication_latency_average_seconds", &help("Average"), average);
    let worst = per_peer(|peer| peer.average_us().map(|_| seconds(peer.worst_us)));
    metrics.family("replication_latency_worst_seconds", &help("Maximum"), worst);
    let help = "Age of the oldest entry that the `peer` has not acknowledged.";
    metrics.family(
        "replication_waiting_seconds",
        help,
        per_peer(|peer| Some(seconds(peer.waiting_us))),
    );
    let help = "Entries of this node's shards that the `peer` has not acknowledged.";
    let behind = stats.followers.iter().map(|(node, peer)| (label(name(*node)), peer.behind));
    metrics.family("replication_behind_entries", help, behind.collect());
}

fn packets(metrics: &mut Metrics, stats: &NodeStats, name: &dyn Fn(NodeId) -> String) {
    for (direction, is_sent) in [("sent", true), ("received", false)] {
        for (unit, in_bytes) in [("messages", false), ("bytes", true)] {
            let mut samples = Samples::new();
            for (node, traffic) in &stats.traffic {
                let counts = if is_sent { &traffic.sent } else { &traffic.received };
                let kinds = PacketKind::ALL.into_iter().zip(counts);
                for (kind, count) in kinds.filter(|(_, count)| count.messages > 0) {
                    let labels = vec![("peer", name(*node)), ("kind", kind.name().to_owned())];
                    let value = if in_bytes { count.bytes } else { count.messages };
                    samples.push((labels, value));
                }
            }
            let metric = format!("peer_{direction}_{unit}_total");
            let help = format!("Traffic {direction} in {unit}, by `peer` and `kind`.");
            metrics.family(&metric, &help, samples);
        }
    }
}

fn links(metrics: &mut Metrics, stats: &NodeStats, name: &dyn Fn(NodeId) -> String) {
    let per_peer = |value: fn(&Traffic) -> u64| {
        let all = stats.traffic.iter();
        all.map(|(node, peer)| (label(name(*node)), value(peer))).collect::<Samples<_>>()
    };
    let queued = "Packets queued for the `peer`";
    let messages = per_peer(|peer| peer.queued.messages);
    metrics.family("peer_queued_messages", &format!("{queued}."), messages);
    let bytes = per_peer(|peer| peer.queued.bytes);
    metrics.family("peer_queued_bytes", &format!("{queued}, in bytes."), bytes);
    let dropped = "Packets for the `peer` that were dropped because the link closed.";
    let messages = per_peer(|peer| peer.dropped.messages);
    metrics.family("peer_dropped_messages_total", dropped, messages);
    let help = "Links established with the `peer`, by either side.";
    metrics.family("peer_links_total", help, per_peer(|peer| peer.links));
}

fn label(peer: String) -> Vec<(&'static str, String)> {
    vec![("peer", peer)]
}

fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use quorate_node::stats::PacketCount;

    use super::*;

    #[test]
    fn metrics_use_base_units_and_omit_missing_samples() {
        let latency = Latency {
            acknowledged: 4,
            total_us: 6_000,
            worst_us: 2_500_000,
            behind: 3,
            ..Latency::default()
        };
        let mut traffic = Traffic { links: 2, ..Traffic::default() };
        traffic.sent[PacketKind::Entries as usize] = PacketCount { messages: 7, bytes: 900 };
        let (one, two) = (NodeId(1 << 120), NodeId(2 << 120));
        let stats = NodeStats {
            followers: vec![(one, latency), (two, Latency::default())],
            traffic: vec![(one, traffic)],
            ..NodeStats::default()
        };
        let mut metrics = Metrics::new();
        peer_metrics(&mut metrics, None, &stats);
        metrics.family("escaped", "", vec![(label("a\"b\\c\nd".to_owned()), 1_u64)]);
        let text = metrics.encode();
        for line in [
            "# TYPE quorate_replication_latency_average_seconds gauge",
            "quorate_replication_latency_average_seconds{peer=\"01000000\"} 0.0015",
            "quorate_replication_latency_worst_seconds{peer=\"01000000\"} 2.5",
            "quorate_replication_behind_entries{peer=\"02000000\"} 0",
            "# TYPE quorate_peer_sent_messages_total counter",
            "quorate_peer_sent_messages_total{peer=\"01000000\",kind=\"entries\"} 7",
            "quorate_peer_sent_bytes_total{peer=\"01000000\",kind=\"entries\"} 900",
            "quorate_peer_links_total{peer=\"01000000\"} 2",
            "quorate_shards_owned 0",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is missing in\n{text}");
        }
        let absent = "quorate_replication_latency_average_seconds{peer=\"02000000\"}";
        assert!(!text.contains(absent), "an unmeasured value must be omitted:\n{text}");
        assert!(text.contains(r#"{peer="a\"b\\c\nd"}"#), "{text}");
    }
}
