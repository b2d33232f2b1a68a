//! JSON types that describe the state of shard copies, shared by the HTTP API and the commands.

use quorate_node::ResyncStatus;
use quorate_node::configuration::{Configuration, CopyStatus};
use quorate_node::transfer::{CopyReport, CopyState};
use quorate_node::{Generation, LogId, NodeId};
use serde::{Deserialize, Serialize};

/// Status of one copy of a shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct CopyStatusView {
    pub database: String,
    pub shard: String,
    pub server: String,
    /// The copy's status in the cluster configuration.
    pub status: String,
    /// Index of the last applied log entry.
    pub lsn: u64,
    /// `whole`, `opening`, `lacking` or `receiving`.
    pub state: String,
    /// The reason the copy cannot catch up from the log, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lacks: Option<String>,
    /// Progress of a running full sync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// The live generation, which a full sync changes. Only set for the responding node's copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<Generation>,
    /// The last operator request for a full sync, unless it has completed. Only set for the
    /// responding node's copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<ResyncStatus>,
}

/// Progress of a snapshot transfer.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Progress {
    /// Name of the sending server.
    pub donor: String,
    /// Bytes received so far, out of `total`.
    pub done: u64,
    /// Total bytes; 0 while the donor prepares the snapshot.
    pub total: u64,
    /// Recent transfer rate in bytes per second.
    pub rate: u64,
    /// Estimated seconds remaining, if known.
    pub seconds_left: Option<u64>,
    /// Bytes reused from an earlier attempt.
    pub kept: u64,
}

/// Converts copy reports to views, sorted by database, shard and server.
pub fn copy_views(
    configuration: &Configuration,
    copies: &[(LogId, NodeId, CopyReport)],
    unreachable: &[NodeId],
) -> Vec<CopyStatusView> {
    let mut all = Vec::new();
    for (log, node, report) in copies {
        let shard = configuration.shard_of(*log);
        let status = shard.and_then(|shard| shard.shard.copies.get(node));
        if let (Some(shard), Some(status)) = (shard, status) {
            let (state, lacks, progress) = match &report.state {
                CopyState::Healthy => ("whole", None, None),
                CopyState::Opening => ("opening", None, None),
                CopyState::NeedsSnapshot(why) => ("lacking", Some(why.clone()), None),
                CopyState::Receiving(progress) => ("receiving", None, Some(progress)),
            };
            all.push(CopyStatusView {
                database: shard.database_name.to_owned(),
                shard: shard.name.to_owned(),
                server: configuration.name_of(*node),
                status: copy_status(*status, *node, unreachable),
                lsn: report.applied.0,
                state: state.to_owned(),
                lacks,
                progress: progress.map(|progress| Progress {
                    donor: configuration.name_of(progress.donor),
                    done: progress.done,
                    total: progress.total,
                    rate: progress.rate,
                    seconds_left: progress.seconds_left(),
                    kept: progress.reused,
                }),
                generation: None,
                order: None,
            });
        }
    }
    all.sort_by(|a, b| (&a.database, &a.shard, &a.server).cmp(&(&b.database, &b.shard, &b.server)));
    all
}

/// The status to show for the copy on `node`, which the configuration has as `recorded`.
pub fn copy_status(recorded: CopyStatus, node: NodeId, unreachable: &[NodeId]) -> String {
    if recorded != CopyStatus::Offline && unreachable.contains(&node) {
        return "UNREACHABLE".to_owned();
    }
    recorded.to_string()
}
