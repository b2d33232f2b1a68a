//! The survivors' reports to the node that plans a recovery, and the messages between them.
//!
//! The planner sees nothing of a survivor but its report. The report therefore has enough to
//! predict an election in each log, and to compare what the copies can supply.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use quorate_configuration::{Addresses, Configuration};
use quorate_raft::ids::{LogId, NodeId};
use quorate_raft::{Membership, Raft, Snapshot};
use quorate_sql::Position;

/// The state of one running node, as it reports it to the planner of a recovery.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Survivor {
    /// The server name under which the node runs.
    pub name: String,
    /// Where the node can be reached. Used to list it again if the configuration has dropped it.
    pub addresses: Addresses,
    /// Whether its log store has lost records, so that it does not vote.
    pub abstains: bool,
    /// Whether it has a continuous backup.
    pub has_backup: bool,
    /// The nodes of the cluster to which it is connected. They are running, so the planner needs
    /// their reports too.
    pub peers: BTreeSet<NodeId>,
    /// The logs that an earlier recovery has told it to start, and that it has failed to start.
    pub failed: BTreeSet<LogId>,
    /// If requested, the configuration at the end of its log. Uncommitted entries count, because a
    /// lost coordinator may have acknowledged them.
    pub configuration: Option<Configuration>,
    /// Its replicas, including that of the configuration log and those that are no longer placed on
    /// it.
    pub replicas: BTreeMap<LogId, ReplicaReport>,
}

/// The state of one replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The last entry of the log.
    pub last: Position,
    /// The latest membership in the log.
    pub membership: Membership,
    /// Whether it would campaign, and could continue the log if it won.
    pub can_lead: bool,
    /// The content that its copy can supply.
    pub copy: SurvivingCopy,
}

impl ReplicaReport {
    /// Describes a replica and its copy.
    pub fn new(raft: &Raft, copy: SurvivingCopy) -> Self {
        let index = raft.last_index();
        Self {
            last: Position { index, term: raft.term_at(index).unwrap_or_default() },
            membership: raft.membership().clone(),
            can_lead: raft.may_vote() && raft.first_lost().is_none(),
            copy,
        }
    }
}

/// The content that a file and the log that follows it can supply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SurvivingCopy {
    /// That is not known until the file is open.
    Opening,
    /// The file is missing, unreadable or of another history.
    Unusable,
    /// The content up to an entry, whether or not that is committed.
    Reaches {
        /// The position of the last entry that the content includes.
        end: Position,
        /// Whether the file is damaged, or other copies contradict it.
        is_damaged: bool,
    },
}

/// The logs in which a survivor stops voting and acknowledging before it reports.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Freeze {
    /// The logs of the shards that are about to be recovered.
    Shards(BTreeSet<LogId>),
    /// All, because the cluster is about to be replaced.
    Cluster,
}

/// A message of a recovery.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RecoveryMessage {
    /// Asks for a report. The answer is any number of `Replicas` and then a `Report`, or `Busy`.
    Survey {
        /// Identifies the survey. The answers repeat it, so that a late one is not counted in the
        /// next survey.
        number: u64,
        /// The logs to freeze first.
        freeze: Option<Freeze>,
        /// Whether to include [`Survivor::configuration`].
        wants_configuration: bool,
    },
    /// Some of [`Survivor::replicas`], all of which may not fit in one packet.
    Replicas(u64, Vec<(LogId, ReplicaReport)>),
    /// The rest of the report, which completes it.
    Report(u64, Box<Survivor>),
    /// Refuses a survey, because another node is replacing the cluster.
    Busy(u64),
    /// Ends the sender's freeze, because it has given its plan up.
    Thaw,
    /// A snapshot of the configuration log of the cluster that replaces the receiver's.
    Successor(Box<Snapshot>),
}
