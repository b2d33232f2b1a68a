//! Deliberate bugs (*mutants*) that verify that the simulator and the model checker can detect
//! them.
//!
//! They can be enabled only in a build with `--cfg quorate_faults`. In any other build [`active`]
//! is the constant `false`, and the code is compiled out.

macro_rules! faults {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// A deliberate bug that can be enabled for mutation testing.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Fault {
            $($(#[$doc])* $variant,)*
        }

        impl Fault {
            /// Every fault with its command-line name, indexed by discriminant.
            pub const ALL: [(Self, &'static str); [$($name),*].len()] =
                [$((Self::$variant, $name),)*];
        }
    };
}

faults! {
    /// Messages are sent before the state that they report is durable.
    SendBeforePersist = "send-before-persist",
    /// A leader commits an entry from an earlier term by counting acknowledgements.
    CommitOldTerm = "commit-old-term",
    /// Voters change without joint consensus.
    SingleStepChange = "single-step-change",
    /// The tie-breaker also gets extra weight when the number of voters is odd.
    TieBreakAtOddSizes = "tie-break-at-odd-sizes",
    /// The tie-breaker is taken from the cluster configuration instead of the log.
    TieBreakerFromConfig = "tie-breaker-from-config",
    /// Learners count towards quorums.
    LearnerCounted = "learner-counted",
    /// The vote is not restored after a restart.
    VoteForgotten = "vote-forgotten",
    /// A truncated membership entry stays in effect.
    MembershipNotReverted = "membership-not-reverted",
    /// A leader removes a server before the removal is committed.
    RemovalWithoutQuorum = "removal-without-quorum",
    /// A node announces a new cluster before the bootstrap is durable.
    BootstrapNotPersisted = "bootstrap-not-persisted",
    /// A copy goes online before it has caught up.
    OnlineBeforeCaughtUp = "online-before-caught-up",
    /// An owner acknowledges a write when it is appended, before it is committed.
    ReplyBeforeCommit = "reply-before-commit",
    /// An open transaction survives the end of the term in which it ran.
    OpenBatchSurvivesTerm = "open-batch-survives-term",
    /// An owner executes transactions before it has applied all entries, including one of its own
    /// term.
    ExecuteBeforeOwnTerm = "execute-before-own-term",
    /// The write quorum is computed over the live voters only.
    WriteQuorumOfLiveVoters = "write-quorum-of-live-voters",
    /// A voter whose copy is not online loses its vote.
    OfflineCopyLosesVote = "offline-copy-loses-vote",
    /// A shard's log is bootstrapped again although it exists in the log store.
    ShardBootstrappedTwice = "shard-bootstrapped-twice",
    /// A server keeps its conditions to itself.
    ConditionsNotShared = "conditions-not-shared",
    /// An unavailable static owner is replaced in the cluster configuration.
    StaticOwnerReassigned = "static-owner-reassigned",
    /// Replicas count towards the write quorum.
    ReplicaCounted = "replica-counted",
    /// A shard's log is compacted past the copy's durable position.
    CompactedPastSynced = "compacted-past-synced",
    /// The live copy is archived before the record of its replacement is durable.
    OldCopyArchivedFirst = "old-copy-archived-first",
    /// A copy that rejects an entry is replaced without a comparison.
    RejectingCopyReplaced = "rejecting-copy-replaced",
    /// A copy that has applied the log outvotes any number of others.
    AppliedCopyAlwaysWins = "applied-copy-always-wins",
    /// A follower accepts entries although the preceding entry has a different term.
    DeltaFromDivergedHistory = "delta-from-diverged-history",
    /// A single-server cluster dissolves without sealing the shards to be imported.
    ImportUnsealed = "import-unsealed",
    /// An import is repeated at every restart, although the shard's log has started.
    ImportRepeated = "import-repeated",
    /// A snapshot omits the session table.
    SessionsLostInSnapshot = "sessions-lost-in-snapshot",
    /// A request in an expired session is executed.
    ExpiredSessionExecuted = "expired-session-executed",
    /// A duplicate of a request in the open batch is executed again.
    OpenDuplicateExecuted = "duplicate-in-the-open-batch",
    /// A copy that applies the log ignores the entries' session updates.
    SessionsLostInDelta = "sessions-lost-in-delta",
    /// A session from another cluster is accepted if its ID matches a local one.
    SessionOfAnotherCluster = "session-of-another-cluster",
    /// A client retries a request with a new sequence number.
    RetryWithNewSequence = "retry-with-a-new-sequence",
    /// A copy serves a default read without catching up with what the owner has acknowledged.
    OwnerPositionIgnored = "owner-position-ignored",
    /// An interactive transaction survives the end of the term in which it began.
    InteractiveSurvivesTerm = "interactive-survives-term",
    /// An interactive transaction never times out while it receives statements.
    InteractiveWithoutLimit = "interactive-without-a-limit",
    /// A client accepts a layout with an older configuration version.
    OlderLayoutAccepted = "older-layout-accepted",
    /// An owner serves linearizable reads without confirming its leadership with a quorum.
    ReadIndexSkipped = "read-index-skipped",
    /// A leader counts a reply to an earlier heartbeat round as confirming a read index.
    StaleRoundConfirmsRead = "stale-round-confirms-read",
    /// A leader that cannot reach a quorum does not step down.
    CheckQuorumSkipped = "check-quorum-skipped",
    /// A caretaker runs transactions with the rights of the static owner.
    CaretakerActsAsOwner = "caretaker-acts-as-owner",
    /// A client forgets its observed positions when it fails over.
    TokenIgnoredAfterSwitch = "token-ignored-after-switch",
    /// A client treats a reply on a closed connection as the response to its oldest request.
    ReplyOfEarlierConnection = "reply-of-an-earlier-connection",
    /// A client continues a replayed transaction although its results differ.
    ReplayNotCompared = "replay-not-compared",
    /// A client replays a transaction whose commit is in doubt, instead of resolving the commit.
    ReplayInDoubtCommit = "replay-of-a-commit-in-doubt",
    /// An owner uploads entries to the backup store before they are committed.
    UncommittedEntriesArchived = "uncommitted-entries-archived",
    /// A new owner continues the backup from its commit index instead of the end of the backup.
    BackupResumedAtCommit = "backup-resumed-at-commit",
    /// An owner does not list the store again after an audit has found a loss.
    BackupLossIgnored = "backup-loss-ignored",
    /// One wall clock decides which backups are old enough to be pruned.
    PrunedByWallClock = "pruned-by-wall-clock",
    /// A copy commits the chunks of a run that has no commit entry.
    AbandonedRunCommitted = "abandoned-run-committed",
    /// A deposed owner does not apply the chunks that it skipped while their transaction was open.
    RunNotReplayed = "run-not-replayed",
    /// A log is compacted up to the last applied chunk instead of the copy's position.
    CompactedIntoRun = "compacted-into-a-run",
    /// A demoted transaction writes although the data that it has read has changed.
    DemotedReadsNotValidated = "demoted-reads-not-validated",
    /// A demoted transaction is validated although some of its reads were too large to record.
    UnrecordedReadsValidated = "unrecorded-reads-validated",
    /// A demoted transaction continues on a snapshot at another position than the one it has read.
    DemotedToLaterSnapshot = "demoted-to-a-later-snapshot",
}

#[cfg(quorate_faults)]
impl Fault {
    /// The fault's command-line name.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

#[cfg(quorate_faults)]
impl core::str::FromStr for Fault {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let known = Self::ALL.iter().find(|(_, known)| *known == name);
        known.map(|(fault, _)| *fault).ok_or_else(|| {
            let names: Vec<&str> = Self::ALL.iter().map(|(_, name)| *name).collect();
            format!("unknown fault '{name}'; expected one of: {}", names.join(", "))
        })
    }
}

#[cfg(quorate_faults)]
/// The discriminant of the enabled fault plus one, or 0 if there is none.
static ACTIVE: core::sync::atomic::AtomicU8 = core::sync::atomic::AtomicU8::new(0);

/// Enables one fault for the whole process, or none.
#[cfg(quorate_faults)]
pub fn set(fault: Option<Fault>) {
    ACTIVE.store(fault.map_or(0, |f| f as u8 + 1), core::sync::atomic::Ordering::SeqCst);
}

/// Whether `fault` is enabled.
#[cfg(quorate_faults)]
pub fn active(fault: Fault) -> bool {
    ACTIVE.load(core::sync::atomic::Ordering::SeqCst) == fault as u8 + 1
}

/// Whether `fault` is enabled. Always false in this build.
#[cfg(not(quorate_faults))]
pub(crate) const fn active(_fault: Fault) -> bool {
    false
}
