//! The message and the next step of each condition.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use super::cause::{Cause, ExpiringToken, MissingVoters};
use super::condition::Subject;
use crate::configuration::{Ailment, Rejection};
use crate::shard::WriteWait;
use crate::wording;
use crate::{RecoveryAdvice, State};

/// The maximum number of peer addresses in a message.
const ADDRESSES_NAMED: usize = 8;

/// The problem and the next step, each without a final period.
pub(super) fn describe(subject: &Subject, cause: &Cause) -> (String, String) {
    let unwritable = |why: String| format!("{subject} is not writable: {why}");
    match cause {
        Cause::LogDamaged => (
            format!("part of the log of {subject} is unreadable, so it does not vote"),
            "Keep its data directory: it rejoins by itself once the other servers have a quorum in \
             every log. If this persists, they have none, and `quorate status` on an undamaged \
             server names the next step; if there is no such server, see `quorate recover --help`"
                .to_owned(),
        ),
        Cause::LogConflict { seen_by, log, entry } => (
            format!(
                "{subject} and {seen_by} have committed different entries at index {entry} of \
                 {log}, because a restored or cloned data directory took part in a quorum. Each \
                 may hold acknowledged writes that the other lacks"
            ),
            "Stop the applications, keep every data directory, and choose one side as described \
             under \"Conflicting logs\" in docs/operations/recovery.md"
                .to_owned(),
        ),
        Cause::Removed { needed_by } => (
            match needed_by.is_empty() {
                true => format!("an operator removed {subject} from the cluster"),
                false => format!(
                    "an operator removed {subject} from the cluster, but it keeps voting for {}, \
                     which would otherwise lose quorum",
                    needed_by.join(", ")
                ),
            },
            "Start any servers that are down; it stops by itself when it is no longer needed".into(),
        ),
        Cause::NoQuorum { details } => (
            format!("{details}. Servers, databases and users cannot be changed"),
            match (&details.advice, details.missing.is_empty()) {
                (Some(advice), _) => wording::recovery(advice),
                (None, true) => "If this persists, check the network between the voters and the \
                                 latency of their disks"
                    .to_owned(),
                (None, false) => {
                    format!("Check the network between this node and {}", details.missing.join(", "))
                }
            },
        ),
        Cause::JoinWithoutQuorum { advice } => {
            (format!("{subject} cannot join a cluster without a quorum"), wording::recovery(advice))
        }
        // `quorate merge` would be refused for the same reason.
        Cause::Split {
            other,
            obstacle: Some(why @ (Rejection::VersionsDiffer { .. } | Rejection::DuplicateName { .. })),
            ..
        } => (
            format!("cluster {} has the same group name. Both keep serving", other.short()),
            format!("They cannot merge yet: {}", wording::rejection(why)),
        ),
        Cause::Split { other, is_predecessor: true, .. } => (
            format!("servers of cluster {}, from which this one was recovered, are running", other.short()),
            "Stop them, or upgrade them: this release stops by itself, and says how to save their data \
             and how to rejoin"
                .to_owned(),
        ),
        Cause::Split { other, obstacle, seen_by, .. } => {
            let other = other.short();
            let why = obstacle.as_ref().map(wording::rejection);
            let why = why.as_deref().unwrap_or(
                "both hold databases, and neither is a single server that has looked for the other",
            );
            (
                format!(
                    "cluster {other} has the same group name but was not merged automatically: \
                     {why}. Both keep serving"
                ),
                format!(
                    "To dissolve this cluster, archiving its conflicting databases and importing \
                     the rest, run `quorate merge --into {other} --yes --data DIR` on {seen_by}. To keep \
                     this cluster's databases instead, see `quorate status` on the other cluster"
                ),
            )
        }
        Cause::JoinRefused { reason } => (
            format!("the cluster does not admit {subject}: {}", wording::rejection(reason)),
            "Correct that; the node keeps trying".to_owned(),
        ),
        Cause::NotMember { state } => {
            let (what, next_step) = match state {
                State::Discovering | State::Founding | State::Joining => (
                    "has not joined a cluster yet",
                    "If this persists, check that it can reach the other servers",
                ),
                State::Returning | State::Member => (
                    "has restarted and is waiting for another member to accept it back",
                    "If this persists, start the other servers and check that it can reach them",
                ),
                State::Leaving | State::Left => ("is shutting down", "Wait until it has stopped"),
            };
            (format!("{subject} {what}"), next_step.to_owned())
        }
        Cause::ConfigurationBehind => (
            format!("{subject} is catching up with the cluster configuration"),
            "If this persists and its log is not damaged, check that it can reach the coordinator".to_owned(),
        ),
        Cause::MergePending => (
            format!("{subject} is checking whether a cluster has newer copies of its databases"),
            "Wait; this takes seconds, and changes nothing unless there is such a cluster".to_owned(),
        ),
        Cause::ServersExpected { missing, expected } => (
            format!("{missing} of the {expected} expected servers have never joined"),
            "Start them; no database can be created until they have joined".to_owned(),
        ),
        Cause::DiscoveryFailing { problem, blocks_bootstrap } => (
            format!("on {subject}, {problem}"),
            match blocks_bootstrap {
                true => "Correct that; the node keeps trying and will not bootstrap a cluster \
                         meanwhile",
                false => "Correct that; the node keeps trying, and cluster membership is not \
                          affected",
            }
            .to_owned(),
        ),
        Cause::ConfigurationDiverged { seen_by } => (
            format!("{subject} and {seen_by} have different configurations of the same version"),
            "Do not finalize an upgrade. Stop the server that differs from the others, run `quorate \
             new-identity` there, start it with their release, and report this as a bug"
                .to_owned(),
        ),
        Cause::UpgradePending { version, remaining } if remaining.is_empty() => (
            format!("all servers support cluster version {version}, and each can still go back"),
            "Run `quorate upgrade finalize` to enable the new features for good".to_owned(),
        ),
        Cause::UpgradePending { version, remaining } => (
            format!("cluster version {version} is not yet supported by {}", remaining.join(", ")),
            "Restart them with the new release, one at a time".to_owned(),
        ),
        Cause::HandshakeRefused { peers } => {
            // Each attempt of a peer comes from another port, which would make it look like many.
            let hosts = BTreeSet::from_iter(peers.iter().map(|address| address.ip()));
            let mut named = Vec::from_iter(hosts.iter().take(ADDRESSES_NAMED).map(|a| a.to_string()));
            if hosts.len() > ADDRESSES_NAMED {
                named.push(format!("and {} more", hosts.len() - ADDRESSES_NAMED));
            }
            (
                format!(
                    "the group, the password or the encryption settings of {subject} differ from \
                     those of a node at {}",
                    named.join(", ")
                ),
                "If they belong to one cluster, make them equal; the nodes keep trying. To join \
                 nodes that were started without a password, pass a copy of their user's \
                 ~/.quorate/password with --password-file"
                    .to_owned(),
            )
        }
        Cause::ServerUnreachable { from } => (
            format!("{subject} is unreachable from {from}"),
            format!("Start {subject} if it is down, or check the network between the two"),
        ),
        Cause::ServerAway { is_removable } => (
            format!("{subject} is down, and still counts towards the quorum"),
            match is_removable {
                true => format!(
                    "Start it, or run `quorate server remove {subject}` if it is gone permanently"
                ),
                false => "Start it".to_owned(),
            },
        ),
        Cause::ServerUnhealthy { ailment, probation_s, is_static_owner } => {
            let (consequence, alternative) = match is_static_owner {
                true => (
                    "It keeps only the shards of which it is the static owner",
                    ", or choose another owner with `quorate server set-owner`",
                ),
                false => ("The other servers take over its shards", ""),
            };
            let check = match ailment {
                Ailment::Process => "CPU limit, memory and hypervisor",
                Ailment::Network => "links (MTU, bandwidth, packet loss) and the pauses",
                Ailment::Storage => "disk",
                Ailment::Crashes => "log and the memory limit",
            };
            (
                format!(
                    "{subject} is unhealthy: {ailment}. {consequence}"
                ),
                format!(
                    "Check the {check} of {subject}{alternative}. It returns to service by itself \
                     once it has recovered and then worked well for {probation_s} s, or when it is \
                     restarted gracefully"
                ),
            )
        }
        Cause::DiskSlow { seconds } => (
            format!("{subject} has been waiting for {seconds} s for its disk"),
            format!("Check the disk of {subject}, or stop that server if the others have a quorum"),
        ),
        Cause::FollowerBehind { owner, entries, seconds } => (
            format!(
                "{subject} has not acknowledged {entries} entries from {owner}; the oldest is \
                 {seconds} s old"
            ),
            format!("Check the disk of {subject} and its link to {owner}"),
        ),
        Cause::DiskLow { free } => (
            format!(
                "{subject} is short of disk space ({} free), so it keeps short logs and yields its \
                 shards to servers with room",
                bytes(*free)
            ),
            "Add space to its disk or remove other programs' files, before it is full".to_owned(),
        ),
        Cause::DiskFull { free, missing } => (
            format!(
                "the disk of {subject} is nearly full ({} free), so its databases cannot grow and \
                 it yields its shards to servers with room",
                bytes(*free)
            ),
            format!(
                "Add at least {} to its disk or remove other programs' files, or run `quorate db \
                 drop` for a database that you do not need",
                bytes(*missing)
            ),
        ),
        Cause::CertificateExpiring { file, expires } => (
            format!("the TLS certificate of {subject} expires at {}", date(*expires)),
            renew_certificate(subject, file),
        ),
        Cause::CertificateExpired { file, expires } => (
            format!(
                "the TLS certificate of {subject} expired at {}, so clients refuse to connect",
                date(*expires)
            ),
            renew_certificate(subject, file),
        ),
        Cause::TokenExpiring { token } | Cause::TokenTemporary { token } => {
            let ExpiringToken { user, name, expires, others } = token;
            let others = match others {
                0 => String::new(),
                _ => format!(", and `quorate user list` shows {others} more that expire soon"),
            };
            (
                format!("the token '{name}' of user '{user}' expires at {}{others}", date(*expires)),
                format!(
                    "If it is needed for longer, give its clients a new one from `quorate user token \
                     add {user}`. Then run `quorate user token drop {user} {name}`"
                ),
            )
        }
        Cause::ShardStuck { details } => (details.problem(), details.choices()),
        Cause::ShardUnserved { servers } => (
            format!("{subject}: all servers with a copy are down: {}", servers.join(", ")),
            format!("Start {}. If their data is permanently lost, see `quorate db recover --help`", servers.join(", ")),
        ),
        Cause::ShardNoQuorum { voters } => {
            (unwritable(missing_voters(voters)), quorum_recovery(subject, voters))
        }
        Cause::ShardNoUsableCopy { unreachable } => (
            format!("{subject}: no reachable copy is complete and open"),
            match unreachable.is_empty() {
                false => format!("Start {}, which may have one", unreachable.join(", ")),
                true => "Correct the faults that are listed for its copies. If no copy is left, \
                         `quorate restore` a backup, after `quorate db recover` if the shard has \
                         no quorum"
                    .to_owned(),
            },
        ),
        Cause::ShardEntryLost { seen_by, entry, voters } => (
            unwritable(format!("no owner, and {seen_by} cannot read entry {entry} of its log")),
            quorum_recovery(subject, voters),
        ),
        Cause::ShardNoOwner { seen_by, voters } => (
            unwritable(format!("{seen_by} reaches a quorum of its voters, but no owner")),
            format!("Start any of {} that is down; otherwise check the network between them, and the \
                 latency of their disks", voters.join(", ")),
        ),
        Cause::WriteQuorumUnmet { needed, voters, missing, .. } if missing.is_empty() => (
            unwritable(format!("{needed} voting copies are required, and it has only {voters}")),
            "Add a master and wait for its copy, or lower writeQuorum with `quorate db config`"
                .to_owned(),
        ),
        Cause::WriteQuorumUnmet { owner, needed, voters, missing } => {
            let missing = missing.join(", ");
            (
                unwritable(format!(
                    "{needed} of its {voters} voting copies are required; missing: {missing}"
                )),
                format!(
                    "Start {missing} if down; otherwise see the other conditions, or check the \
                     network between there and {owner}"
                ),
            )
        }
        Cause::OwnerCopyFailing { owner, fault } => (
            unwritable(format!("the copy of its owner {owner} is failing: {fault}")),
            format!(
                "Check the disk of {owner}, and start any servers that are down so that one can \
                 take over"
            ),
        ),
        Cause::ShardOutOfSpace { servers, admits_deletes } => (
            unwritable(format!("the disk is nearly full on {}", servers.join(", "))),
            match admits_deletes {
                true => "Add disk space there, or delete data: DELETE and DROP TABLE still work, \
                         and later writes reuse the space"
                    .to_owned(),
                false => "Add disk space there, or run `quorate db drop` for a database that you \
                          do not need"
                    .to_owned(),
            },
        ),
        Cause::OwnerNotReady { owner, reason } => (
            unwritable(format!("its owner {owner} is not ready: {reason}")),
            format!("If this persists, check the disks of {owner} and of the other voters"),
        ),
        Cause::WritesWaiting { owner, behind: WriteWait::Transaction, seconds } => (
            format!(
                "writes to {subject} are waiting on {owner} behind an open transaction, and none \
                 has committed for {seconds} s"
            ),
            "Find the holder of the lock with `quorate ps`, and end it with `quorate cancel ID`".to_owned(),
        ),
        Cause::WritesWaiting { owner, behind: WriteWait::Replication, seconds } => (
            format!(
                "writes to {subject} are waiting on {owner}, which has needed over {seconds} s for \
                 a quorum to store one"
            ),
            "Start any servers that are down, and check the others' disks and links".to_owned(),
        ),
        Cause::WritesWaiting { owner, behind: WriteWait::Engine, seconds } => (
            format!("writes to {subject} are waiting on {owner}, which has been busy for {seconds} s"),
            format!(
                "If `quorate ps` shows a long statement, wait for it or end it with `quorate cancel \
                 ID`; otherwise check the disk of {owner}"
            ),
        ),
        Cause::ShardAwaitsRestore => (
            format!("{subject} has had no content since its recovery"),
            format!(
                "If it has a continuous backup, run `quorate db recover {subject}`. Otherwise look for a \
                 copy.sqlite under shards/ and backup/ on its former servers, and run `quorate restore \
                 {subject} FILE`; or drop the database"
            ),
        ),
        Cause::RecoveryFailed { server, reason } => (
            format!("{server} cannot complete the recovery of {subject}: {reason}"),
            format!(
                "If its disk is full or failing, correct that. Otherwise run `quorate db recover \
                 {subject}` again; the other copies have been kept"
            ),
        ),
        Cause::ShardStarting => (
            format!("{subject} is being created, imported or recovered"),
            "If this persists, start the servers that it is placed on, and check their logs".into(),
        ),
        Cause::ShardMoving => (
            unwritable("the database is being moved to another cluster".to_owned()),
            "Wait for the merge to finish, and keep the other cluster running".to_owned(),
        ),
        Cause::StaticOwnerAway { owner } => (
            format!(
                "{subject} rejects inserts: its static owner '{owner}' is unreachable; reads, \
                 updates and deletes still work"
            ),
            format!("Start {owner}, or run `quorate server set-owner {subject} --none`"),
        ),
        Cause::StaticOwnerFull { owner } => (
            format!(
                "{subject} rejects inserts: the disk of its static owner '{owner}' is full; reads, \
                 updates and deletes still work"
            ),
            format!("Add disk space to {owner}, or run `quorate server set-owner {subject} --none`"),
        ),
        Cause::ServersAwaited { servers } => (
            format!("{subject} is placed on servers that have not joined: {}", servers.join(", ")),
            "Start them, or change the placement with `quorate db config`".to_owned(),
        ),
        Cause::TooFewCopies { complete, wanted, awaited } => (
            format!("{subject} has {complete} of its {wanted} copies"),
            restore_redundancy(awaited, None),
        ),
        Cause::TooFewVoters { voting, wanted, zone, awaited } => (
            format!("{subject} has {voting} of its {wanted} voters"),
            restore_redundancy(awaited, zone.as_deref()),
        ),
        Cause::TooFewZones { zones, wanted } => (
            format!("{subject} has copies in only {zones} of {wanted} possible zones"),
            "Its copies spread by themselves, except those that its server list names. If this \
             persists, give each zone a healthy master with enough disk space"
                .to_owned(),
        ),
        Cause::ZoneHoldsQuorum { zone, votes, voters } => (
            format!(
                "{subject} has {votes} of its {voters} voters {}, and no majority without them",
                zone.as_ref().map_or("outside any zone".to_owned(), |it| format!("in zone '{it}'"))
            ),
            match subject {
                Subject::Cluster => "Start masters in further zones, until each zone has fewer than half",
                _ => "Use `quorate db config` to choose a number of copies or a server list that gives \
                      each zone fewer than half",
            }
            .to_owned(),
        ),
        Cause::MoveBlocked { from, to } => (
            format!("{subject} cannot move away from {} without a complete copy on {}", from.join(", "), to.join(", ")),
            "Keep the former servers running. Start the new ones and bring their copies online, or \
             choose others with `quorate db config`"
                .to_owned(),
        ),
        Cause::CopyStalled => (
            format!("the copy of {subject} has made no progress, and no longer counts"),
            "Check that server's disk and log. Another server gets the copy if one can take it".to_owned(),
        ),
        Cause::DrainBlocked { shards, first } => (
            format!("{subject} cannot be drained: {shards} of its copies cannot move, among them {first}"),
            format!(
                "Start any servers that are down, and keep another healthy master with enough disk \
                 space in its zone. Otherwise run `quorate server drain {subject} --cancel`"
            ),
        ),
        Cause::CopiesInDoubt { owner } => (
            unwritable(format!("a copy contradicts that of its owner {owner}")),
            "The copies are being compared, and a majority repairs the others; start any servers \
             that are down"
                .to_owned(),
        ),
        Cause::CopyDamaged { fault } => (
            format!("{subject} is damaged: {fault}"),
            "It is replaced as soon as a server with an intact copy is reachable. If there is none, \
             restore a backup with `quorate restore`; the damaged file is archived"
                .to_owned(),
        ),
        Cause::CopyDisputed { reason } => (
            format!("{subject} is out of use: {reason}"),
            "It is kept unless a majority outvotes it; `quorate verify` shows which copies agree"
                .to_owned(),
        ),
        Cause::CopyNeedsSync { reason } => (
            format!("{subject} needs a full sync: {reason}"),
            "It starts as soon as a donor is available and the copy fits on the disk; if this \
             persists, check that server's free space and disk, and start any servers that are down"
                .to_owned(),
        ),
        Cause::CopySyncing { donor, done, total, rate, seconds_left } => (
            match total {
                0 => format!("{subject} is waiting for {donor} to prepare a snapshot"),
                _ => format!(
                    "{subject} is syncing from {donor}: {} of {} at {}/s{}",
                    bytes(*done),
                    bytes(*total),
                    bytes(*rate),
                    seconds_left.map(|left| format!(", {left} s left")).unwrap_or_default()
                ),
            },
            "Keep both servers running until it has finished".to_owned(),
        ),
        Cause::CopyCatchingUp => (
            format!("{subject} is catching up"),
            "Wait for it before you stop another server".to_owned(),
        ),
        Cause::BackupOfOtherCluster { other } => (
            format!(
                "this cluster is new and empty, but its backup location holds the databases of \
                 cluster {}",
                other.short()
            ),
            format!(
                "Check that the volume of each data directory is mounted; if not, stop all \
                 servers, mount the volumes and start again. If the data is lost, run `quorate \
                 restore-cluster --cluster {}`, with --identity for an encrypted backup. If this \
                 cluster is meant to be new, give it a --backup-to of its own, or create its first database",
                other.short()
            ),
        ),
        Cause::BackupFailing { error } => (
            format!("the backup of {subject} is failing: {error}"),
            "Check the backup store, and any condition of the owner's copy; writes continue, and \
             the owner keeps trying"
                .to_owned(),
        ),
        Cause::BackupManifestFailing { error } => (
            format!("{subject} cannot back up the list of databases and the users: {error}"),
            format!("Check the backup store, and the access of {subject} to it; it keeps trying"),
        ),
        Cause::BackupDown => (
            format!("the backup of {subject} has been failing for more than an hour"),
            "Repair the backup, whose error is listed too. Until then, `quorate backup` writes a file"
                .to_owned(),
        ),
        Cause::BackupRequestFailing { error } => (
            format!("a kind of request that {subject} needs from the backup store fails: {error}"),
            "Check that the bucket or directory exists. Allow the server to list, read, write and delete \
             objects, and to abort multipart uploads. The \
             backup keeps growing while deletes fail. The server tries again within an hour, and when \
             it restarts"
                .to_owned(),
        ),
        Cause::BackupInterrupted => (
            format!(
                "the log of {subject} was compacted before the backup had stored it, so no later \
                 point can be restored until the next snapshot"
            ),
            "The owner takes a snapshot as soon as the backup store works; check the store and the \
             free disk space"
                .to_owned(),
        ),
        Cause::BackupLost { loss } => (
            format!("the backup of {subject} cannot be restored: {loss}"),
            "The owner uploads a replacement. Find out what deletes or changes objects in the \
             store, such as a lifecycle rule; `quorate backups list` shows what is left"
                .to_owned(),
        ),
        Cause::BackupUnreadable { server, reason } => (
            format!("{server} cannot read the backup of {subject}: {reason}"),
            format!(
                "Give every server the same --backup-to, which must be shared if it is a \
                 directory, and permission to read it. If a single object is unreadable, run \
                 `quorate backups snapshot {subject}`"
            ),
        ),
        Cause::ClockWrong { ahead_ms, seen_by, is_outvoted } => {
            let ms = ahead_ms.unsigned_abs();
            let side = if *ahead_ms > 0 { "ahead of" } else { "behind" };
            let is = format!("the clock of {subject} is {}.{} s {side}", ms / 1000, ms % 1000 / 100);
            match (is_outvoted, subject.server() == Some(seen_by)) {
                (true, _) => (
                    format!("{is} the time that the servers agree on, which backups use instead"),
                    format!("Set the clock of {subject}, for example with NTP"),
                ),
                (false, true) => (
                    format!("{is} where it should be, because it has jumped"),
                    format!(
                        "Set it back if it is wrong. If it is right, restart {subject} or wait; \
                         until then `quorate restore --at` warns about new writes"
                    ),
                ),
                (false, false) => (
                    format!("{is} that of {seen_by}, and no third clock decides between them"),
                    format!("Set the clocks of {subject} and {seen_by}, for example with NTP"),
                ),
            }
        }
        Cause::BackupRecipientsDiffer { is_uploading } => (
            format!(
                "the --backup-recipient of {subject} differs from the keys of the cluster's \
                 backup, {}",
                if *is_uploading { "which it uses instead" } else { "so it uploads nothing" }
            ),
            format!(
                "Check the cluster's keys with `quorate backups recipients`. Restart {subject} \
                 with those, or pass the right keys to that command"
            ),
        ),
        Cause::BackupOff => (
            format!(
                "other servers back up continuously, but shards are not backed up while {subject} \
                 owns them, nor are the list of databases and the users while it is the coordinator"
            ),
            format!("Start {subject} with the same --backup-to"),
        ),
    }
}

/// The server whose data directory `--data DIR` stands for in the next step.
pub(super) fn run_on<'a>(subject: &'a Subject, cause: &'a Cause) -> Option<&'a str> {
    match cause {
        Cause::NoQuorum { details } => recovery_server(details.advice.as_ref()?),
        Cause::JoinWithoutQuorum { advice } => recovery_server(advice),
        Cause::Split { seen_by, is_predecessor: false, .. } => Some(seen_by),
        Cause::LogConflict { .. } => None,
        _ => subject.server(),
    }
}

fn renew_certificate(server: &Subject, file: &str) -> String {
    format!(
        "Replace {file} and its key on {server}, including any intermediate certificate. The node \
         loads them within seconds, without a restart"
    )
}

/// A time in Unix seconds, in the form of RFC 3339.
fn date(seconds: u64) -> String {
    /// The end of the year 9999. Later times have no such form.
    const SECONDS_MAX: u64 = 253_402_300_799;
    let time = UNIX_EPOCH + Duration::from_secs(seconds.min(SECONDS_MAX));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// The next step for a shard that lacks copies or voters.
fn restore_redundancy(awaited: &[String], zone: Option<&str>) -> String {
    let zone = zone.map(|zone| format!(" in zone '{zone}'")).unwrap_or_default();
    let another = format!("another master with enough disk space{zone}");
    match awaited {
        [] => format!("Start {another}, or ask for fewer with `quorate db config`"),
        _ => format!(
            "Make sure that {} can run and catch up, and that no copy there is offline. If a server is lost, \
             start {another}, and replace the lost one with `quorate db config` if the server list names it",
            awaited.join(", ")
        ),
    }
}

fn missing_voters(voters: &MissingVoters) -> String {
    let MissingVoters { total, unreachable, damaged, departed, .. } = voters;
    let list = |label, names: &[String]| {
        (!names.is_empty()).then(|| format!("{label}: {}", names.join(", ")))
    };
    let reasons = [
        list("unreachable", unreachable),
        list("log damaged or missing", damaged),
        (*departed > 0).then(|| format!("removed or replaced: {departed}")),
    ];
    format!(
        "no owner, because it has no quorum without {} of its {total} voters ({})",
        unreachable.len() + damaged.len() + departed,
        Vec::from_iter(reasons.into_iter().flatten()).join("; ")
    )
}

fn quorum_recovery(subject: &Subject, voters: &MissingVoters) -> String {
    let start = format!("Start {}, or repair the network", voters.unreachable.join(", "));
    let recover =
        format!("run `quorate db recover {subject}` to continue from the best remaining copy");
    match (voters.may_return, voters.is_recoverable.then_some(recover)) {
        (true, None) => start,
        (true, Some(recover)) => format!("{start}. If their data is permanently lost, {recover}"),
        (false, Some(recover)) => format!("It cannot elect one by itself: {recover}"),
        (false, None) => "It cannot elect one by itself: start all servers that are down, and see \
                          `quorate recover --help`"
            .to_owned(),
    }
}

/// A size in binary units, such as `1.50 MiB`.
pub(super) fn bytes(count: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    match count.checked_ilog2().map(|bits| bits / 10) {
        None | Some(0) => format!("{count} B"),
        Some(power) => {
            let size = count as f64 / (1_u64 << (10 * power)) as f64;
            format!("{size:.2} {}", UNITS[power as usize - 1])
        }
    }
}

/// The server on which to run the command that [`wording::recovery`] names.
fn recovery_server(advice: &RecoveryAdvice) -> Option<&str> {
    match advice.recovered_as {
        Some(_) => Some(&advice.adviser),
        None => advice.survivors.first().map(String::as_str),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterId, ClusterVersion};

    #[test]
    fn clusters_that_cannot_merge_are_not_advised_to() {
        let next_step = |obstacle| {
            let split = Cause::Split {
                other: ClusterId(1),
                is_predecessor: false,
                obstacle,
                seen_by: "n1".into(),
            };
            describe(&Subject::Cluster, &split).1
        };
        assert!(next_step(None).contains("`quorate merge"));
        let (older, newer) = (ClusterVersion(1), ClusterVersion(2));
        let advice = next_step(Some(Rejection::VersionsDiffer { older, newer }));
        assert!(
            advice.contains("`quorate upgrade finalize`") && !advice.contains("`quorate merge")
        );
        let (name, holder) = ("n1".to_owned(), "10.0.0.1:2434".parse().unwrap());
        let advice = next_step(Some(Rejection::DuplicateName { name, holder }));
        assert!(advice.contains("--name") && !advice.contains("`quorate merge"));
    }
}
