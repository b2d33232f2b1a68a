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
    ($($(#[$doc:meta])* $name:ident $({ $($field:ident: $type:ty),* })? => $kind:expr, $meaning:literal;)*) => {
        /// The problem, with the facts that the message needs. Servers are identified by name.
        #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
        #[allow(missing_docs, reason = "each variant describes its fields")]
        pub enum Cause {
            $($(#[$doc])* $name $({ $($field: $type),* })?,)*
        }

        impl Cause {
            /// The kinds of all causes. Conditions of equal severity are listed in this order.
            pub const KINDS: &[Kind] = &[$($kind),*];
            /// A description of each of those for the manual, with links from `docs/reference`.
            pub const MEANINGS: &[&str] = &[$($meaning),*];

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
        => Kind::new(Critical, "log_damaged", "DAMAGED").blocking(&[Readiness]),
        "Part of a node's [log is unreadable](../operations/recovery.md#damaged-log).";
    /// Server: it and the server `seen_by` have committed different entries at `entry` of `log`.
    LogConflict { seen_by: String, log: String, entry: u64 }
        => Kind::new(Critical, "log_conflict", "CONFLICT"),
        "Two nodes have [committed different \
         entries](../operations/recovery.md#conflicting-logs).";
    /// Server: it and the server `seen_by` have derived different configurations from the same log.
    ConfigurationDiverged { seen_by: String }
        => Kind::new(Critical, "configuration_diverged", "CONFLICT"),
        "Two nodes have derived different configurations from one log.";
    /// Cluster: some servers support the next cluster `version`, and those in `remaining` do not.
    UpgradePending { version: ClusterVersion, remaining: Vec<String> }
        => Kind::new(Info, "upgrade_pending", "UPGRADE").unshared(),
        "An [upgrade](../operations/upgrade.md) has begun and is not finalized.";
    /// Server: an operator removed it, but the logs in `needed_by` still need its vote.
    Removed { needed_by: Vec<String> }
        => Kind::new(Warning, "removed", "REMOVED").blocking(&[Readiness]).unshared(),
        "This node was removed, and stops when no log needs its vote.";
    /// Cluster: the configuration log has no leader.
    NoQuorum { details: NoQuorum }
        => Kind::new(Critical, "no_quorum", "NoQuorum").blocking(&[Writes]).unshared(),
        "Too few nodes are running to change the cluster, for example to create a database. See \
         [Lost quorum](../operations/recovery.md#lost-quorum).";
    /// Server: it cannot join, because the cluster that it found has no quorum.
    JoinWithoutQuorum { advice: RecoveryAdvice }
        => Kind::new(Critical, "join_without_quorum", "NoQuorum").unshared(),
        "This node found a cluster that has no quorum to admit it.";
    /// Cluster: the `other` cluster of the group, seen by the server `seen_by`, cannot be merged.
    /// It `is_predecessor` if this cluster was recovered from it.
    Split { other: ClusterId, is_predecessor: bool, obstacle: Option<Rejection>, seen_by: String }
        => Kind::new(Critical, "split", "SPLIT"),
        "Two clusters of one group [cannot merge](../operations/recovery.md#two-clusters).";
    /// Server: the cluster rejects its request to join.
    JoinRefused { reason: Rejection }
        => Kind::new(Critical, "join_refused", "JOIN REFUSED").blocking(&[Readiness]).unshared(),
        "The cluster rejected this node, for the reason given.";
    /// Server: it is starting or stopping.
    NotMember { state: State }
        => Kind::new(Info, "not_member", "NOT A MEMBER").blocking(&[Readiness]).delayed().unshared(),
        "This node is starting, waiting to be accepted back, or stopping.";
    /// Server: its configuration predates its start or its return.
    ConfigurationBehind
        => Kind::new(Info, "configuration_behind", "RETURNING").blocking(&[Readiness]).delayed(),
        "A node is catching up with the cluster configuration.";
    /// Server: it is alone, and may be about to replace its databases with another cluster's.
    MergePending
        => Kind::new(Info, "merge_pending", "JOINING").blocking(&[Readiness]).unshared(),
        "This single node may yet replace its databases with a cluster's.";
    /// Cluster: `missing` of the `expected` initial servers have never joined.
    ServersExpected { missing: u32, expected: u32 }
        => Kind::new(Warning, "servers_expected", "EXPECT").blocking(&[Readiness]).unshared(),
        "Fewer nodes than `--expect` have joined.";
    /// Server: one of its discovery sources does not work.
    DiscoveryFailing { problem: String, blocks_bootstrap: bool }
        => Kind::new(Warning, "discovery_failing", "DISCOVERY"),
        "A [discovery source](../operations/troubleshooting.md#nodes-do-not-form-a-cluster) is \
         failing.";
    /// Server: its handshakes with `peers` failed recently.
    HandshakeRefused { peers: Vec<SocketAddr> }
        => Kind::new(Warning, "handshake_refused", "REFUSED"),
        "A peer has a different group, password or encryption settings.";
    /// Server: it is recorded as online, but the server `from` cannot reach it.
    ServerUnreachable { from: String }
        => Kind::new(Warning, "server_unreachable", "NO CONTACT").delayed(),
        "One node cannot reach another that is not recorded as down.";
    /// Server: it is recorded as down. It `is_removable` if no log needs it for a quorum.
    ServerAway { is_removable: bool }
        => Kind::new(Warning, "server_away", "AWAY").unshared(),
        "A node is down and still counts towards the quorum. Start it, or [replace \
         it](../operations/nodes.md#replace-a-dead-node).";
    /// Server: it is unhealthy because of `ailment`, and must work well for
    /// `probation_s` seconds. It keeps the shards of which it `is_static_owner`.
    ServerUnhealthy { ailment: Ailment, probation_s: u64, is_static_owner: bool }
        => Kind::new(Warning, "server_unhealthy", "UNHEALTHY").blocking(&[Readiness]).unshared(),
        "A node is [much slower than the others](../operations/recovery.md#slow-node), keeps \
         crashing, or has not yet worked well for long enough. It stays ready if no other node is \
         healthy.";
    /// Server: a read, or a write to its log, has not finished within `seconds`.
    DiskSlow { seconds: u64 }
        => Kind::new(Warning, "disk_slow", "SLOW DISK"),
        "A read from a node's disk, or a write to its log, has taken more than a second, and the \
         node is not `UNHEALTHY`.";
    /// Server: it has left entries from `owner` unacknowledged for `seconds`.
    FollowerBehind { owner: String, entries: u64, seconds: u64 }
        => Kind::new(Warning, "follower_behind", "BEHIND"),
        "A node has left entries unacknowledged for more than a second.";
    /// Server: its disk has only `free` bytes, so it retains less of its logs than configured.
    DiskLow { free: u64 }
        => Kind::new(Warning, "disk_low", "DISK").delayed(),
        "A node is [short of disk space](../operations/recovery.md#full-disk). It keeps short \
         logs and transfers its shards to other nodes.";
    /// Server: its disk has only `free` bytes, and needs `missing` more before databases can grow.
    DiskFull { free: u64, missing: u64 }
        => Kind::new(Critical, "disk_full", "DISK"),
        "A node's [disk is full](../operations/recovery.md#full-disk), so its databases cannot \
         grow.";
    /// Server: a certificate in its `file` `expires` soon. The time is in Unix seconds.
    CertificateExpiring { file: String, expires: u64 }
        => Kind::new(Warning, "certificate_expiring", "CERTIFICATE"),
        "A certificate in a node's `--tls-cert` file expires within two weeks.";
    /// Server: a certificate in its `file` was valid until `expires`, in Unix seconds.
    CertificateExpired { file: String, expires: u64 }
        => Kind::new(Critical, "certificate_expired", "CERTIFICATE"),
        "A node's certificate has expired, so clients refuse that node. Commands with `--data` \
         still work.";
    /// Cluster: a `token` that was issued for a long time expires soon.
    TokenExpiring { token: ExpiringToken }
        => Kind::new(Warning, "token_expiring", "TOKEN").unshared(),
        "A user's token expires within two weeks.";
    /// Cluster: a `token` was issued for a short time.
    TokenTemporary { token: ExpiringToken }
        => Kind::new(Info, "token_temporary", "TOKEN").unshared(),
        "A token that was issued for at most two weeks expires within two weeks.";

    // Shards.

    /// Shard: no reachable copy can apply its log, or its copies differ without a majority.
    ShardStuck { details: StuckShard }
        => Kind::new(Critical, "shard_stuck", "STUCK").blocking(&[Writes, Reads]).unshared(),
        "No copy can apply a committed entry, or the [copies differ without a \
         majority](../operations/recovery.md#stuck-shard).";
    /// Shard: all `servers` with a copy are down.
    ShardUnserved { servers: Vec<String> }
        => Kind::new(Critical, "shard_unserved", "UNSERVED").blocking(&[Writes, Reads]).unshared(),
        "All nodes with a copy are down.";
    /// Shard: it cannot elect an owner, because too many of its voters are missing.
    ShardNoQuorum { voters: MissingVoters }
        => Kind::new(Critical, "shard_no_quorum", "WRITES").blocking(&[Writes, LinearizableReads]),
        "Too many of the shard's voters are unreachable, damaged or gone to elect an owner.";
    /// Shard: no reachable copy is complete and open. The servers in `unreachable` may have one.
    ShardNoUsableCopy { unreachable: Vec<String> }
        => Kind::new(Critical, "shard_no_usable_copy", "UNSERVED")
            .blocking(&[Writes, Reads]).delayed().unshared(),
        "No reachable copy is complete and open.";
    /// Shard: it has no owner, and the server `seen_by` cannot lead because it cannot read `entry`.
    ShardEntryLost { seen_by: String, entry: u64, voters: MissingVoters }
        => Kind::new(Critical, "shard_entry_lost", "WRITES")
            .blocking(&[Writes, LinearizableReads]).delayed(),
        "No owner can be elected, because an entry that may be committed is \
         [unreadable](../operations/recovery.md#damaged-log).";
    /// Shard: the server `seen_by` reaches a quorum of its `voters`, but knows no owner.
    ShardNoOwner { seen_by: String, voters: Vec<String> }
        => Kind::new(Critical, "shard_no_owner", "WRITES")
            .blocking(&[Writes, LinearizableReads]).delayed(),
        "Enough voters are reachable, but no owner is: check the network and the disks.";
    /// Shard: a write needs `needed` of its `voters`, and the `owner` cannot replicate to the `missing`.
    WriteQuorumUnmet { owner: String, needed: usize, voters: usize, missing: Vec<String> }
        => Kind::new(Critical, "write_quorum_unmet", "WRITES").blocking(&[Writes]),
        "The owner reaches fewer copies than `writeQuorum` requires. A copy that needs a full \
         sync does not count.";
    /// Shard: the copy of its `owner` cannot be written, because of `fault`.
    OwnerCopyFailing { owner: String, fault: String }
        => Kind::new(Critical, "owner_copy_failing", "WRITES").blocking(&[Writes]),
        "The owner cannot write its copy, and no other node has taken over.";
    /// Shard: it needs `servers` whose disks are full. It `admits_deletes` if they have a reserve.
    ShardOutOfSpace { servers: Vec<String>, admits_deletes: bool }
        => Kind::new(Critical, "shard_out_of_space", "WRITES").blocking(&[Writes]),
        "No quorum of the shard has [disk space](../operations/recovery.md#full-disk) for more \
         data.";
    /// Shard: its `owner` has not finished taking it over or handing it on.
    OwnerNotReady { owner: String, reason: String }
        => Kind::new(Critical, "owner_not_ready", "WRITES").blocking(&[Writes]).delayed(),
        "A change of owner does not complete.";
    /// Shard: a copy contradicts that of its `owner`, which runs no writes until a comparison ends.
    CopiesInDoubt { owner: String }
        => Kind::new(Critical, "copies_in_doubt", "WRITES").blocking(&[Writes]).delayed(),
        "A copy contradicts the owner's, and a comparison has not decided yet.";
    /// Shard: writes are pending at its `owner`, because of something that has lasted for `seconds`.
    WritesWaiting { owner: String, behind: WriteWait, seconds: u64 }
        => Kind::new(Warning, "writes_waiting", "WAITING"),
        "Writes wait for a long transaction or statement, a disk that hangs, or slow replication. \
         `quorate ps` shows the holder of the lock.";
    /// Shard: it is being created, imported or recovered, and has no complete copy yet.
    ShardStarting
        => Kind::new(Info, "shard_starting", "UNSERVED").blocking(&[Writes, Reads]).unshared(),
        "The shard is being created, imported or recovered.";
    /// Shard: a recovery has closed its log, and it waits for a file to be restored.
    ShardAwaitsRestore
        => Kind::new(Critical, "shard_awaits_restore", "UNSERVED").blocking(&[Writes, Reads]).unshared(),
        "A [recovery](../operations/recovery.md#after-a-recovery) has left the shard waiting for \
         a file.";
    /// Shard: `server` cannot start the new log that a recovery has given it.
    RecoveryFailed { server: String, reason: String }
        => Kind::new(Critical, "recovery_failed", "UNSERVED").blocking(&[Writes, Reads]),
        "The node that a [recovery](../operations/recovery.md#after-a-recovery) has chosen cannot \
         start the shard.";
    /// Shard: it is sealed, because its database is moving to another cluster.
    ShardMoving
        => Kind::new(Warning, "shard_moving", "WRITES").blocking(&[Writes]),
        "The database is being moved to another cluster.";
    /// Shard: its static `owner` is unreachable.
    StaticOwnerAway { owner: String }
        => Kind::new(Critical, "static_owner_away", "INSERTS").blocking(&[Inserts]),
        "The shard's static owner is unreachable.";
    /// Shard: its static `owner` has handed it to a caretaker, because its disk is full.
    StaticOwnerFull { owner: String }
        => Kind::new(Critical, "static_owner_full", "INSERTS").blocking(&[Inserts]),
        "The disk of the shard's static owner is full.";
    /// Shard: it is placed on `servers` that have not joined.
    ServersAwaited { servers: Vec<String> }
        => Kind::new(Info, "servers_awaited", "AWAITED").unshared(),
        "The shard is placed on nodes that have not joined.";

    // Gaps between the settings and the facts.

    /// Shard: only `complete` of the `wanted` copies are. Those on the `awaited` servers are not.
    TooFewCopies { complete: usize, wanted: usize, awaited: Vec<String> }
        => Kind::new(Warning, "too_few_copies", "COPIES").delayed(),
        "The shard has fewer complete copies than its `copies`.";
    /// Shard: it has only `voting` of the `wanted` voters, which must be in `zone` if it commits there.
    /// The copies of the `awaited` masters are not complete.
    TooFewVoters { voting: usize, wanted: usize, zone: Option<String>, awaited: Vec<String> }
        => Kind::new(Warning, "too_few_voters", "VOTERS").delayed(),
        "Fewer nodes vote on the shard than its settings ask for. With `commitInZone`, only \
         complete copies in that zone count.";
    /// Shard: its copies are in this many `zones`, but could be in `wanted`.
    TooFewZones { zones: usize, wanted: usize }
        => Kind::new(Warning, "too_few_zones", "ZONES").delayed(),
        "The shard's copies are in fewer zones than they could be.";
    /// Cluster or shard: no majority of its `voters` is left without the `votes` in `zone`.
    ZoneHoldsQuorum { zone: Option<String>, votes: usize, voters: usize }
        => Kind::new(Warning, "zone_holds_quorum", "ZONES").delayed(),
        "The voters of the cluster or of a shard span several zones, but one has at least half of \
         them.";
    /// Shard: its votes cannot move `from` their servers, because those in `to` get no copy.
    MoveBlocked { from: Vec<String>, to: Vec<String> }
        => Kind::new(Warning, "move_blocked", "MOVE").delayed(),
        "The shard's former nodes keep their votes, because a new one is down or its copy is \
         offline.";
    /// Copy: it has made no progress for so long that the coordinator has given it up.
    CopyStalled
        => Kind::new(Warning, "copy_stalled", "MOVE"),
        "A new copy has made no progress, and no longer counts.";
    /// Server: it is draining, but this many `shards` cannot move, among them `first`.
    DrainBlocked { shards: usize, first: ShardName }
        => Kind::new(Warning, "drain_blocked", "DRAIN").delayed(),
        "A node is being drained, but no other can take over its copies or votes.";

    // Copies.

    /// Copy: it has `fault`, but stays in use until an intact copy can replace it.
    CopyDamaged { fault: String }
        => Kind::new(Critical, "copy_damaged", "DAMAGED"),
        "A copy [fails a check](../operations/recovery.md#damaged-copy), and no intact one has \
         replaced it yet.";
    /// Copy: it is out of use for `reason`, and is kept until a majority decides against it.
    CopyDisputed { reason: String }
        => Kind::new(Warning, "copy_disputed", "COPY").unshared(),
        "A copy differs from another or has rejected an entry. It is kept, but not used.";
    /// Copy: it cannot catch up from the log, and no transfer is in progress.
    CopyNeedsSync { reason: String }
        => Kind::new(Warning, "copy_needs_sync", "COPY").unshared(),
        "A copy has failed or is too far behind, and waits for a full sync.";
    /// Copy: it has received `done` of `total` bytes from `donor`, at `rate` bytes per second.
    CopySyncing { donor: String, done: u64, total: u64, rate: u64, seconds_left: Option<u64> }
        => Kind::new(Info, "copy_syncing", "COPY").unshared(),
        "A copy is being transferred.";
    /// Copy: it is behind another server's, and the shard is healthy enough for it to catch up.
    CopyCatchingUp
        => Kind::new(Info, "copy_catching_up", "COPY").blocking(&[Readiness]).delayed(),
        "A copy is applying the writes that it missed.";

    // Continuous backup.

    /// Cluster: it has never had a database, but its backup location holds those of the `other`.
    BackupOfOtherCluster { other: ClusterId }
        => Kind::new(Critical, "backup_of_other_cluster", "EMPTY"),
        "The cluster has never had a database, but its backup location holds those of another. \
         Check that the volumes are mounted, or [rebuild the \
         cluster](../operations/disaster-recovery.md#rebuild).";
    /// Shard: its backup reports `error`.
    BackupFailing { error: String }
        => Kind::new(Warning, "backup_failing", "BACKUP FAILING").unshared(),
        "A shard's [continuous backup](../operations/backup.md) reports an error, or the store \
         has not answered for 20 s.";
    /// Server: it is the coordinator, owns no shard, and cannot store a manifest because of `error`.
    BackupManifestFailing { error: String }
        => Kind::new(Warning, "backup_manifest_failing", "BACKUP FAILING"),
        "The coordinator cannot back up the list of databases and the users.";
    /// Shard: its log was compacted before the backup had stored it.
    BackupInterrupted
        => Kind::new(Warning, "backup_interrupted", "BACKUP GAP").unshared(),
        "The log was compacted before the backup had stored it. Ends with the next snapshot.";
    /// Shard: the store has suffered `loss`, and no audit has passed since.
    BackupLost { loss: Loss }
        => Kind::new(Warning, "backup_lost", "BACKUP FAILING").unshared(),
        "An [audit](../reference/backup.md#audits) found a missing, damaged or archived object. \
         The owner replaces it.";
    /// Shard: the `server` that audits its backup cannot read it, because of `reason`.
    BackupUnreadable { server: String, reason: String }
        => Kind::new(Warning, "backup_unreadable", "BACKUP FAILING").unshared(),
        "A node cannot see or read a shard's backup.";
    /// Server: its wall clock is `ahead_ms` ahead of the time that the server `seen_by` goes by. It
    /// `is_outvoted` if another server confirms that time.
    ClockWrong { ahead_ms: i64, seen_by: String, is_outvoted: bool }
        => Kind::new(Warning, "clock_wrong", "CLOCK").delayed().unshared(),
        "The [clock](../reference/backup.md#clocks) of a node that backs up has jumped, or \
         differs from the others.";
    /// Server: it was started with other keys than the cluster has set. If it `is_uploading`, it
    /// uses the cluster's.
    BackupRecipientsDiffer { is_uploading: bool }
        => Kind::new(Warning, "backup_recipients_differ", "BACKUP KEYS"),
        "A node's `--backup-recipient` differs from the [keys of the \
         cluster](../operations/backup.md#encrypt-the-backup).";
    /// Server: other servers back up continuously, but it does not.
    BackupOff
        => Kind::new(Warning, "backup_off", "BACKUP OFF"),
        "A node lacks the `--backup-to` that the others have.";
    /// Shard: its backup has been failing for [`failure_patience`](crate::backup::BackupSettings).
    BackupDown
        => Kind::new(Critical, "backup_down", "BACKUP DOWN").unshared(),
        "A shard's backup has been failing for an hour.";
    /// Server: a kind of request that it needs from the backup store fails with `error`.
    BackupRequestFailing { error: String }
        => Kind::new(Warning, "backup_request_failing", "BACKUP STORE"),
        "The store refuses a kind of request that a node has tried at its start, or a deletion.";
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
