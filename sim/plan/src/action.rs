//! Scheduled actions: faults and operator requests. Each action carries all its randomly drawn
//! parameters, so it can be replayed on its own.

use quorate_node::configuration::{DatabaseRules, Registration, Role, ShardRules};
use quorate_node::marks::Mark;
use serde::{Deserialize, Deserializer, Serialize};

use super::databases::SHARDS;

/// One of the fixed shard names.
type ShardName = &'static str;

fn shard<'de, D: Deserializer<'de>>(input: D) -> Result<ShardName, D::Error> {
    let name = String::deserialize(input)?;
    SHARDS.into_iter().find(|known| *known == name).ok_or_else(|| {
        serde::de::Error::custom(format!("unknown shard '{name}'; expected one of {SHARDS:?}"))
    })
}

/// The name of a coverage mark, that is, a rare state of a node.
type MarkName = &'static str;

fn mark<'de, D: Deserializer<'de>>(input: D) -> Result<MarkName, D::Error> {
    let name = String::deserialize(input)?;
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
    /// Drops the database with this number.
    Drop(u8),
    /// Gracefully shuts down the node that receives the request.
    Stop,
    /// A request that concerns one database.
    Database(u8, Box<DatabaseRequest>),
    /// Runs `quorate merge` if the node reports a split.
    Merge,
    /// Raises the cluster version to the newest.
    Finalize,
    /// Makes a change that needs that version.
    UseNewFeature,
}

/// An operator request that concerns one database.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DatabaseRequest {
    /// Creates the database with these rules.
    Create(DatabaseRules),
    /// Drops the database with all of its shards.
    Drop,
    /// Replaces the database's rules. If the flag is set, also drops the shards that the new rules
    /// omit.
    Configure(DatabaseRules, bool),
    /// Adds a shard with this name and these rules.
    AddShard(#[serde(deserialize_with = "shard")] ShardName, ShardRules),
    /// Drops the shard with this name.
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
    /// Creates the database with these rules, and with such a file in each shard.
    Import(DatabaseRules, RestoreSource),
}

impl DatabaseRequest {
    /// The action that sends this request for the given database to `host`.
    pub fn sent_to(self, host: usize, database: u8) -> Action {
        Action::Request { host, order: OperatorRequest::Database(database, Box::new(self)) }
    }
}

impl OperatorRequest {
    /// The host that the request refers to, as opposed to the host that receives it.
    fn target_mut(&mut self) -> Option<&mut usize> {
        match self {
            Self::Remove(host) | Self::SetRole(host, _) | Self::SetRegistration(host, _) => {
                Some(host)
            }
            Self::Database(_, request) => match &mut **request {
                DatabaseRequest::SetOwner(_, host) => host.as_mut(),
                DatabaseRequest::SetOffline(_, host, _) => Some(host),
                _ => None,
            },
            Self::Create(_)
            | Self::Drop(_)
            | Self::Stop
            | Self::Merge
            | Self::Finalize
            | Self::UseNewFeature => None,
        }
    }

    /// Returns the request with its target, if it has one, replaced by `host`.
    pub fn with_target(mut self, host: usize) -> Self {
        if let Some(target) = self.target_mut() {
            *target = host;
        }
        self
    }
}

/// The file used for a restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RestoreSource {
    /// An earlier backup of any shard. 0 is the most recent.
    Backup(usize),
    /// A database without any content.
    #[serde(rename = "Nothing")]
    Empty,
    /// A file that is not a database.
    #[serde(rename = "Rubbish")]
    Garbage,
}

/// The action taken against a host when its node reaches a coverage mark.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of `Action`")]
pub enum TriggeredAction {
    /// Kills the process, as in [`Action::Crash`].
    Crash { power: bool, down: u64 },
    /// Pauses the process for `lasts` nanoseconds.
    Pause { lasts: u64 },
    /// Sends an operator request to `host`. If the request has a target, the target becomes the
    /// host that reached the mark.
    #[serde(rename = "Order")]
    Request { host: usize, order: OperatorRequest },
    /// Kills the leader of the `which`th log that is active on the host, wherever that leader runs.
    CrashLeader { which: usize, power: bool, down: u64 },
    /// Cuts such a leader off from all other hosts.
    IsolateLeader { id: u32, which: usize, lasts: u64 },
}

/// A fault or an operator request.
///
/// `host` is the index of the affected host, `lasts` the duration of the fault, `down` the time
/// until a stopped process restarts, and `id` identifies a partition when it heals. Durations are
/// in nanoseconds and sets of hosts are bit masks. `which` selects among a host's copies or logs,
/// modulo their number. A lasting fault is subject to [`Plan::excess_ppm`](super::Plan::excess_ppm).
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are described above and in each variant")]
pub enum Action {
    /// Blocks datagrams, streams or both from one set of hosts to another. If `both` is set, the
    /// reverse direction is blocked too.
    #[serde(rename = "Cut")]
    Partition {
        id: u32,
        from: u32,
        to: u32,
        both: bool,
        datagrams: bool,
        streams: bool,
        lasts: u64,
    },
    /// Partitions a leader from all other hosts, except that it can still send if `sends` is set
    /// and receive if `hears` is. `which` selects among the logs that have a leader, starting with
    /// the configuration log.
    IsolateLeader { id: u32, which: usize, sends: bool, hears: bool, lasts: u64 },
    /// Pauses the process on `host` for `lasts` nanoseconds.
    Pause { host: usize, lasts: u64 },
    /// Kills processes and staggers their restarts. In a `power` loss, peers are not notified and
    /// unsynced data may be lost.
    Crash { hosts: u32, power: bool, down: u64 },
    /// Kills a process at the crash point `moment`, after skipping `skip` occurrences.
    #[serde(rename = "Arm")]
    CrashAt { host: usize, moment: CrashPoint, skip: u32, down: u64 },
    /// Wipes a disk. The host restarts as a new node with the same name.
    Wipe { host: usize, down: u64 },
    /// Destroys a host. It never starts again.
    Lose { host: usize },
    /// Makes a file-system backup of a data directory.
    BackUp { host: usize },
    /// Rolls a data directory back to backup number `copy` (0 is the most recent), provided that
    /// peers are able to detect it.
    Restore { host: usize, copy: usize },
    /// Stops a host, clones its data directory to a spare host and starts the clone.
    Clone { host: usize },
    /// Starts the latest backup of a running host's directory on a spare host, provided that all
    /// peers have seen later writes. For `lasts`, the snapshot and the hosts in the mask `side` reach
    /// only each other, unless `side` is empty.
    StartSnapshot { host: usize, id: u32, side: u32, lasts: u64 },
    /// Makes a disk fail all writes until the process restarts.
    FailDisk { host: usize, down: u64 },
    /// Adds the delay `extra` to each sync of a disk.
    SlowDisk { host: usize, extra: u64, lasts: u64 },
    /// Sets the drift of a clock, in parts per million.
    Drift { host: usize, ppm: i32 },
    /// Moves a clock forward.
    Jump { host: usize, ahead: u64 },
    /// Adds the delay `extra` to all links of a host, in each direction.
    SlowLinks { host: usize, extra: u64, lasts: u64 },
    /// Limits the bandwidth of all streams of a host together, in each direction.
    NarrowLinks { host: usize, bytes_per_second: u64, lasts: u64 },
    /// Drops the packets of more than `bytes_max` bytes that a host sends or receives, as a wrong MTU
    /// does. Each one blocks its stream.
    DropLargePackets { host: usize, bytes_max: usize, outbound: bool, inbound: bool, lasts: u64 },
    /// Resets each stream of a host with a probability of one in `one_in`.
    Reset { host: usize, one_in: u64 },
    /// Makes a host's engines run out of disk space.
    FillDisk { host: usize, lasts: u64 },
    /// Makes another program fill a host's finite disk. It `leaves` this many sixteenths of the log
    /// reserve free.
    TakeSpace { host: usize, leaves: u64, lasts: u64 },
    /// Adds the delay `extra` to each engine call of a host.
    SlowEngines { host: usize, extra: u64, lasts: u64 },
    /// Makes all engine and file calls of a host hang, at most until the fault-free phase.
    HangEngines { host: usize, lasts: u64 },
    /// Makes a host's queries and reads of its log hang, at most until the fault-free phase. Its writes
    /// and the probes of its storage work, as on a disk with bad sectors.
    HangReads { host: usize, lasts: u64 },
    /// The next write to `db0/main` after the end of the host's log commits but fails on every
    /// copy. Only scripts use this, because the shard stays down until an operator restores it.
    PoisonEntry { host: usize },
    /// Makes a client's next request crash every process that executes it.
    FatalRequest(FatalRequest),
    /// Corrupts the file of a copy.
    #[serde(rename = "Rot")]
    CorruptCopy { host: usize, which: usize },
    /// Like [`Action::CorruptCopy`], but only one page fails its checksum or, given a `row`, one
    /// value changes without failing any.
    DamageCopy { host: usize, which: usize, row: Option<usize> },
    /// Kills a process and replaces one of its copies. `other` selects the replacement among the
    /// copies of other shards in any cluster.
    #[serde(rename = "Misplace")]
    MisplaceCopy { host: usize, which: usize, other: usize, down: u64 },
    /// Makes the data of log entries unreadable, as after bit rot or a misdirected write. The first
    /// is `back` entries before the end of the log, and `more` others precede it at the same
    /// spacing. With `records`, their metadata is lost too.
    #[serde(rename = "RotLog")]
    CorruptLog { host: usize, which: usize, back: usize, more: usize, records: bool },
    /// Installs a trigger that takes the action `strike` against the next node to reach a coverage
    /// mark of [`quorate_node::marks`], after skipping `skip` occurrences.
    #[serde(rename = "Ambush")]
    Trigger {
        #[serde(deserialize_with = "mark")]
        mark: MarkName,
        skip: u64,
        strike: TriggeredAction,
    },
    /// Sends an operator request to a host.
    #[serde(rename = "Order")]
    Request { host: usize, order: OperatorRequest },
    /// Continues with other random delays, losses and requests.
    Reseed { seed: u64 },
    /// Chooses the release of the next start: this build if `is_new`, and otherwise the previous one.
    Install { host: usize, is_new: bool },
}

/// The parameters of [`Action::FatalRequest`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FatalRequest {
    /// Whether it comes from a failover client or from a direct one.
    pub is_failover: bool,
    /// How long a crashed process stays down, in nanoseconds.
    pub down: u64,
    /// Whether no other fault hides a crash from the sender of the request. Only then is the
    /// number of crashes checked.
    pub is_only_fault: bool,
}

impl Action {
    /// The highest host index that the action refers to.
    pub fn last_host(&self) -> Option<usize> {
        let last = |hosts: u32| hosts.checked_ilog2().and_then(|last| usize::try_from(last).ok());
        match self {
            Self::Partition { from, to, .. } => last(from | to),
            Self::Crash { hosts, .. } => last(*hosts),
            Self::Request { host, order }
            | Self::Trigger { strike: TriggeredAction::Request { host, order }, .. } => {
                Some(order.clone().target_mut().map_or(*host, |target| (*target).max(*host)))
            }
            other => other.host(),
        }
    }

    /// The bit mask of the hosts that the action applies to.
    pub fn hosts(&self) -> u32 {
        match self {
            Self::Partition { from, to, .. } => from | to,
            Self::Crash { hosts, .. } => *hosts,
            other => other.host().map_or(0, |host| 1 << host),
        }
    }

    /// The host that the action applies to, if it applies to exactly one.
    pub fn host(&self) -> Option<usize> {
        match self {
            Self::Request { host, .. }
            | Self::Trigger { strike: TriggeredAction::Request { host, .. }, .. }
            | Self::Pause { host, .. }
            | Self::CrashAt { host, .. }
            | Self::Install { host, .. }
            | Self::Wipe { host, .. }
            | Self::Lose { host }
            | Self::BackUp { host }
            | Self::Restore { host, .. }
            | Self::Clone { host }
            | Self::StartSnapshot { host, .. }
            | Self::FailDisk { host, .. }
            | Self::SlowDisk { host, .. }
            | Self::Drift { host, .. }
            | Self::Jump { host, .. }
            | Self::SlowLinks { host, .. }
            | Self::NarrowLinks { host, .. }
            | Self::DropLargePackets { host, .. }
            | Self::Reset { host, .. }
            | Self::FillDisk { host, .. }
            | Self::TakeSpace { host, .. }
            | Self::SlowEngines { host, .. }
            | Self::HangEngines { host, .. }
            | Self::HangReads { host, .. }
            | Self::PoisonEntry { host }
            | Self::CorruptCopy { host, .. }
            | Self::DamageCopy { host, .. }
            | Self::MisplaceCopy { host, .. }
            | Self::CorruptLog { host, .. } => Some(*host),
            Self::Partition { .. }
            | Self::Crash { .. }
            | Self::FatalRequest(_)
            | Self::IsolateLeader { .. }
            | Self::Reseed { .. }
            | Self::Trigger { .. } => None,
        }
    }
}
