//! Event counters of a run. Campaigns use them to verify that every kind of event is exercised.

use std::collections::BTreeMap;

use quorate_node::Transition;

macro_rules! counts {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// A kind of event that is counted.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Count {
            $($(#[$doc])* $variant,)*
        }

        impl Count {
            /// All counters with their names.
            pub(crate) const ALL: &'static [(Self, &'static str)] = &[$((Self::$variant, $name),)*];
        }
    };
}

counts! {
    /// A datagram was delivered to a host.
    Datagrams = "datagrams",
    /// A datagram was lost or corrupted in transit.
    DatagramsDamaged = "datagrams-damaged",
    /// Another program took space on a finite disk.
    SpaceTaken = "space-taken",
    /// A write was refused for lack of disk space.
    RequestsWithoutSpace = "requests-without-space",
    /// A packet was delivered to a host.
    Packets = "packets",
    /// A snapshot was stored in the continuous backup.
    BackupSnapshots = "backup-snapshots",
    /// Logged conditions about another cluster in the backup location.
    BackupsOfOthersReported = "backups-of-others-reported",
    /// The backup of a dropped shard was deleted.
    BackupTimelinesDeleted = "backup-timelines-deleted",
    /// A recovery continued a shard from the continuous backup.
    RecoveriesFromBackup = "recoveries-from-backup",
    /// A segment was stored in the continuous backup.
    BackupSegments = "backup-segments",
    /// A request to the backup store failed.
    BackupFailures = "backup-failures",
    /// A request to the backup store waited for the end of an outage.
    BackupHangs = "backup-hangs",
    /// At the end of the run, a backup had a gap between two restorable ranges.
    BackupGaps = "backup-gaps",
    /// The backup store deleted or damaged objects.
    BackupLosses = "backup-losses",
    /// A restore to a time gave no warning, and was checked against the true time.
    BackupRestoresToTime = "backup-restores-to-time",
    /// A restore to a time warned of a wrong clock.
    BackupRestoresInDoubt = "backup-restores-in-doubt",
    /// A link came up.
    Links = "links",
    /// A link was reset by a fault.
    Resets = "resets",
    /// A handshake was refused.
    Refusals = "refusals",
    /// A node through which writes were failing reported the reason.
    RefusalsExplained = "refusals-explained",
    /// A batch of storage operations became durable.
    Syncs = "syncs",
    /// A process was started.
    Starts = "starts",
    /// A process was killed.
    Crashes = "crashes",
    /// A process was killed with writes pending.
    CrashesWithWrites = "crashes-with-writes",
    /// A process was paused.
    Pauses = "pauses",
    /// A network partition began.
    Partitions = "partitions",
    /// A data directory was rolled back to an old backup.
    Restores = "restores",
    /// A clone of a data directory was started on a second host.
    Clones = "clones",
    /// An outdated snapshot of a data directory was put on a second host, beside its original.
    SnapshotsStarted = "directory-snapshots",
    /// Such a snapshot stopped as stale.
    SnapshotsRefused = "directory-snapshots-refused",
    /// A disk was wiped.
    Wipes = "wipes",
    /// Running servers destroyed for good.
    ServersLost = "servers-lost",
    /// An operator ran an unsafe recovery after a loss of quorum.
    Recoveries = "recoveries",
    /// A server stopped for good, because it met the cluster that had replaced its own.
    ServersReplaced = "servers-replaced",
    /// A disk stopped accepting writes.
    DiskFailures = "disk-failures",
    /// An operator command was issued.
    Commands = "commands",
    /// An operator asked to cancel a request or a transaction.
    Cancellations = "cancellations",
    /// An operator chose the tie-breakers.
    TieBreakersChosen = "tie-breakers-chosen",
    /// An operator command was acknowledged.
    Acknowledged = "acknowledged",
    /// A node became leader of the configuration log.
    Elections = "elections",
    /// A node became leader of the configuration log under a joint membership.
    ElectionsJoint = "elections-joint",
    /// An election or commit was decided by exactly half of the voters, including the tie-breaker.
    TieBreaks = "tie-breaks",
    /// A leader advanced the commit index of the configuration log.
    Commits = "commits",
    /// A node truncated its configuration log.
    Truncations = "truncations",
    /// A truncation reverted a membership change.
    MembershipsReverted = "memberships-reverted",
    /// A snapshot replaced a node's configuration log.
    SnapshotsInstalled = "snapshots-installed",
    /// A configuration log was compacted.
    Compactions = "compactions",
    /// A cluster was bootstrapped.
    Bootstraps = "bootstraps",
    /// A bootstrap became durable.
    BootstrapsCompleted = "bootstraps-completed",
    /// A node found a cluster to join.
    ClustersFound = "clusters-found",
    /// A joining node lost sight of that cluster.
    ClustersLost = "clusters-lost",
    /// A joining node became a member.
    Admissions = "admissions",
    /// A restarted node was confirmed as a member.
    ReturnsConfirmed = "returns-confirmed",
    /// A node learned of its removal and asked to join again.
    RemovalsNoticed = "removals-noticed",
    /// A graceful shutdown began.
    ShutdownsBegun = "shutdowns-begun",
    /// A node stopped by its own decision.
    NodesStopped = "nodes-stopped",
    /// A server was removed from the configuration.
    Removals = "removals",
    /// A node stopped because its cluster dissolved into another.
    Dissolutions = "dissolutions",
    /// A single-server cluster dissolved in order to import its databases into another.
    DissolutionsForImport = "dissolutions-for-import",
    /// An imported database file became the copy of a shard.
    Imports = "imports",
    /// Shards that continued from one copy, under a new log.
    ShardRecoveries = "shard-recoveries",
    /// A written shard was archived by a server that met another cluster during start-up.
    ArchivedAtStartup = "archived-at-startup",
    /// A shard of a never-written database was archived.
    ArchivedUnwritten = "archived-unwritten",
    /// A shard was archived by `quorate merge`.
    ArchivedOnRequest = "archived-on-request",
    /// A node stopped because its data directory was stale.
    StaleDisks = "stale-disks",
    /// A node shut down gracefully.
    Leaves = "leaves",
    /// A node noticed that it had been paused.
    PausesNoticed = "pauses-noticed",
    /// A node reported a loss of quorum.
    NoQuorums = "no-quorums",
    /// A node reported a split: another cluster also has databases.
    Splits = "splits",
    /// A full sweep of the invariants ran.
    Sweeps = "sweeps",
    /// A client sent a request to a node.
    Requests = "requests",
    /// A request of a direct client succeeded.
    RequestsDone = "requests-done",
    /// A write was acknowledged and checked before the faults ended.
    WritesUnderFaults = "writes-under-faults",
    /// All copies of a shard were compared.
    Comparisons = "comparisons",
    /// A request was rejected for lack of a quorum.
    RequestsNoQuorum = "requests-no-quorum",
    /// A write was committed on fewer copies than its write quorum.
    RequestsBelowQuorum = "requests-below-quorum",
    /// A request ended with an unknown outcome.
    RequestsUnknown = "requests-unknown",
    /// A request failed for another reason.
    RequestsFailed = "requests-failed",
    /// A default read was checked against the writes that were acknowledged before it.
    FreshReads = "fresh-reads",
    /// A consumer of a change feed received an event.
    FeedEvents = "feed-events",
    /// A consumer of a change feed received a snapshot.
    FeedSnapshots = "feed-snapshots",
    /// A consumer of a change feed restarted from its position.
    FeedResumptions = "feed-resumptions",
    /// A consumer of a change feed was told that its position is gone.
    FeedResets = "feed-resets",
    /// A client opened a session.
    SessionsOpened = "sessions-opened",
    /// A request failed because its session had expired.
    SessionsExpired = "sessions-expired",
    /// An operation that had not been executed was moved to a new session.
    SessionsRenewed = "sessions-renewed",
    /// A request without a final reply was retried.
    Retries = "session-retries",
    /// A request was retried while an earlier attempt was in flight.
    AttemptsRaced = "attempts-raced",
    /// A duplicate of a request was sent after its final reply.
    DuplicatesLate = "duplicates-late",
    /// A duplicate request was answered from the session's stored reply.
    RepliesRepeated = "replies-repeated",
    /// A duplicate request found that its stored reply had been discarded.
    AnswersSuperseded = "answers-superseded",
    /// The outcome of an operation in a session remained unknown.
    SessionOutcomesUnknown = "session-outcomes-unknown",
    /// A full sync transferred a copy that contained sessions.
    SessionsCopied = "sessions-copied",
    /// A user presented the transaction or the session of another.
    Intrusions = "intrusions",
    /// An interactive transaction began.
    InteractiveBegun = "interactive-begun",
    /// An interactive transaction committed.
    InteractiveFinished = "interactive-finished",
    /// An interactive transaction was rolled back at the client's request.
    InteractiveAbandoned = "interactive-abandoned",
    /// An interactive transaction was lost.
    InteractiveLost = "interactive-lost",
    /// A request of an interactive transaction was sent again.
    InteractiveDuplicates = "interactive-duplicates",
    /// A connection learned that its transaction had gone on without it.
    ConnectionsOutdated = "connections-outdated",
    /// An interactive transaction of a failover client committed.
    ClientTransactionsDone = "client-transactions-done",
    /// An interactive transaction of a failover client was lost.
    ClientTransactionsLost = "client-transactions-lost",
    /// A read-only transaction of a failover client lost its snapshot for good.
    ClientSnapshotsLost = "client-snapshots-lost",
    /// A request was judged under permanent faults.
    RequestsJudged = "requests-judged",
    /// An application submitted a request to its failover client.
    ClientRequests = "client-requests",
    /// A failover client's request succeeded.
    ClientDone = "client-done",
    /// A failover client's request ended with an unknown outcome.
    ClientUnknown = "client-unknown",
    /// A fatal request crashed a second process.
    FatalRequestsRepeated = "fatal-requests-repeated",
    /// A failover client's request timed out without being applied.
    ClientTimedOut = "client-timed-out",
    /// A request of a failover client was refused as busy.
    ClientBusy = "client-busy",
    /// The same, while a client without failover kept the lock because a fault had delayed its step.
    ClientBusyBehindDelayed = "client-busy-behind-delayed",
    /// A failover client's write was committed on fewer copies than its write quorum.
    ClientBelowQuorum = "client-below-quorum",
    /// A failover client's transaction had a conflict with another.
    ClientConflicts = "client-conflicts",
    /// A failover client's request failed for another reason.
    ClientFailed = "client-failed",
    /// A host accepted a client connection.
    ClientConnections = "client-connections",
    /// A client's dial failed.
    ClientDialsFailed = "client-dials-failed",
    /// A client's connection broke.
    ClientConnectionsLost = "client-connections-lost",
    /// A client's connection or message arrived at a paused process.
    ClientFrozen = "client-at-a-stopped-process",
    /// A message reached a client on a connection that it had closed.
    ClientLate = "client-late-messages",
    /// A client failed over to another server.
    ClientSwitches = "client-switches",
    /// A client resent a session request on another connection.
    ClientReplays = "client-replays",
    /// A client requested a session after having requested one before.
    ClientSessionsReopened = "client-sessions-reopened",
    /// A client adopted all or part of a layout.
    ClientLayouts = "client-layouts-merged",
    /// A client received an update on which copies are unhealthy.
    ClientCopies = "client-copy-reports",
    /// A client received a layout older than the one it had.
    ClientLayoutsOlder = "client-layouts-older",
    /// A register's history was checked for linearizability.
    HistoriesJudged = "histories-judged",
    /// A register's history was skipped because its shard was restored or replaced.
    HistoriesSkipped = "histories-skipped",
    /// An engine received a batch of transactions.
    Batches = "batches",
    /// A node became the leader of a shard's log.
    ShardElections = "shard-elections",
    /// A leader advanced the commit index of a shard's log.
    ShardCommits = "shard-commits",
    /// A shard's log was truncated.
    ShardTruncations = "shard-truncations",
    /// The membership of a shard's log changed.
    ShardMemberships = "shard-memberships",
    /// An engine call failed.
    EngineFaults = "engine-faults",
    /// An engine commit failed.
    CommitsFailed = "commits-failed",
    /// A copy lost unsynced commits.
    CommitsLost = "commits-lost",
    /// The file of a copy was corrupted.
    CopiesCorrupted = "copies-corrupted",
    /// One page of a copy was damaged.
    PagesDamaged = "pages-damaged",
    /// One value of a copy was changed without failing a checksum.
    ValuesDamaged = "values-damaged",
    /// A client read a damaged value.
    DamagedReads = "damaged-reads",
    /// The file of a copy was replaced by that of another shard.
    CopiesMisplaced = "copies-misplaced",
    /// Log entries were corrupted on a disk.
    LogsCorrupted = "logs-corrupted",
    /// A node with a damaged log rejoined under a new identity.
    NodeReplacements = "node-replacements",
    /// A client with an unknown user was refused.
    UnknownUsersRefused = "unknown-users-refused",
    /// A fault was triggered by a coverage mark.
    Triggers = "triggers",
    /// A leader was crashed or cut off because a coverage mark was reached.
    LeadersDeposedAtMark = "leaders-deposed-at-mark",
    /// Entries of a shard's log were read from a disk.
    LogReads = "log-reads",
    /// All servers answered a statistics request.
    StatsComplete = "stats-complete",
    /// Only some servers answered a statistics request.
    StatsPartial = "stats-partial",
    /// The log of a shard was compacted.
    ShardCompactions = "shard-compactions",
    /// A shard's log was reset to the position of a full sync.
    CopiesInstalled = "copies-installed",
    /// A full sync was received completely.
    FullCopies = "full-copies",
    /// An owner requested `ONLINE` status for a copy.
    Grants = "grants",
    /// A shard was backed up to a file.
    Backups = "backups",
    /// A restore from a file was requested.
    ContentRestores = "content-restores",
    /// A database that was created with content went into service.
    LoadsFinished = "loads-finished",
    /// A client's request was answered while its database was loading.
    RequestsWhileLoading = "requests-while-loading",
    /// A read ran without passing through its node.
    DirectReads = "direct-reads",
    /// An application read the copy on its own host.
    LocalReads = "local-reads",
    /// A client's restore of a shard succeeded.
    ContentRestored = "content-restored",
    /// A restored file was installed as a copy.
    ContentPlaced = "content-placed",
    /// A process crashed while writing a chunk of a full sync.
    CrashesReceiving = "swap-crashes-receiving",
    /// A process crashed while syncing and renaming the new copy.
    CrashesFinishing = "swap-crashes-finishing",
    /// A process crashed after renaming the new copy, before the node was notified.
    CrashesPlaced = "swap-crashes-placed",
    /// A process crashed while the record that makes the new copy live was pending.
    CrashesRecording = "swap-crashes-recording",
    /// A process crashed after that record was durable, before the node was notified.
    CrashesRecorded = "swap-crashes-recorded",
    /// A process crashed while opening the new copy.
    CrashesOpening = "swap-crashes-opening",
    /// A process crashed while archiving the old copy.
    CrashesTidying = "swap-crashes-tidying",
    /// A crash undid the unsynced rename of archived files.
    RenamesLost = "renames-lost",
    /// A probe write succeeded after the last fault.
    Probes = "probes",
    /// A read in a snapshot was compared with the first one.
    SnapshotReads = "snapshot-reads",
}

impl From<Transition> for Count {
    fn from(transition: Transition) -> Self {
        match transition {
            Transition::Bootstrap => Self::Bootstraps,
            Transition::Bootstrapped => Self::BootstrapsCompleted,
            Transition::ClusterFound => Self::ClustersFound,
            Transition::ClusterLost => Self::ClustersLost,
            Transition::Admitted => Self::Admissions,
            Transition::Confirmed => Self::ReturnsConfirmed,
            Transition::Removed => Self::RemovalsNoticed,
            Transition::Shutdown => Self::ShutdownsBegun,
            Transition::Stopped
            | Transition::Expelled
            | Transition::Merged
            | Transition::Damaged
            | Transition::Recovered
            | Transition::Failed => Self::NodesStopped,
        }
    }
}

/// The values of all counters in a run.
#[derive(Clone, Debug)]
pub struct Counts([u64; Count::ALL.len()]);

impl Default for Counts {
    fn default() -> Self {
        Self([0; Count::ALL.len()])
    }
}

impl Counts {
    /// Adds one to the counter for `count`.
    pub fn add(&mut self, count: Count) {
        self.0[count as usize] += 1;
    }

    /// Counts several events of one kind.
    pub fn add_many(&mut self, count: Count, times: u64) {
        self.0[count as usize] += times;
    }

    /// The number of events of one kind.
    pub fn get(&self, count: Count) -> u64 {
        self.0[count as usize]
    }

    /// All counter values by name.
    pub fn by_name(&self) -> BTreeMap<String, u64> {
        Count::ALL
            .iter()
            .map(|(count, name)| ((*name).to_owned(), self.0[*count as usize]))
            .collect()
    }
}
