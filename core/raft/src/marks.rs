//! Coverage marks for rare but important states. A simulation proves nothing about a state that it
//! never reached.
//!
//! `sometimes!(Name)` records that a state was reached, and `sometimes!(condition, Name)` does so
//! conditionally. Marks never affect behaviour. They are counted per thread in tests and with the
//! `marks` feature, which the simulator enables, and are compiled out otherwise.
//!
//! A simulator campaign reports how often each mark was reached, and a long campaign fails if it
//! misses one. Each mark also has a scripted test in one of the crates of `core`, which declares it with
//! `reaches!(Name)`.

macro_rules! marks {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// A rare state whose coverage is tracked.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Mark {
            $($(#[$doc])* $variant,)*
        }

        impl Mark {
            /// Every mark with its name.
            pub const ALL: &'static [(Self, &'static str)] = &[$((Self::$variant, $name),)*];
        }
    };
}

marks! {
    // Raft.
    /// A leader is elected under joint consensus.
    ElectedUnderJoint = "elected-under-a-joint-membership",
    /// A leader is elected by exactly half of the voters, including the tie-breaker.
    ElectedByTieBreaker = "elected-by-the-tie-breaker",
    /// A vote request with a higher term is ignored, because its recipient has just heard its leader.
    DisruptionIgnored = "disruptive-candidate-ignored",
    /// The election timeout fires while the candidate is still persisting its own vote.
    OwnVoteSlow = "own-vote-slower-than-an-election",
    /// A quorum has stored an entry from an earlier term, which does not commit it.
    EarlierTermOnQuorum = "earlier-term-on-quorum",
    /// Entries that conflict with the leader's are truncated.
    LogTruncated = "log-truncated",
    /// The truncated entries include the current membership.
    MembershipTruncated = "membership-truncated",
    /// A leader steps down because it has lost its quorum.
    LeaderWithoutQuorum = "leader-without-a-quorum",
    /// The coordinator proposes to record a server as impaired.
    ServerImpaired = "server-impaired",
    /// A server is found slow again soon after its probation.
    ServerRelapsed = "server-relapsed",
    /// An impaired coordinator transfers its role.
    CoordinatorImpaired = "coordinator-impaired",
    /// A leadership transfer times out.
    TransferTimedOut = "transfer-timed-out",
    /// A leader commits a membership in which it is not a voter.
    LeaderNoLongerVoter = "leader-no-longer-voter",
    /// A voter with a corrupt log does not campaign.
    VoterAbstains = "voter-abstains",
    /// A follower receives entries that would leave a gap in its log.
    AppendAfterGap = "append-after-a-gap",
    /// A durable entry cannot be read back.
    EntryUnreadable = "entry-unreadable",
    /// An unreadable entry is reconstructed from the log's metadata.
    EntryRebuilt = "unreadable-entry-rebuilt",
    /// A follower receives an entry again that was unreadable at its start.
    EntryRefetched = "lost-entry-refetched",
    /// A node with a damaged log stops in order to rejoin under a new identity.
    DamagedNodeRejoins = "damaged-node-rejoins",
    /// An idle owner advances the copies past an unreadable entry, so that a snapshot can cover it.
    UnreadableEntrySkipped = "unreadable-entry-skipped",
    /// A follower needs entries that the leader has compacted, and therefore a snapshot.
    SnapshotRequired = "snapshot-required",

    // Shards.
    /// A retried request is served from its session's result cache.
    SessionReplayed = "session-replayed",
    /// A retried request was applied, but its result was too large to cache.
    ResultNotCached = "result-not-cached",
    /// A retry arrives while the first attempt is still queued.
    DuplicateInBatch = "duplicate-in-the-batch",
    /// A request arrives for an expired session.
    SessionExpired = "session-expired",
    /// A write does not fit on a disk, and waits for space to be reclaimed.
    WriteAwaitsSpace = "write-awaits-space",
    /// A write is refused because it does not fit on a disk.
    WriteRefusedForSpace = "write-refused-for-space",
    /// A follower has no room for entries.
    EntriesDeclined = "entries-declined",
    /// A log is compacted early to free disk space.
    RetentionGaveWay = "retention-gave-way",
    /// An owner evicts a session from a full table.
    SessionEvicted = "session-evicted",
    /// A request is refused because its session belongs to another user.
    ForeignSessionRefused = "foreign-session-refused",
    /// A request is refused because its transaction belongs to another user.
    ForeignTransactionRefused = "foreign-transaction-refused",
    /// A forwarded request does not fit in the node's memory budget.
    ForwardedRequestRefused = "forwarded-request-refused",
    /// A retry arrives after the client has acknowledged the result.
    Superseded = "request-superseded",
    /// An owner rolls back a batch that it has already executed and appended.
    OpenBatchRolledBack = "open-batch-rolled-back",
    /// An owner loses leadership while its engine executes a batch, which is then not appended.
    DeposedWhileRunning = "deposed-while-running",
    /// A request reaches its server through a third one.
    RequestRelayed = "request-relayed",
    /// A read that waits for hung storage is sent to another copy.
    StuckReadRedirected = "stuck-read-redirected",
    /// A forwarded write is sent again in another session of its node, or in none.
    WriteLeftSession = "write-left-session",
    /// A write times out in an engine that has stopped working.
    EngineStalled = "engine-stalled",
    /// A copy commits a transaction that it has applied from a run of chunks.
    RunApplied = "run-applied",
    /// A copy reaches the end of a run that has no commit entry.
    RunAbandoned = "run-abandoned",
    /// An owner gives up a run before it has proposed the commit entry.
    RunAbortedByOwner = "run-aborted-by-the-owner",
    /// An owner rolls back a run whose commit entry it has already proposed.
    RunInDoubt = "run-in-doubt",
    /// A reopened copy finds the commit entry of a run, and goes back to its first chunk.
    RunReplayedAfterReopen = "run-replayed-after-reopening",
    /// An entry whose outcome the owner did not know was replaced by another.
    InDoubtEntryReplaced = "in-doubt-entry-replaced",
    /// An entry whose outcome the owner did not know was committed.
    InDoubtEntryCommitted = "in-doubt-entry-committed",
    /// An entry is committed on fewer copies than the write quorum requires, and reported as such.
    BelowQuorum = "committed-below-quorum",
    /// A node confirms an entry to one that is not its leader, for the write quorum.
    StoredEntryConfirmed = "stored-entry-confirmed",
    /// A copy belongs to another shard or has diverged from the log.
    CopyDiverged = "copy-diverged",
    /// A comparison finds that copies differ, and that no majority has applied the log.
    CopyDisputed = "copy-disputed",
    /// A comparison decides that a copy must be replaced.
    CopyOutvoted = "copy-outvoted",
    /// A request that met a damaged copy is retried.
    RetriedAtIntactCopy = "retried-at-an-intact-copy",
    /// A request to retain the log for a snapshot transfer is refused.
    RetentionRefused = "retention-refused",
    /// A received snapshot no longer matches the log when it is about to be installed.
    InstallRefused = "install-refused",
    /// An interactive transaction is rolled back because its owner's term has ended.
    InteractiveAbortedByTerm = "interactive-aborted-by-term",
    /// A transaction that has not written gives up the write lock.
    TentativeLockReleased = "tentative-lock-released",
    /// A transaction stops waiting for the write lock, and reads without it.
    TentativeWaitEnded = "tentative-wait-ended",
    /// A transaction takes the lock after other writes, and its journal is repeated.
    JournalRepeatedUnderLock = "journal-repeated-under-the-lock",
    /// The result of a transaction's first read predicts a write, so it takes the lock after all.
    FirstReadRepeatedUnderLock = "first-read-repeated-under-the-lock",
    /// A deferred transaction cannot write, because data that it has read has changed.
    DeferredWriteConflicted = "deferred-write-conflicted",
    /// A transaction continues on a newer snapshot, on which its journal has the same results.
    JournalRebased = "journal-rebased",
    /// A workspace is closed because there are too many.
    WorkspaceEvicted = "workspace-evicted",
    /// A concurrent transaction commits in a batch.
    ConcurrentCommitted = "concurrent-committed",
    /// The journal of a concurrent transaction does not repeat at its commit.
    ConflictAtCommit = "conflict-at-commit",
    /// A journal does not repeat on a newer snapshot or under the lock.
    ConflictBeforeCommit = "conflict-before-commit",
    /// A concurrent transaction takes the lock for a statement or for its size.
    ConcurrentEscalated = "concurrent-escalated",
    /// A concurrent transaction takes the lock because similar ones keep conflicting.
    ConflictingTransactionLocked = "conflicting-transaction-locked",
    /// A batch, or a request for the write lock, waits for the holder of a table's end.
    WriterAwaitsTableEnd = "writer-awaits-table-end",
    /// A transaction takes the write lock while the commit of its last holder is pending.
    LockHandedOn = "lock-handed-on",
    /// A step of such a transaction depends on that commit, and waits for it.
    SuccessorWaited = "successor-waited",
    /// A new owner waits for the replays of the transactions that were open.
    GracePeriod = "grace-period",
    /// A client replays an idle transaction as soon as it learns of a new owner.
    IdleTransactionReplayed = "idle-transaction-replayed",
    /// A transaction loses the write lock because its client's connection has closed.
    HolderDisconnected = "holder-disconnected",
    /// A client's thread answers a step without the node.
    StepAnsweredDirectly = "step-answered-directly",
    /// The node answers a direct step before that is handed over to it.
    DirectStepOvertaken = "direct-step-overtaken",
    /// A step runs again after it has acquired claims.
    StepRepeatedUnderClaims = "step-repeated-under-claims",
    /// A transaction without changes cannot move to a newer snapshot, and keeps its own.
    ReaderKeptItsSnapshot = "reader-kept-its-snapshot",
    /// A transaction does not wait for a claim, because its holder waits for the transaction.
    ClaimDeadlock = "claim-deadlock",
    /// Copies move while a server counts as lost.
    LostCopyReplaced = "lost-copy-replaced",
    /// An incomplete copy has made no progress for so long that it no longer counts.
    CopyStalled = "copy-stalled",
    /// A new shard whose first voters are missing starts again on others.
    ShardRestarted = "shard-restarted",
    /// An unreachable dynamic server stays, because a shard has no quorum without it.
    RemovalDeferred = "removal-deferred",
    /// A server deletes a copy that has moved away.
    CopyReleased = "copy-released",
    /// A shard is placed again on a server that has deleted its copy.
    ReleasedCopyReturns = "released-copy-returns",
    /// The survivor of a shard's recovery applies entries that it did not know to be committed.
    UncommittedEntriesRecovered = "uncommitted-entries-recovered",
    /// An idle shard wakes because its leader or a follower has stopped sending heartbeats.
    IdleShardPeerSilent = "idle-shard-peer-silent",
    /// An idle shard with work has to wait, because too many are awake.
    ShardWaitsToWake = "shard-waits-to-wake",
    /// A follower tells a sleeping leader that it does not follow it.
    SleepRefused = "sleep-refused",
    /// A node receives a message for a new shard before it has initialized the log.
    MessageBeforeLog = "message-before-its-log",

    // Snapshot transfers.
    /// A transfer reuses chunks from an earlier attempt.
    CopyResumed = "copy-resumed",
    /// A donor stops responding during a transfer.
    DonorTimedOut = "donor-timed-out",
    /// A donor refuses a transfer.
    DonorRefused = "donor-refused",
    /// A new, empty copy replays the log instead of waiting for a snapshot.
    EmptyCopyReplaysLog = "empty-copy-replays-log",

    // Continuous backup.
    /// A new owner finds that the backup lacks committed entries, and continues it.
    BackupResumed = "backup-resumed",
    /// The backup reaches a restore entry and needs a new snapshot.
    BackupAfterRestore = "backup-after-restore",
    /// The log is compacted past the end of the backup, which needs a new snapshot.
    BackupAfterCompaction = "backup-after-compaction",
    /// Objects older than the retention period are deleted from the backup.
    BackupPruned = "backup-pruned",
    /// An owner finds that the store has lost an object.
    BackupLossFound = "backup-loss-found",
    /// A peer cannot read objects that the owner can.
    BackupUnreadableByPeer = "backup-unreadable-by-peer",
    /// The store leaves a request unanswered for so long that the backup counts as failing.
    BackupStoreHangs = "backup-store-hangs",
    /// The keys of the backup have changed, so a shard needs a new snapshot.
    BackupRekeyed = "backup-rekeyed",
    /// A server's wall clock leaves its monotonic clock.
    WallClockJumped = "wall-clock-jumped",
    /// A server goes by the clocks of its peers instead of its own.
    WallClockOutvoted = "wall-clock-outvoted",

    // Clusters.
    /// A node stops because its data directory contradicts what its peers remember.
    StaleDirectory = "stale-directory",
    /// A node has links to two incarnations of a peer, and asks the earlier one to write.
    IncarnationChallenged = "incarnation-challenged",
    /// A node learns that a peer has committed other entries.
    CommittedEntriesConflict = "committed-entries-conflict",
    /// Two clusters each offer to absorb the other.
    OffersCrossed = "offers-crossed",
    /// A dissolved cluster confirms its dissolution again, because the first response was lost.
    DissolveResponseLost = "dissolve-response-lost",
    /// An offer to absorb another cluster is withdrawn.
    OfferWithdrawn = "offer-withdrawn",
    /// A member learns from another cluster that its own has dissolved.
    StragglerFollows = "straggler-follows",
    /// Two clusters that both hold databases meet, and neither can dissolve.
    SplitSeen = "split-seen",
    /// A node fails a request immediately because too few servers are reachable.
    QuorumUnreachable = "quorum-unreachable",

    // Clients.
    /// A client loses a connection with a write in flight, and retries it.
    WriteInDoubt = "write-in-doubt",
    /// A server reports a write's outcome as unknown, and the client retries it.
    OutcomeInDoubt = "outcome-in-doubt",
    /// A client loses a transaction together with its connection.
    TransactionLost = "transaction-lost-with-its-connection",
    /// A client replays a lost transaction and continues with the next statement.
    TransactionReplayed = "transaction-replayed",
    /// A client replays a transaction whose commit provably failed, and commits it again.
    CommitReplayed = "commit-replayed",
    /// A client that has no session commits a transaction.
    CommitWithoutSession = "commit-without-session",
    /// An owner cannot rule out that another client has committed a transaction.
    SharedCommitSuspected = "shared-commit-suspected",
    /// A request is not run again, because two servers have crashed while they had it.
    CrashedTwice = "request-crashed-twice",
    /// A replayed statement gives a different result.
    ReplayMismatch = "replay-mismatch",
    /// A client abandons a transaction whose id it has not received.
    BeginAbandoned = "begin-abandoned",
    /// A new leader commits nothing yet, because an earlier one may still have a lease.
    SuccessorAwaitsLease = "successor-awaits-lease",
    /// An owner without a lease asks a quorum before it answers a default read.
    ReadWithoutLease = "read-without-lease",
    /// A default read goes to the owner, because its copy is behind or knows no owner.
    ReadSentToOwner = "read-sent-to-owner",
    /// A client's session expires, and its unapplied requests move to a new one.
    SessionReplaced = "client-session-replaced",
    /// A client receives a layout that is older than its own.
    OlderLayout = "older-layout-received",
    /// All servers known to a client reject it.
    RefusedByAll = "refused-by-all",
}

/// Whether marks are counted in this build.
pub const COUNTED: bool = cfg!(any(test, feature = "marks"));

#[cfg(any(test, feature = "marks"))]
mod counts {
    use std::cell::Cell;

    use super::Mark;

    thread_local! {
        static REACHED: [Cell<u64>; Mark::ALL.len()] =
            const { [const { Cell::new(0) }; Mark::ALL.len()] };
    }

    /// Counts `mark` for this thread.
    pub fn reach(mark: Mark) {
        REACHED.with(|reached| {
            let count = &reached[mark as usize];
            count.set(count.get() + 1);
        });
    }

    /// How often this thread has reached `mark` since the last [`take`].
    #[must_use]
    pub fn reached(mark: Mark) -> u64 {
        REACHED.with(|reached| reached[mark as usize].get())
    }

    /// Returns and resets this thread's counts, by mark name.
    #[must_use]
    pub fn take() -> Vec<(&'static str, u64)> {
        REACHED.with(|reached| {
            let counts = Mark::ALL.iter().zip(reached);
            counts.map(|((_, name), count)| (*name, count.take())).collect()
        })
    }

    /// The guard behind `reaches!`. Asserts on drop that its mark was reached.
    #[derive(Debug)]
    pub struct Reaches(pub Mark);

    impl Drop for Reaches {
        fn drop(&mut self) {
            // Do not mask the panic of a test that is already failing.
            assert!(
                reached(self.0) > 0 || std::thread::panicking(),
                "{:?} was not reached",
                self.0
            );
        }
    }
}

#[cfg(any(test, feature = "marks"))]
pub use counts::{Reaches, reach, reached, take};

/// Does nothing, because marks are not counted in this build.
#[cfg(not(any(test, feature = "marks")))]
pub const fn reach(_mark: Mark) {}

/// Records that a mark was reached, optionally only if a condition holds.
#[macro_export]
macro_rules! sometimes {
    ($mark:ident) => {
        $crate::marks::reach($crate::marks::Mark::$mark)
    };
    ($condition:expr, $mark:ident) => {
        if $crate::marks::COUNTED && $condition {
            $crate::marks::reach($crate::marks::Mark::$mark);
        }
    };
}
pub use sometimes;

/// Asserts that the enclosing test reaches the given marks before it ends.
#[cfg(any(test, feature = "marks"))]
#[macro_export]
macro_rules! reaches {
    ($($mark:ident),+) => {
        let _reaches = [$($crate::marks::Reaches($crate::marks::Mark::$mark)),+];
    };
}
#[cfg(any(test, feature = "marks"))]
pub use reaches;

#[cfg(test)]
mod tests;
