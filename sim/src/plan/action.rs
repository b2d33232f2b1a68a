//! Scheduled actions: faults and operator requests. Each action carries all its randomly drawn
//! parameters, so it can be replayed on its own.

use quorate_core::configuration::{DatabaseRules, Registration, Role, ShardRules};
use quorate_core::marks::Mark;
use serde::{Deserialize, Deserializer, Serialize};

use super::databases::SHARDS;

/// One of the fixed shard names.
type ShardName = &'static str;

fn shard<'de, D: Deserializer<'de>>(from: D) -> Result<ShardName, D::Error> {
    let name = String::deserialize(from)?;
    SHARDS.into_iter().find(|known| *known == name).ok_or_else(|| {
        serde::de::Error::custom(format!("unknown shard '{name}'; expected one of {SHARDS:?}"))
    })
}

/// The name of a coverage mark, that is, a rare state of a node.
type MarkName = &'static str;

fn mark<'de, D: Deserializer<'de>>(from: D) -> Result<MarkName, D::Error> {
    let name = String::deserialize(from)?;
    let known = Mark::ALL.iter().map(|(_, known)| *known).find(|known| *known == name);
    known.ok_or_else(|| serde::de::Error::custom(format!("unknown coverage mark '{name}'")))
}

/// A point in a node's execution at which a crash can be injected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CrashPoint {
    /// While a write is pending.
    Write,
    /// Right after sending a packet.
    Send,
    /// After a write has become durable, before the node is notified.
    Durable,
    /// During a step of replacing a shard's copy.
    Swap(SwapStep),
}

/// The steps of replacing a shard's copy with a new file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SwapStep {
    /// A chunk of the new file is being written.
    Receiving,
    /// The complete file is being synced and renamed.
    Finishing,
    /// The file has been renamed, but the node has not been notified.
    Placed,
    /// The record that makes the new file the live copy is pending.
    Recording,
    /// That record is durable, but the node has not been notified.
    Recorded,
    /// The new copy is being opened.
    Opening,
    /// The old copy is being archived.
    #[serde(rename = "Tidying")]
    Archiving,
}

impl SwapStep {
    /// All steps, in order.
    pub const ALL: [Self; 7] = [
        Self::Receiving,
        Self::Finishing,
        Self::Placed,
        Self::Recording,
        Self::Recorded,
        Self::Opening,
        Self::Archiving,
    ];
}

/// A request that an operator sends to a node. Servers are identified by host index and databases
/// by number.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OperatorRequest {
    /// Removes a server from the cluster.
    Remove(usize),
    /// Makes a server a master or a replica.
    SetRole(usize, Role),
    /// Makes a server static or dynamic.
    SetRegistration(usize, Registration),
    /// Creates a database with default rules.
    Create(u8),
    /// Drops a database.
    Drop(u8),
    /// Gracefully shuts down the node that receives the request.
    Stop,
    /// A request that concerns one database.
    Database(u8, Box<DatabaseRequest>),
    /// Run `quorate merge` if the node reports a SPLIT.
    Merge,
}

/// An operator request that concerns one database.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DatabaseRequest {
    /// Creates the database.
    Create(DatabaseRules),
    /// Drops the database.
    Drop,
    /// Replaces the database's rules. If the flag is set, also drops the shards that the new rules
    /// omit.
    Configure(DatabaseRules, bool),
    /// Adds a shard.
    AddShard(#[serde(deserialize_with = "shard")] ShardName, ShardRules),
    /// Drops a shard.
    DropShard(#[serde(deserialize_with = "shard")] ShardName),
    /// Sets a shard's static owner to the server on a host, or clears it.
    SetOwner(#[serde(deserialize_with = "shard")] ShardName, Option<usize>),
    /// Takes a host's copy of a shard offline (true) or back into service (false).
    SetOffline(#[serde(deserialize_with = "shard")] ShardName, usize, bool),
    /// Resyncs the receiving node's copy of a shard. The flags are `full` (use a full sync even if
    /// a delta sync would do) and `force` (sync even if the copy is up to date).
    Sync(#[serde(deserialize_with = "shard")] ShardName, bool, bool),
    /// Backs up a shard to a file.
    BackUp(#[serde(deserialize_with = "shard")] ShardName),
    /// Restores a shard from a file.
    Restore(#[serde(deserialize_with = "shard")] ShardName, RestoreSource),
}

impl OperatorRequest {
    /// The host that the request refers to, as opposed to the host that receives it.
    #[must_use]
    pub fn target_host(&self) -> Option<usize> {
        match self {
            Self::Remove(target) | Self::SetRole(target, _) | Self::SetRegistration(target, _) => {
                Some(*target)
            }
            Self::Database(_, order) => match **order {
                DatabaseRequest::SetOwner(_, target) => target,
                DatabaseRequest::SetOffline(_, target, _) => Some(target),
                _ => None,
            },
            Self::Create(_) | Self::Drop(_) | Self::Stop | Self::Merge => None,
        }
    }

    /// Returns the request with its target, if it has one, replaced by `host`.
    #[must_use]
    pub fn with_target(mut self, host: usize) -> Self {
        match &mut self {
            Self::Remove(target) | Self::SetRole(target, _) | Self::SetRegistration(target, _) => {
                *target = host
            }
            Self::Database(_, order) => match &mut **order {
                DatabaseRequest::SetOwner(_, Some(target))
                | DatabaseRequest::SetOffline(_, target, _) => {
                    *target = host;
                }
                _ => {}
            },
            Self::Create(_) | Self::Drop(_) | Self::Stop | Self::Merge => {}
        }
        self
    }
}

/// The file used for a restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RestoreSource {
    /// An earlier backup of any shard. 0 is the most recent.
    Backup(usize),
    /// An empty database.
    #[serde(rename = "Nothing")]
    Empty,
    /// A file that is not a database.
    #[serde(rename = "Rubbish")]
    Garbage,
}

/// The action taken against a host when its node reaches a coverage mark.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TriggeredAction {
    /// Kills the process.
    Crash {
        /// Whether this is a power loss, in which peers are not notified and unsynced data may be
        /// lost.
        power: bool,
        /// The downtime before the restart.
        down: u64,
    },
    /// Pauses the process.
    Pause {
        /// The duration of the pause.
        lasts: u64,
    },
    /// Sends an operator request, retargeted at the host if the request has a target.
    #[serde(rename = "Order")]
    Request {
        /// The host that receives the request.
        host: usize,
        /// The request.
        order: OperatorRequest,
    },
}

/// A fault or an operator request. Durations are in nanoseconds and sets of hosts are bit masks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Blocks traffic from one set of hosts to another.
    #[serde(rename = "Cut")]
    Partition {
        /// The partition's id.
        id: u32,
        /// The senders.
        from: u32,
        /// The receivers.
        to: u32,
        /// Whether the reverse direction is blocked too.
        both: bool,
        /// Whether datagrams are blocked.
        datagrams: bool,
        /// Whether streams are blocked.
        streams: bool,
        /// The duration of the partition.
        lasts: u64,
    },
    /// Partitions the current leader of a log from all other hosts.
    IsolateLeader {
        /// The partition's id.
        id: u32,
        /// Selects among the logs that have a leader, modulo their number. The configuration log
        /// comes first.
        which: usize,
        /// Whether the leader can still send.
        sends: bool,
        /// Whether the leader can still receive.
        hears: bool,
        /// The duration of the partition.
        lasts: u64,
    },
    /// Pauses a process.
    Pause {
        /// The affected host.
        host: usize,
        /// The duration of the pause.
        lasts: u64,
    },
    /// Kills processes.
    Crash {
        /// The affected hosts.
        hosts: u32,
        /// Whether this is a power loss, in which peers are not notified and unsynced data may be
        /// lost.
        power: bool,
        /// The downtime of the first host. The restarts of the others are staggered.
        down: u64,
    },
    /// Kills a process when it reaches a crash point.
    #[serde(rename = "Arm")]
    CrashAt {
        /// The affected host.
        host: usize,
        /// The crash point.
        moment: CrashPoint,
        /// The number of occurrences of the crash point to skip first.
        skip: u32,
        /// The downtime before the restart.
        down: u64,
    },
    /// Wipes a disk. The host restarts as a new node with the same name.
    Wipe {
        /// The affected host.
        host: usize,
        /// The downtime before the restart.
        down: u64,
        /// Whether to wipe the disk even if that loses a quorum permanently.
        ruthless: bool,
    },
    /// Makes a file-system backup of a data directory.
    BackUp {
        /// The affected host.
        host: usize,
    },
    /// Rolls a data directory back to a backup, provided that peers are able to detect it.
    Restore {
        /// The affected host.
        host: usize,
        /// Selects the backup. 0 is the most recent.
        copy: usize,
    },
    /// Stops a host, clones its data directory to a spare host and starts the clone.
    Clone {
        /// The host to clone.
        host: usize,
    },
    /// Makes a disk fail all writes.
    FailDisk {
        /// The affected host.
        host: usize,
        /// The time until the disk is repaired and the process restarts.
        down: u64,
    },
    /// Slows down a disk.
    SlowDisk {
        /// The affected host.
        host: usize,
        /// The delay added to each sync.
        extra: u64,
        /// The duration of the fault.
        lasts: u64,
    },
    /// Changes the drift of a clock.
    Drift {
        /// The affected host.
        host: usize,
        /// The new drift in parts per million.
        ppm: i32,
    },
    /// Moves a clock forward.
    Jump {
        /// The affected host.
        host: usize,
        /// The size of the jump.
        ahead: u64,
    },
    /// Slows down all links of a host.
    SlowLinks {
        /// The affected host.
        host: usize,
        /// The delay added in each direction.
        extra: u64,
        /// The duration of the fault.
        lasts: u64,
    },
    /// Resets streams of a host.
    Reset {
        /// The affected host.
        host: usize,
        /// Each stream is reset with a probability of one in this number.
        one_in: u64,
    },
    /// Makes a host's engines run out of disk space.
    FillDisk {
        /// The affected host.
        host: usize,
        /// The duration of the fault.
        lasts: u64,
    },
    /// Slows down a host's engines.
    SlowEngines {
        /// The affected host.
        host: usize,
        /// The delay added to each call.
        extra: u64,
        /// The duration of the fault.
        lasts: u64,
    },
    /// Makes all engine and file calls of a host hang.
    HangEngines {
        /// The affected host.
        host: usize,
        /// The duration of the hang. It ends at the start of the fault-free phase at the latest.
        lasts: u64,
    },
    /// The next write to `db0/main` commits in the log but fails on every copy. Only scripts use
    /// this action, because the shard then stays down until an operator restores it.
    PoisonEntry {
        /// The host whose log determines the next entry.
        host: usize,
    },
    /// Corrupts the file of a copy, provided that a quorum of other copies is intact.
    #[serde(rename = "Rot")]
    CorruptCopy {
        /// The affected host.
        host: usize,
        /// Selects among the host's copies, modulo their number.
        which: usize,
    },
    /// Kills a process and replaces one of its copies with a copy of another shard, provided that a
    /// quorum of other copies is intact.
    #[serde(rename = "Misplace")]
    MisplaceCopy {
        /// The affected host.
        host: usize,
        /// Selects among the host's copies, modulo their number.
        which: usize,
        /// Selects the replacement among the copies of all other shards in any cluster.
        other: usize,
        /// The downtime before the restart.
        down: u64,
    },
    /// Makes log entries unreadable, as after bit rot or a misdirected write, provided that the
    /// other servers keep a quorum and the data.
    #[serde(rename = "RotLog")]
    CorruptLog {
        /// The affected host.
        host: usize,
        /// Selects among the host's logs, modulo their number.
        which: usize,
        /// The distance of the first corrupted entry from the end of the log.
        back: usize,
        /// The number of additional corrupted entries, at the same spacing.
        more: usize,
    },
    /// Installs a trigger that acts against the next node to reach a coverage mark.
    #[serde(rename = "Ambush")]
    Trigger {
        /// The name of the mark in [`quorate_core::marks`].
        #[serde(deserialize_with = "mark")]
        mark: MarkName,
        /// The number of occurrences of the mark to skip first.
        skip: u64,
        /// The action to take.
        strike: TriggeredAction,
    },
    /// Sends an operator request.
    #[serde(rename = "Order")]
    Request {
        /// The host that receives the request.
        host: usize,
        /// The request.
        order: OperatorRequest,
    },
}

impl Action {
    /// The highest host index that the action refers to.
    #[must_use]
    pub fn last_host(&self) -> Option<usize> {
        let last = |hosts: u32| hosts.checked_ilog2().and_then(|last| usize::try_from(last).ok());
        match self {
            Self::Partition { from, to, .. } => last(from | to),
            Self::Crash { hosts, .. } => last(*hosts),
            Self::Request { host, order }
            | Self::Trigger { strike: TriggeredAction::Request { host, order }, .. } => {
                Some(order.target_host().map_or(*host, |target| target.max(*host)))
            }
            other => other.host(),
        }
    }

    /// The host that the action applies to, if it applies to exactly one.
    #[must_use]
    pub fn host(&self) -> Option<usize> {
        match self {
            Self::Partition { .. }
            | Self::Crash { .. }
            | Self::IsolateLeader { .. }
            | Self::Trigger {
                strike: TriggeredAction::Crash { .. } | TriggeredAction::Pause { .. },
                ..
            } => None,
            Self::Request { host, .. }
            | Self::Trigger { strike: TriggeredAction::Request { host, .. }, .. }
            | Self::Pause { host, .. }
            | Self::CrashAt { host, .. }
            | Self::Wipe { host, .. }
            | Self::BackUp { host }
            | Self::Restore { host, .. }
            | Self::Clone { host }
            | Self::FailDisk { host, .. }
            | Self::SlowDisk { host, .. }
            | Self::Drift { host, .. }
            | Self::Jump { host, .. }
            | Self::SlowLinks { host, .. }
            | Self::Reset { host, .. }
            | Self::FillDisk { host, .. }
            | Self::SlowEngines { host, .. }
            | Self::HangEngines { host, .. }
            | Self::PoisonEntry { host }
            | Self::CorruptCopy { host, .. }
            | Self::MisplaceCopy { host, .. }
            | Self::CorruptLog { host, .. } => Some(*host),
        }
    }
}
