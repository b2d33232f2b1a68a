//! JSON types that describe the state of shard copies, shared by the HTTP API and the commands.

use quorate_core::configuration::{Configuration, CopyStatus};
use quorate_core::copies::{CopyReport, CopyState};
use quorate_core::node::CopyOrder;
use quorate_core::{Generation, LogId, NodeId};
use serde::{Deserialize, Serialize};

/// One copy of a shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct CopyNews {
    /// The database.
    pub(crate) database: String,
    /// The shard.
    pub(crate) shard: String,
    /// The name of the server.
    pub(crate) server: String,
    /// What the configuration says of it.
    pub(crate) status: String,
    /// The last entry of the shard's log that is in it.
    pub(crate) lsn: u64,
    /// `whole`, `opening`, `lacking` or `receiving`.
    pub(crate) state: String,
    /// Why it cannot go on from the log, if so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) lacks: Option<String>,
    /// How far the whole copy is that is fetched, if one is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) progress: Option<Progress>,
    /// Of a copy of the node that answers: which one is live; a whole copy that was fetched is another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) generation: Option<Generation>,
    /// Of such a copy: the last order for another one in its place, unless that was carried out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) order: Option<CopyOrder>,
}

/// How far a transfer is.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The name of the server that it comes from.
    pub(crate) donor: String,
    /// Bytes that are there.
    pub(crate) done: u64,
    /// Bytes in all; 0 while the donor makes it ready.
    pub(crate) total: u64,
    /// Bytes a second of late.
    pub(crate) rate: u64,
    /// Seconds that are left at this rate; nothing while that cannot be told.
    pub(crate) seconds_left: Option<u64>,
    /// Bytes that were there from an earlier attempt.
    pub(crate) kept: u64,
}

/// What is known of copies, by names.
pub(crate) fn news(
    configuration: &Configuration,
    copies: &[(LogId, NodeId, CopyReport)],
    unreachable: &[NodeId],
) -> Vec<CopyNews> {
    let mut all = Vec::new();
    let shards = configuration.shards_by_log();
    for (log, node, report) in copies {
        let shard = shards.get(log);
        let status = shard.and_then(|shard| shard.shard.copies.get(node));
        if let (Some(shard), Some(status)) = (shard, status) {
            let (state, lacks, progress) = match &report.state {
                CopyState::Whole => ("whole", None, None),
                CopyState::Opening => ("opening", None, None),
                CopyState::Lacking(why) => ("lacking", Some(why.clone()), None),
                CopyState::Receiving(progress) => ("receiving", None, Some(progress)),
            };
            all.push(CopyNews {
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
                    kept: progress.kept,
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
pub(crate) fn copy_status(recorded: CopyStatus, node: NodeId, unreachable: &[NodeId]) -> String {
    if recorded != CopyStatus::Offline && unreachable.contains(&node) {
        return "UNREACHABLE".to_owned();
    }
    recorded.to_string()
}
