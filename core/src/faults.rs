//! Deliberate bugs (*mutants*) that verify that the simulator and the model checker can detect
//! them.
//!
//! They can be enabled only in a build with `--cfg quorate_faults`. In any other build [`active`]
//! is the constant `false`, and the code is compiled out.

/// A deliberate bug that can be enabled for mutation testing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Fault {
    /// Messages are sent before the state that they report is durable.
    SendBeforePersist = 1,
    /// A leader commits an entry from an earlier term by counting acknowledgements.
    CommitOldTerm,
    /// Voters change without joint consensus.
    SingleStepChange,
    /// The tie-breaker also gets extra weight when the number of voters is odd.
    TieBreakAtOddSizes,
    /// The tie-breaker is taken from the cluster configuration instead of the log.
    TieBreakerFromConfig,
    /// Learners count towards quorums.
    LearnerCounted,
    /// The vote is not restored after a restart.
    VoteForgotten,
    /// A truncated membership entry stays in effect.
    MembershipNotReverted,
    /// A leader removes a server before the removal is committed.
    RemovalWithoutQuorum,
    /// A node announces a new cluster before the bootstrap is durable.
    BootstrapNotPersisted,
    /// A copy goes online before it has caught up.
    OnlineBeforeCaughtUp,
    /// An owner acknowledges a write when it is appended, before it is committed.
    ReplyBeforeCommit,
    /// An open transaction survives the end of the term in which it ran.
    OpenBatchSurvivesTerm,
    /// An owner executes transactions before it has applied all entries, including one of its own
    /// term.
    ExecuteBeforeOwnTerm,
    /// The write quorum is computed over the live voters only.
    WriteQuorumOfLiveVoters,
    /// A voter whose copy is not online loses its vote.
    OfflineCopyLosesVote,
    /// A shard's log is bootstrapped again although it exists in the log store.
    ShardBootstrappedTwice,
    /// An unavailable static owner is replaced in the cluster configuration.
    StaticOwnerReassigned,
    /// Replicas count towards the write quorum.
    ReplicaCounted,
    /// A shard's log is compacted past the copy's durable position.
    CompactedPastSynced,
    /// The live copy is archived before the record of its replacement is durable.
    OldCopyArchivedFirst,
    /// A follower accepts entries although the preceding entry has a different term.
    DeltaFromDivergedHistory,
    /// A single-server cluster dissolves without sealing the shards to be imported.
    ImportUnsealed,
    /// An import is repeated at every restart, although the shard's log has started.
    ImportRepeated,
    /// A snapshot omits the session table.
    SessionsLostInSnapshot,
    /// A request in an expired session is executed.
    ExpiredSessionExecuted,
    /// A duplicate of a request in the open batch is executed again.
    OpenDuplicateExecuted,
    /// A copy that applies the log ignores the entries' session updates.
    SessionsLostInDelta,
    /// A session from another cluster is accepted if its ID matches a local one.
    SessionOfAnotherCluster,
    /// A client retries a request with a new sequence number.
    RetryWithNewSequence,
    /// A node serves a read from a position below its read watermark.
    ReadWatermarkIgnored,
    /// An interactive transaction survives the end of the term in which it began.
    InteractiveSurvivesTerm,
    /// An interactive transaction never times out while it receives statements.
    InteractiveWithoutLimit,
    /// A client accepts a layout with an older configuration version.
    OlderLayoutAccepted,
    /// An owner serves linearizable reads without confirming its leadership with a quorum.
    ReadIndexSkipped,
    /// A client forgets its observed positions when it fails over.
    TokenIgnoredAfterSwitch,
    /// A client treats a reply on a closed connection as the response to its oldest request.
    ReplyOfEarlierConnection,
    /// A server that runs an older release is sent packets that it cannot decode.
    SentToOlderRelease,
}

impl Fault {
    /// Every fault with its command-line name.
    pub const ALL: [(Self, &'static str); 38] = [
        (Self::SendBeforePersist, "send-before-persist"),
        (Self::CommitOldTerm, "commit-old-term"),
        (Self::SingleStepChange, "single-step-change"),
        (Self::TieBreakAtOddSizes, "tie-break-at-odd-sizes"),
        (Self::TieBreakerFromConfig, "tie-breaker-from-config"),
        (Self::LearnerCounted, "learner-counted"),
        (Self::VoteForgotten, "vote-forgotten"),
        (Self::MembershipNotReverted, "membership-not-reverted"),
        (Self::RemovalWithoutQuorum, "removal-without-quorum"),
        (Self::BootstrapNotPersisted, "bootstrap-not-persisted"),
        (Self::OnlineBeforeCaughtUp, "online-before-caught-up"),
        (Self::ReplyBeforeCommit, "reply-before-commit"),
        (Self::OpenBatchSurvivesTerm, "open-batch-survives-term"),
        (Self::ExecuteBeforeOwnTerm, "execute-before-own-term"),
        (Self::WriteQuorumOfLiveVoters, "write-quorum-of-live-voters"),
        (Self::OfflineCopyLosesVote, "offline-copy-loses-vote"),
        (Self::ShardBootstrappedTwice, "shard-bootstrapped-twice"),
        (Self::StaticOwnerReassigned, "static-owner-reassigned"),
        (Self::ReplicaCounted, "replica-counted"),
        (Self::CompactedPastSynced, "compacted-past-synced"),
        (Self::OldCopyArchivedFirst, "old-copy-archived-first"),
        (Self::DeltaFromDivergedHistory, "delta-from-diverged-history"),
        (Self::ImportUnsealed, "import-unsealed"),
        (Self::ImportRepeated, "import-repeated"),
        (Self::SessionsLostInSnapshot, "sessions-lost-in-snapshot"),
        (Self::ExpiredSessionExecuted, "expired-session-executed"),
        (Self::OpenDuplicateExecuted, "duplicate-in-the-open-batch"),
        (Self::SessionsLostInDelta, "sessions-lost-in-delta"),
        (Self::SessionOfAnotherCluster, "session-of-another-cluster"),
        (Self::RetryWithNewSequence, "retry-with-a-new-sequence"),
        (Self::ReadWatermarkIgnored, "read-watermark-ignored"),
        (Self::InteractiveSurvivesTerm, "interactive-survives-term"),
        (Self::InteractiveWithoutLimit, "interactive-without-a-limit"),
        (Self::OlderLayoutAccepted, "older-layout-accepted"),
        (Self::ReadIndexSkipped, "read-index-skipped"),
        (Self::TokenIgnoredAfterSwitch, "token-ignored-after-switch"),
        (Self::ReplyOfEarlierConnection, "reply-of-an-earlier-connection"),
        (Self::SentToOlderRelease, "sent-to-an-older-release"),
    ];
}

#[cfg(quorate_faults)]
impl Fault {
    /// The fault's command-line name.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::ALL.iter().find(|(fault, _)| *fault == self).map_or("", |(_, name)| name)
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
static ACTIVE: core::sync::atomic::AtomicU8 = core::sync::atomic::AtomicU8::new(0);

/// Enables one fault for the whole process, or none.
#[cfg(quorate_faults)]
pub fn set(fault: Option<Fault>) {
    ACTIVE.store(fault.map_or(0, |f| f as u8), core::sync::atomic::Ordering::SeqCst);
}

/// Whether `fault` is enabled.
#[cfg(quorate_faults)]
pub fn active(fault: Fault) -> bool {
    ACTIVE.load(core::sync::atomic::Ordering::SeqCst) == fault as u8
}

/// Whether `fault` is enabled. Always false in this build.
#[cfg(not(quorate_faults))]
pub(crate) const fn active(_fault: Fault) -> bool {
    false
}
