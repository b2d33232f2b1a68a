//! The table of all causes of a condition.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::condition::Blocked::{Inserts, LinearizableReads, Readiness, Reads, Writes};
use super::condition::ConditionKind as Kind;
use super::condition::Severity::{Critical, Info, Warning};
use super::condition::ShardName;
use crate::backup::Loss;
use crate::configuration::{Ailment, Rejection};
use crate::ids::ClusterId;
use crate::shard::WriteWait;
use crate::version::ClusterVersion;
use crate::{NoQuorum, RecoveryAdvice, State, StuckShard};

/// Declares each cause together with its kind, so that [`Cause::KINDS`] is always complete.
macro_rules! causes {
    ($($(#[$doc:meta])* $name:ident $({ $($field:ident: $type:ty),* })? => $kind:expr;)*) => {
        /// The problem, with the facts that the message needs. Servers are identified by name.
        #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
        #[allow(missing_docs, reason = "each variant describes its fields")]
        pub enum Cause {
            $($(#[$doc])* $name $({ $($field: $type),* })?,)*
        }

        impl Cause {
            /// The kinds of all causes. Conditions of equal severity are listed in this order.
            pub const KINDS: &[Kind] = &[$($kind),*];

            /// The code, severity and effect.
            #[must_use]
            pub fn kind(&self) -> Kind {
                match self {
                    $(Self::$name { .. } => const { $kind },)*
                }
            }
        }
    };
}

causes! {
    // The cluster and its servers.

    /// Server: it has lost records of its log, so it does not vote until it has rejoined.
    LogDamaged
        => Kind::new(Critical, "log_damaged", "DAMAGED").blocking(&[Readiness]);
    /// Server: it and the server `seen_by` have committed different entries at `entry` of `log`.
    LogConflict { seen_by: String, log: String, entry: u64 }
        => Kind::new(Critical, "log_conflict", "CONFLICT");
    /// Server: it and the server `seen_by` have derived different configurations from the same log.
    ConfigurationDiverged { seen_by: String }
        => Kind::new(Critical, "configuration_diverged", "CONFLICT");
    /// Cluster: some servers support the next cluster `version`, and those in `remaining` do not.
    UpgradePending { version: ClusterVersion, remaining: Vec<String> }
        => Kind::new(Info, "upgrade_pending", "UPGRADE").unshared();
    /// Server: an operator removed it, but the logs in `needed_by` still need its vote.
    Removed { needed_by: Vec<String> }
        => Kind::new(Warning, "removed", "REMOVED").blocking(&[Readiness]).unshared();
    /// Cluster: the configuration log has no leader.
    NoQuorum { details: NoQuorum }
        => Kind::new(Critical, "no_quorum", "NoQuorum").blocking(&[Writes]).unshared();
    /// Server: it cannot join, because the cluster that it found has no quorum.
    JoinWithoutQuorum { advice: RecoveryAdvice }
        => Kind::new(Critical, "join_without_quorum", "NoQuorum").unshared();
    /// Cluster: the `other` cluster of the group, seen by the server `seen_by`, cannot be merged.
    /// It `is_predecessor` if this cluster was recovered from it.
    Split { other: ClusterId, is_predecessor: bool, obstacle: Option<Rejection>, seen_by: String }
        => Kind::new(Critical, "split", "SPLIT");
    /// Server: the cluster rejects its request to join.
    JoinRefused { reason: Rejection }
        => Kind::new(Critical, "join_refused", "JOIN REFUSED").blocking(&[Readiness]).unshared();
    /// Server: it is starting or stopping.
    NotMember { state: State }
        => Kind::new(Info, "not_member", "NOT A MEMBER").blocking(&[Readiness]).delayed().unshared();
    /// Server: its configuration predates its start or its return.
    ConfigurationBehind
        => Kind::new(Info, "configuration_behind", "RETURNING").blocking(&[Readiness]).delayed();
    /// Server: it is alone, and may be about to replace its databases with another cluster's.
    MergePending
        => Kind::new(Info, "merge_pending", "JOINING").blocking(&[Readiness]).unshared();
    /// Cluster: `missing` of the `expected` initial servers have never joined.
    ServersExpected { missing: u32, expected: u32 }
        => Kind::new(Warning, "servers_expected", "EXPECT").blocking(&[Readiness]).unshared();
    /// Server: one of its discovery sources does not work.
    DiscoveryFailing { problem: String, blocks_bootstrap: bool }
        => Kind::new(Warning, "discovery_failing", "DISCOVERY");
    /// Server: its handshakes with `peers` failed recently.
    HandshakeRefused { peers: Vec<SocketAddr> }
        => Kind::new(Warning, "handshake_refused", "REFUSED");
    /// Server: it is recorded as online, but the server `from` cannot reach it.
    ServerUnreachable { from: String }
        => Kind::new(Warning, "server_unreachable", "NO CONTACT").delayed();
    /// Server: it is recorded as down. It `is_removable` if no log needs it for a quorum.
    ServerAway { is_removable: bool }
        => Kind::new(Warning, "server_away", "AWAY").unshared();
    /// Server: it is unhealthy because of `ailment`, and must work well for
    /// `probation_s` seconds. It keeps the shards of which it `is_static_owner`.
    ServerUnhealthy { ailment: Ailment, probation_s: u64, is_static_owner: bool }
        => Kind::new(Warning, "server_unhealthy", "UNHEALTHY").blocking(&[Readiness]).unshared();
    /// Server: a read, or a write to its log, has not finished within `seconds`.
    DiskSlow { seconds: u64 }
        => Kind::new(Warning, "disk_slow", "SLOW DISK");
    /// Server: it has left entries from `owner` unacknowledged for `seconds`.
    FollowerBehind { owner: String, entries: u64, seconds: u64 }
        => Kind::new(Warning, "follower_behind", "BEHIND");
    /// Server: its disk has only `free` bytes, so it retains less of its logs than configured.
    DiskLow { free: u64 }
        => Kind::new(Warning, "disk_low", "DISK").delayed();
    /// Server: its disk has only `free` bytes, and needs `missing` more before databases can grow.
    DiskFull { free: u64, missing: u64 }
        => Kind::new(Critical, "disk_full", "DISK");
    /// Server: a certificate in its `file` `expires` soon. The time is in Unix seconds.
    CertificateExpiring { file: String, expires: u64 }
        => Kind::new(Warning, "certificate_expiring", "CERTIFICATE");
    /// Server: a certificate in its `file` was valid until `expires`, in Unix seconds.
    CertificateExpired { file: String, expires: u64 }
        => Kind::new(Critical, "certificate_expired", "CERTIFICATE");
    /// Cluster: a `token` that was issued for a long time expires soon.
    TokenExpiring { token: ExpiringToken }
        => Kind::new(Warning, "token_expiring", "TOKEN").unshared();
    /// Cluster: a `token` was issued for a short time.
    TokenTemporary { token: ExpiringToken }
        => Kind::new(Info, "token_temporary", "TOKEN").unshared();

    // Shards.

    /// Shard: no reachable copy can apply its log, or its copies differ without a majority.
    ShardStuck { details: StuckShard }
        => Kind::new(Critical, "shard_stuck", "STUCK").blocking(&[Writes, Reads]).unshared();
    /// Shard: all `servers` with a copy are down.
    ShardUnserved { servers: Vec<String> }
        => Kind::new(Critical, "shard_unserved", "UNSERVED").blocking(&[Writes, Reads]).unshared();
    /// Shard: it cannot elect an owner, because too many of its voters are missing.
    ShardNoQuorum { voters: MissingVoters }
        => Kind::new(Critical, "shard_no_quorum", "WRITES").blocking(&[Writes, LinearizableReads]);
    /// Shard: no reachable copy is complete and open. The servers in `unreachable` may have one.
    ShardNoUsableCopy { unreachable: Vec<String> }
        => Kind::new(Critical, "shard_no_usable_copy", "UNSERVED")
            .blocking(&[Writes, Reads]).delayed().unshared();
    /// Shard: it has no owner, and the server `seen_by` cannot lead because it cannot read `entry`.
    ShardEntryLost { seen_by: String, entry: u64, voters: MissingVoters }
        => Kind::new(Critical, "shard_entry_lost", "WRITES")
            .blocking(&[Writes, LinearizableReads]).delayed();
    /// Shard: the server `seen_by` reaches a quorum of its `voters`, but knows no owner.
    ShardNoOwner { seen_by: String, voters: Vec<String> }
        => Kind::new(Critical, "shard_no_owner", "WRITES")
            .blocking(&[Writes, LinearizableReads]).delayed();
    /// Shard: a write needs `needed` of its `voters`, and the `owner` cannot replicate to the `missing`.
    WriteQuorumUnmet { owner: String, needed: usize, voters: usize, missing: Vec<String> }
        => Kind::new(Critical, "write_quorum_unmet", "WRITES").blocking(&[Writes]);
    /// Shard: the copy of its `owner` cannot be written, because of `fault`.
    OwnerCopyFailing { owner: String, fault: String }
        => Kind::new(Critical, "owner_copy_failing", "WRITES").blocking(&[Writes]);
    /// Shard: it needs `servers` whose disks are full. It `admits_deletes` if they have a reserve.
    ShardOutOfSpace { servers: Vec<String>, admits_deletes: bool }
        => Kind::new(Critical, "shard_out_of_space", "WRITES").blocking(&[Writes]);
    /// Shard: its `owner` has not finished taking it over or handing it on.
    OwnerNotReady { owner: String, reason: String }
        => Kind::new(Critical, "owner_not_ready", "WRITES").blocking(&[Writes]).delayed();
    /// Shard: a copy contradicts that of its `owner`, which runs no writes until a comparison ends.
    CopiesInDoubt { owner: String }
        => Kind::new(Critical, "copies_in_doubt", "WRITES").blocking(&[Writes]).delayed();
    /// Shard: writes are pending at its `owner`, because of something that has lasted for `seconds`.
    WritesWaiting { owner: String, behind: WriteWait, seconds: u64 }
        => Kind::new(Warning, "writes_waiting", "WAITING");
    /// Shard: it is being created, imported or recovered, and has no complete copy yet.
    ShardStarting
        => Kind::new(Info, "shard_starting", "UNSERVED").blocking(&[Writes, Reads]).unshared();
    /// Shard: a recovery has closed its log, and it waits for a file to be restored.
    ShardAwaitsRestore
        => Kind::new(Critical, "shard_awaits_restore", "UNSERVED").blocking(&[Writes, Reads]).unshared();
    /// Shard: `server` cannot start the new log that a recovery has given it.
    RecoveryFailed { server: String, reason: String }
        => Kind::new(Critical, "recovery_failed", "UNSERVED").blocking(&[Writes, Reads]);
    /// Shard: it is sealed, because its database is moving to another cluster.
    ShardMoving
        => Kind::new(Warning, "shard_moving", "WRITES").blocking(&[Writes]);
    /// Shard: its static `owner` is unreachable.
    StaticOwnerAway { owner: String }
        => Kind::new(Critical, "static_owner_away", "INSERTS").blocking(&[Inserts]);
    /// Shard: its static `owner` has handed it to a caretaker, because its disk is full.
    StaticOwnerFull { owner: String }
        => Kind::new(Critical, "static_owner_full", "INSERTS").blocking(&[Inserts]);
    /// Shard: it is placed on `servers` that have not joined.
    ServersAwaited { servers: Vec<String> }
        => Kind::new(Info, "servers_awaited", "AWAITED").unshared();

    // Gaps between the settings and the facts.

    /// Shard: only `complete` of the `wanted` copies are. Those on the `awaited` servers are not.
    TooFewCopies { complete: usize, wanted: usize, awaited: Vec<String> }
        => Kind::new(Warning, "too_few_copies", "COPIES").delayed();
    /// Shard: it has only `voting` of the `wanted` voters, which must be in `zone` if it commits there.
    /// The copies of the `awaited` masters are not complete.
    TooFewVoters { voting: usize, wanted: usize, zone: Option<String>, awaited: Vec<String> }
        => Kind::new(Warning, "too_few_voters", "VOTERS").delayed();
    /// Shard: its copies are in this many `zones`, but could be in `wanted`.
    TooFewZones { zones: usize, wanted: usize }
        => Kind::new(Warning, "too_few_zones", "ZONES").delayed();
    /// Cluster or shard: no majority of its `voters` is left without the `votes` in `zone`.
    ZoneHoldsQuorum { zone: Option<String>, votes: usize, voters: usize }
        => Kind::new(Warning, "zone_holds_quorum", "ZONES").delayed();
    /// Shard: its votes cannot move `from` their servers, because those in `to` get no copy.
    MoveBlocked { from: Vec<String>, to: Vec<String> }
        => Kind::new(Warning, "move_blocked", "MOVE").delayed();
    /// Copy: it has made no progress for so long that the coordinator has given it up.
    CopyStalled
        => Kind::new(Warning, "copy_stalled", "MOVE");
    /// Server: it is draining, but this many `shards` cannot move, among them `first`.
    DrainBlocked { shards: usize, first: ShardName }
        => Kind::new(Warning, "drain_blocked", "DRAIN").delayed();

    // Copies.

    /// Copy: it has `fault`, but stays in use until an intact copy can replace it.
    CopyDamaged { fault: String }
        => Kind::new(Critical, "copy_damaged", "DAMAGED");
    /// Copy: it is out of use for `reason`, and is kept until a majority decides against it.
    CopyDisputed { reason: String }
        => Kind::new(Warning, "copy_disputed", "COPY").unshared();
    /// Copy: it cannot catch up from the log, and no transfer is in progress.
    CopyNeedsSync { reason: String }
        => Kind::new(Warning, "copy_needs_sync", "COPY").unshared();
    /// Copy: it has received `done` of `total` bytes from `donor`, at `rate` bytes per second.
    CopySyncing { donor: String, done: u64, total: u64, rate: u64, seconds_left: Option<u64> }
        => Kind::new(Info, "copy_syncing", "COPY").unshared();
    /// Copy: it is behind another server's, and the shard is healthy enough for it to catch up.
    CopyCatchingUp
        => Kind::new(Info, "copy_catching_up", "COPY").blocking(&[Readiness]).delayed();

    // Continuous backup.

    /// Cluster: it has never had a database, but its backup location holds those of the `other`.
    BackupOfOtherCluster { other: ClusterId }
        => Kind::new(Critical, "backup_of_other_cluster", "EMPTY");
    /// Shard: its backup reports `error`.
    BackupFailing { error: String }
        => Kind::new(Warning, "backup_failing", "BACKUP FAILING").unshared();
    /// Server: it is the coordinator, owns no shard, and cannot store a manifest because of `error`.
    BackupManifestFailing { error: String }
        => Kind::new(Warning, "backup_manifest_failing", "BACKUP FAILING");
    /// Shard: its log was compacted before the backup had stored it.
    BackupInterrupted
        => Kind::new(Warning, "backup_interrupted", "BACKUP GAP").unshared();
    /// Shard: the store has suffered `loss`, and no audit has passed since.
    BackupLost { loss: Loss }
        => Kind::new(Warning, "backup_lost", "BACKUP FAILING").unshared();
    /// Shard: the `server` that audits its backup cannot read it, because of `reason`.
    BackupUnreadable { server: String, reason: String }
        => Kind::new(Warning, "backup_unreadable", "BACKUP FAILING").unshared();
    /// Server: its wall clock is `ahead_ms` ahead of the time that the server `seen_by` goes by. It
    /// `is_outvoted` if another server confirms that time.
    ClockWrong { ahead_ms: i64, seen_by: String, is_outvoted: bool }
        => Kind::new(Warning, "clock_wrong", "CLOCK").delayed().unshared();
    /// Server: it was started with other keys than the cluster has set. If it `is_uploading`, it
    /// uses the cluster's.
    BackupRecipientsDiffer { is_uploading: bool }
        => Kind::new(Warning, "backup_recipients_differ", "BACKUP KEYS");
    /// Server: other servers back up continuously, but it does not.
    BackupOff
        => Kind::new(Warning, "backup_off", "BACKUP OFF");
    /// Shard: its backup has been failing for [`failure_patience`](crate::backup::BackupSettings).
    BackupDown
        => Kind::new(Critical, "backup_down", "BACKUP DOWN").unshared();
    /// Server: a kind of request that it needs from the backup store fails with `error`.
    BackupRequestFailing { error: String }
        => Kind::new(Warning, "backup_request_failing", "BACKUP STORE");
}

impl Cause {
    /// Whether a node sends it to its peers in a cluster of this version.
    pub(super) fn is_shared_at(&self, version: ClusterVersion) -> bool {
        let is_new = matches!(self, Self::BackupRequestFailing { .. });
        self.kind().is_shared && (!is_new || version >= ClusterVersion::SAFE_DEFAULTS)
    }

    /// Whether the shard is *lost*: it makes no progress until a server returns or an operator acts.
    pub(super) fn is_shard_loss(&self) -> bool {
        matches!(
            self,
            Self::ShardStuck { .. }
                | Self::ShardUnserved { .. }
                | Self::ShardNoQuorum { .. }
                | Self::ShardEntryLost { .. }
        )
    }
}

/// The voters that a shard lacks for a quorum.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MissingVoters {
    /// The number of all voters.
    pub total: usize,
    /// Servers that cannot be reached.
    pub unreachable: Vec<String>,
    /// Servers that do not vote, because their log is damaged or has never reached them.
    pub damaged: Vec<String>,
    /// The number of voters that are no longer servers of the cluster.
    pub departed: usize,
    /// Whether the return of the unreachable servers would restore the quorum.
    pub may_return: bool,
    /// Whether to advise the shard's recovery if they do not return. False if the advice for the whole
    /// cluster applies.
    pub is_recoverable: bool,
}

/// The next of a group of tokens to expire.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExpiringToken {
    /// The user to whom it belongs.
    pub user: String,
    /// Its name among that user's tokens.
    pub name: String,
    /// When it expires, in Unix seconds.
    pub expires: u64,
    /// The number of other tokens in the group.
    pub others: usize,
}
