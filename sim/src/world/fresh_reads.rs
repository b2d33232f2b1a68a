//! Checks that a default read at any node sees the writes that were acknowledged before it began.
//!
//! The guarantee has two exceptions: a copy without a working owner serves what it has, and a deposed
//! owner that has not noticed yet knows nothing of its successor's writes. The latter does not apply
//! if the shard's default reads are linearizable, and the former not to a read that refuses it.
//! Whether one applies follows from the injected faults, the disks and the ledgers.

use std::time::Duration;

use quorate_core::Index;
use quorate_core::configuration::{MAIN, ShardQueries as _, ShardRef};
use quorate_core::sql::{Consistency, Op, Reply, Request, Statements};

use super::World;
use super::fault_record::Trouble;
use super::outputs::DeferredCheck;
use super::workload::statement;
use crate::checks::quorum::{copies_needed, is_quorum};
use crate::checks::workloads::{APPENDS, Operation};
use crate::checks::{Ledger, ShardKey};
use crate::clock::millis;
use crate::counts::Count;
use crate::network::MS;
use crate::outcome::CheckResult;

/// Reads wait 1 s for the next owner, on a clock that may be a fifth too fast.
const OWNER_WAIT: u64 = 800 * MS;
/// They wait 10 s on such a clock if their node reaches a quorum.
const ELECTION_WAIT: u64 = 8_000 * MS;
/// That wait ends when only this much of a read's timeout is left.
const READ_RESERVE: u64 = 2_000 * MS;

/// What a default read must see.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FreshRead {
    shard: ShardKey,
    /// The last write that was acknowledged before the read began.
    acknowledged: Index,
    /// The host that received the read.
    host: usize,
    began: u64,
    /// Until when it must wait for an election in which its node reaches a quorum.
    patient_until: u64,
    is_linearizable: bool,
    refuses_stale: bool,
    /// The hosts that may have been replaced as the owner without knowing it, as a bit mask.
    deposed: u32,
}

/// Whether a shard's settings make its default reads linearizable.
pub(super) fn has_linearizable_reads(shard: ShardRef<'_>) -> bool {
    copies_needed(shard.read_quorum(), shard.masters().count()) > 1
}

impl World {
    /// Has a client read its last insertion through any node, before followers can know of the commit.
    pub(super) fn read_back(&mut self, client: usize, key: i64) -> CheckResult {
        let plan = self.clients.plan(client).clone();
        let database = format!("db{}", plan.database);
        let host = self.rng.client.index(self.hosts.len());
        let Some(shard) = self.shard_at(host, &database, plan.shard) else { return Ok(()) };
        let sql = format!("SELECT v FROM {APPENDS} WHERE k = ?");
        let mut request = Request {
            database,
            shard: Some(plan.shard.to_owned()),
            op: Op::Read(Consistency::AsConfigured),
            transaction: Statements::new(vec![statement(sql, &[key])]),
            timeout: Duration::from_millis(plan.timeout_ms),
        };
        request.transaction.refuses_stale = key % 2 == 0;
        let op = (Some(request.op.clone()), request.timeout);
        let mut pending =
            self.pending_request((host, Some(client)), shard, Operation::ReadKey(key), op);
        (pending.fresh, pending.is_extra) = (self.fresh_read(host, &request), true);
        self.deliver_request(host, pending, request).map(drop)
    }

    /// What a request that `host` is about to receive must see, if the guarantee applies to it.
    pub(super) fn fresh_read(&self, host: usize, request: &Request) -> Option<FreshRead> {
        let has_token = match request.op.consistency()? {
            Consistency::AsConfigured => false,
            Consistency::Since(_) => true,
            _ => return None,
        };
        let config = self.config_at(host)?;
        let listed = config.shard(&request.database, request.shard.as_deref().unwrap_or(MAIN))?;
        let shard = (config.cluster, listed.shard.log);
        let ledger = self.checks.shard(shard.0, shard.1)?;
        let acknowledged = self.checks.shard_progress(shard.0, shard.1).acknowledged;
        let deposed = self.logs_on_disk(shard).filter(|(server, log)| {
            let (node, term) = (server.directory.node, log.hard.term);
            // The votes for a candidate may still be on their way.
            let leader = ledger.leaders.get(&term).copied().or(log.hard.vote);
            let (known, _) = ledger.committed_before(term.next()).unwrap_or_default();
            leader == Some(node) && known < acknowledged.min(ledger.commit())
        });
        let patience = (millis(request.timeout) * MS).saturating_sub(READ_RESERVE) / 5 * 4;
        let is_linearizable = has_linearizable_reads(listed);
        let refuses_stale = request.transaction.refuses_stale;
        (is_linearizable || refuses_stale || listed.read_your_writes()).then(|| FreshRead {
            shard,
            acknowledged,
            host,
            began: self.now,
            patient_until: if has_token { 0 } else { self.now + patience },
            is_linearizable,
            refuses_stale,
            deposed: deposed.fold(0, |mask, (server, _)| mask | 1 << server.host),
        })
    }

    /// Queues the check of a read's position.
    pub(super) fn expect_fresh(&mut self, read: Option<FreshRead>, reply: &Reply) {
        if let (Some(read), Reply::Done { at, .. } | Reply::Began { at, .. }) = (read, reply) {
            self.counts.add(Count::FreshReads);
            self.defer(DeferredCheck::FreshRead(read, at.index));
        }
    }

    /// Reports `acknowledged-write-not-read` if a read that saw index `at` is stale without a cause.
    pub(super) fn check_freshness(&mut self, read: &FreshRead, at: Index) -> CheckResult {
        let Err(mut violation) = self.checks.check_fresh_read(read.shard, at, read.acknowledged)
        else {
            return Ok(());
        };
        let ledger = self.checks.shard(read.shard.0, read.shard.1);
        if !read.is_linearizable && ledger.is_some_and(|it| self.may_be_stale(read, at, it)) {
            self.counts.add(Count::StaleReadsExcused);
            return Ok(());
        }
        violation.detail = format!("{}, and no fault explains that: {read:?}", violation.detail);
        Err(violation)
    }

    fn may_be_stale(&self, read: &FreshRead, at: Index, ledger: &Ledger) -> bool {
        let (cluster, log) = read.shard;
        // No one owns a log that an operator has dropped, or has replaced in a recovery.
        let is_given_up = self.checks.is_abandoned(cluster)
            || self.checks.config(cluster).is_some_and(|it| it.is_dropped(log));
        (0..self.hosts.len()).any(|host| {
            let is_deposed = read.deposed & 1 << host != 0;
            // A reply does not name its copy.
            let may_have_run = self.hosts[host].queried_at.get(&log) >= Some(&read.began);
            let may_give_up = may_have_run
                && !read.refuses_stale
                && (is_given_up || self.has_waited(host, read, ledger.committed_at(at)));
            (is_deposed || may_give_up) && (is_given_up || self.may_lack_owner(host, read, ledger))
        })
    }

    /// Whether the copy on `host` can have waited for an owner as long as it must. It had one when it
    /// learned of its last write, which was `committed_at` that time.
    fn has_waited(&self, host: usize, read: &FreshRead, committed_at: Option<u64>) -> bool {
        let had_owner = committed_at.unwrap_or(0);
        // A jump of the clock ends any wait, and a fetched file need not come from an owner.
        if self.hosts[host].jumped_at > had_owner
            || self.faults.had(host, &[Trouble::Transfer], had_owner)
        {
            return true;
        }
        let since = self.aftermath_start(read.began);
        let troubles = [Trouble::Stopped, Trouble::BadLinks, Trouble::Damage];
        let answers = |node| self.has_served((node, host), read.shard, &troubles, since);
        let reaches_quorum = self.directory_of(host).is_some_and(|own| {
            let members = own.written(read.shard.1).and_then(|log| log.membership());
            answers(own.node) && members.is_some_and(|it| is_quorum(it, &answers))
        });
        let expects_owner = host == read.host
            && self.now < read.patient_until
            && reaches_quorum
            && !self.may_split_votes();
        self.now - had_owner >= if expects_owner { ELECTION_WAIT } else { OWNER_WAIT }
    }

    /// Whether a fault or an operator can have kept `host` from a working owner during a read.
    fn may_lack_owner(&self, host: usize, read: &FreshRead, ledger: &Ledger) -> bool {
        // An outage can outlast its fault. Only a commit shows that it has ended.
        let (worked_at, _) = ledger.last_commit_before(read.began).unwrap_or_default();
        let since = self.aftermath_start(worked_at);
        let serves = |node, from| self.has_served((node, from), read.shard, Trouble::ALL, since);
        let is_member =
            |node| ledger.commit_membership.as_ref().is_some_and(|it| it.contains(node));
        if !self.directory_of(host).is_some_and(|it| is_member(it.node) && serves(it.node, host)) {
            return true;
        }
        let (_, term) = ledger.last_commit_before(since).unwrap_or_default();
        let has_quorum = |from| {
            let written =
                self.directory_of(from).and_then(|it| it.written(ledger.log)?.membership());
            let mut memberships = written.into_iter().chain(&ledger.commit_membership);
            memberships.all(|it| is_quorum(it, &|voter| serves(voter, from)))
        };
        let works = |owner| serves(owner, host) && self.hosts_of(owner).all(has_quorum);
        // A minority cannot disturb an owner, but it can delay the election of the next one.
        let had_election = self.logs_on_disk(read.shard).any(|(_, log)| log.hard.term > term);
        !ledger.leaders.range(term..).all(|(_, owner)| works(*owner))
            || had_election
                && (self.may_split_votes()
                    || self.had_troubled_member(read.shard, Trouble::ALL, since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_read_needs_a_fault_between_its_copy_and_the_owner_and_a_wait() {
        let (mut world, shard @ (cluster, log)) = World::after_calm_run();
        let owner =
            world.hosts.iter().position(|it| it.leaderships.contains_key(&log)).expect("an owner");
        let (host, other) = ((owner + 1) % 3, (owner + 2) % 3);
        let ledger = world.checks.shard(cluster, log).expect("a ledger");
        let acknowledged = ledger.content.position().index;
        let at = acknowledged.previous();
        let began = ledger.committed_at(at).expect("it is committed");
        let read = FreshRead {
            shard,
            acknowledged,
            host,
            began,
            patient_until: 0,
            is_linearizable: false,
            refuses_stale: false,
            deposed: 0,
        };
        world.hosts.iter_mut().for_each(|it| it.queried_at.clear());
        world.hosts[host].queried_at.insert(log, began);
        let mut allows = |read: FreshRead, stopped: Option<usize>, waited_ms: u64| {
            (world.now, world.faults) = (began + waited_ms * MS, Default::default());
            stopped.into_iter().for_each(|it| world.faults.note(it, Trouble::Stopped, began));
            world.check_freshness(&read, at).is_ok()
        };
        assert!(allows(read, Some(owner), 1_000));
        assert!(!allows(read, Some(owner), 500));
        assert!(!allows(read, Some(other), 1_000));
        assert!(!allows(read, None, 1_000));
        assert!(!allows(FreshRead { refuses_stale: true, ..read }, Some(owner), 1_000));
        let patient = FreshRead { patient_until: u64::MAX, ..read };
        assert!(!allows(patient, Some(owner), 5_000) && allows(patient, Some(owner), 10_000));
        let misled = FreshRead { deposed: 1 << owner, ..read };
        assert!(allows(misled, Some(owner), 0) && !allows(misled, None, 0));
        assert!(!allows(FreshRead { is_linearizable: true, ..misled }, Some(owner), 1_000));
    }
}
