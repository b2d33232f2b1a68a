//! Checks that a node through which writes keep failing reports a condition that explains it.
//!
//! Refusals are judged from the replies to clients and from the ledger. A condition counts only if
//! it concerns the shard or a server, and if the injected faults, the workload or the committed
//! configuration bear it out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_node::configuration::{Ailment, MAIN, ShardRef};
use quorate_node::engine::Work;
use quorate_node::raft::Payload;
use quorate_node::shard::{ShardLimits, WriteWait};
use quorate_node::sql::{Op, Outcome, Reply, Request, RequestError, SqlErrorKind};
use quorate_node::{Blocked, Cause, Condition, NodeLimits, ShardName, Subject};
use quorate_node::{Index, LogId, Timings};

use super::clients::PendingRequest;
use super::console::Console;
use super::fault_record::Trouble;
use super::host::Host;
use super::{ProcessId, World};
use crate::checks::ShardKey;
use crate::counts::Count;
use crate::liveness::electability::can_elect;
use crate::outcome::{CheckResult, ensure};
use crate::plan::clock::MS;
use crate::plan::clock::millis;

/// How long writes may fail without an explanation.
const UNEXPLAINED_MAX: u64 = 5_000 * MS;
/// Failures belong to one outage if no more than this passes without a write in flight.
const GAP_MAX: u64 = 1_000 * MS;
/// An outage is forgotten this long after its last failure. Exceeds every client's timeout.
const FORGET_AFTER: u64 = 15_000 * MS;
/// How often the nodes with an outage are asked for their conditions.
const SAMPLE_INTERVAL: u64 = 250 * MS;

/// Consecutive failed writes to one shard through one process, during which the shard neither changed
/// nor rejected a statement.
#[derive(Debug)]
struct Outage {
    /// The shard's last entry with content.
    content: Index,
    last_failure: u64,
    /// When the outage began or was last explained.
    unexplained_since: u64,
    /// [`World::entries_behind`] at the last sample.
    entries_behind: u64,
}

/// The outages in progress.
#[derive(Debug, Default)]
pub(crate) struct Refusals {
    outages: BTreeMap<(ProcessId, ShardKey), Outage>,
    next_sample: u64,
    /// Until when the requests of clients entitle a transaction to the write lock of each shard.
    lockable_until: BTreeMap<ShardKey, u64>,
    /// The same for keepalives alone. Their transaction is idle, so its workspace may be closed.
    kept_alive_until: BTreeMap<ShardKey, u64>,
}

/// Whether an error is the shard's failure, and not the answer to this particular request.
fn is_refusal(error: &RequestError) -> bool {
    match error {
        RequestError::Sql(error) => error.kind == SqlErrorKind::Timeout || error.is_disk_full(),
        RequestError::NotOwner { .. }
        | RequestError::OwnerAway { .. }
        | RequestError::NoQuorum { .. }
        | RequestError::OutcomeUnknown
        | RequestError::Busy
        | RequestError::TimedOut
        | RequestError::Unavailable(_) => true,
        _ => false,
    }
}

impl World {
    /// Records the reply to a request, and checks the outage that it prolongs.
    pub(super) fn check_refusal(&mut self, request: &PendingRequest, reply: &Reply) -> CheckResult {
        if !matches!(request.op, Some(Op::Write | Op::IdempotentWrite(_) | Op::Begin(..))) {
            return Ok(());
        }
        let (cluster, log, now) = (request.record.cluster, request.record.log, self.now);
        let key = (request.process, (cluster, log));
        // A full session and a full request table give the same error as a locked shard. They occur
        // only with small limits, and say nothing about the shard.
        let has_small_sessions = self.plan.databases.as_ref().is_some_and(|plan| {
            plan.limits.session_responses_max < ShardLimits::default().session_responses_max
        });
        let is_in_session = matches!(request.op, Some(Op::IdempotentWrite(_)));
        let is_limited = is_in_session && has_small_sessions
            || self.plan.node_limits.sql_requests_max < NodeLimits::default().sql_requests_max;
        // The error itself explains the refusal of a database that is being imported.
        let shard = self.config_at(request.process.host).and_then(|config| config.shard_of(log));
        let is_loading = shard.is_some_and(|it| it.config.loads.contains(it.database_name));
        let error = match reply {
            Reply::Failed(RequestError::Busy) if is_limited => return Ok(()),
            Reply::Failed(RequestError::Unavailable(_)) if is_loading => return Ok(()),
            Reply::Failed(error) if is_refusal(error) => error,
            _ => {
                self.refusals.outages.remove(&key);
                return Ok(());
            }
        };
        let ledger = self.checks.shard(cluster, log);
        let content = ledger.map_or(Index::ZERO, |ledger| ledger.content.position().index);
        let begun =
            || Outage { content, last_failure: now, unexplained_since: now, entries_behind: 0 };
        let outage = self.refusals.outages.entry(key).or_insert_with(begun);
        if outage.content != content || request.at > outage.last_failure + GAP_MAX {
            *outage = begun();
        }
        outage.last_failure = now;
        let (host, unexplained) = (request.process.host, now - outage.unexplained_since);
        ensure(unexplained <= UNEXPLAINED_MAX, "refusal-unexplained", || {
            format!(
                "writes to {log:?} through host {host} have failed for {} ms, lately with \
                 \"{error}\", but it reports only {:?}",
                unexplained / MS,
                self.console(host).map(Console::conditions).unwrap_or_default()
            )
        })
    }

    /// Ends the outages of a shard whose owner has rejected a write for its SQL. Like a commit, that
    /// shows that the shard works, even if the reply comes too late for the client.
    pub(super) fn note_rejected_writes(&mut self, host: usize, log: LogId, outcomes: &[Outcome]) {
        let mut errors = outcomes.iter().filter_map(Outcome::error);
        if errors.any(|error| error.kind == SqlErrorKind::Statement && !error.is_disk_full())
            && let Some(cluster) = self.directory_of(host).and_then(|it| it.written_log.cluster)
        {
            self.refusals.outages.retain(|(_, shard), _| *shard != (cluster, log));
        }
    }

    /// Notes a request that begins or continues an interactive transaction.
    pub(super) fn note_transaction_step(&mut self, host: usize, request: &Request<Work>) {
        if (matches!(request.op, Op::Begin(..)) || request.op.transaction().is_some())
            && let Some(shard) =
                self.shard_at(host, &request.database, request.shard.as_deref().unwrap_or(MAIN))
            && let Some(plan) = &self.plan.databases
        {
            let idle = plan.limits.interactive_idle_timeout;
            // The owner's clock may be a fifth too slow.
            let until = self.now + millis(request.timeout + idle) * MS / 4 * 5;
            let known = self.refusals.lockable_until.entry(shard).or_default();
            *known = until.max(*known);
            if matches!(request.op, Op::KeepAlive(_)) {
                self.refusals.kept_alive_until.insert(shard, until);
            }
        }
    }

    /// Asks the nodes with an outage for their conditions, if that is due.
    pub(super) fn sample_conditions(&mut self) {
        if self.refusals.outages.is_empty() || self.now < self.refusals.next_sample {
            return;
        }
        self.refusals.next_sample = self.now + SAMPLE_INTERVAL;
        let mut outages = std::mem::take(&mut self.refusals.outages);
        outages.retain(|(process, (cluster, log)), outage| {
            let host = &self.hosts[process.host];
            // A paused process answers neither writes nor requests for its status.
            if host.boot != process.boot || host.paused {
                return false;
            }
            let Some(server) = self.console(process.host) else { return false };
            let Some(shard) = server.configuration().and_then(|config| config.shard_of(*log))
            else {
                return false;
            };
            let behind = self.entries_behind((*cluster, *log));
            let is_catching_up = behind < std::mem::replace(&mut outage.entries_behind, behind);
            let explains = |it| self.explains(server, shard, it, is_catching_up);
            if server.conditions().iter().any(explains) {
                outage.unexplained_since = self.now;
                self.counts.add(Count::RefusalsExplained);
            }
            self.now - outage.last_failure < FORGET_AFTER
        });
        self.refusals.outages = outages;
    }

    /// By how many entries the logs on the running servers' disks are shorter than the longest, in
    /// total.
    fn entries_behind(&self, shard: ShardKey) -> u64 {
        let lengths = Vec::from_iter(self.logs_on_disk(shard).map(|(_, log)| log.last_index().0));
        let longest = lengths.iter().max().unwrap_or(&0);
        lengths.iter().map(|length| longest - length).sum()
    }

    /// Whether `condition`, as listed by `server`, is a true reason why writes to `shard` fail there.
    /// `is_catching_up` says that a lagging log of the shard has grown since the last sample.
    fn explains(
        &self,
        server: Console<'_>,
        shard: ShardRef<'_>,
        condition: &Condition,
        is_catching_up: bool,
    ) -> bool {
        let Condition { subject, cause } = condition;
        if subject.shard().is_some_and(|other| *other != ShardName::from(shard)) {
            return false;
        }
        let key @ (cluster, log) = (shard.config.cluster, shard.shard.log);
        let (node, since) = (server.directory.node, self.aftermath_start(self.now));
        let committed = self.checks.config(cluster);
        let is_unlisted = || {
            let mut configs = self
                .checks
                .config_ledger(cluster)
                .into_iter()
                .flat_map(|it| it.configs_since(since));
            configs.any(|it| !it.servers.contains_key(&node) || it.dissolved_into.is_some())
                || self.checks.is_abandoned(cluster)
        };
        let all_cut_off = |names: &[String]| names.iter().all(|name| self.is_cut_off(name));
        match cause {
            Cause::ShardUnserved { servers } => all_cut_off(servers),
            Cause::ShardNoQuorum { voters } => all_cut_off(&voters.unreachable),
            Cause::WriteQuorumUnmet { missing, .. } => all_cut_off(missing) || self.has_slow_disk(),
            // These only tell the operator where to look.
            Cause::ShardNoOwner { .. } => {
                self.has_bad_network()
                    || self.has_slow_disk()
                    || self.may_split_votes()
                    || self.needs_stopped_voter(key)
            }
            Cause::FollowerBehind { .. } => self.has_bad_network() || self.has_slow_disk(),
            Cause::OwnerNotReady { .. } => {
                // A new owner's first entry may need a voter that has missed many others.
                self.has_bad_network()
                    || self.has_slow_disk()
                    || self.has_bad_engine()
                    || is_catching_up
            }
            Cause::DiskSlow { .. } => self.has_slow_disk(),
            Cause::ServerUnhealthy { ailment: Ailment::Storage, .. } => {
                self.has_slow_disk() || self.has_bad_engine()
            }
            Cause::ServerUnhealthy { .. } => self.has_bad_network(),
            Cause::WritesWaiting { behind, .. } => self.explains_wait(key, *behind, is_catching_up),
            // The node itself is out of service.
            Cause::Removed { .. } => is_unlisted(),
            Cause::NotMember { .. } | Cause::JoinRefused { .. } => {
                let running = server.directory.durable.identity.incarnations.last().copied();
                is_unlisted()
                    || self.is_asked_to_stop(server.host)
                    || committed.is_some_and(|it| it.last_incarnation(node) != running)
                    || self.faults.had(server.host, Trouble::ALL, since)
                    || self.has_bad_network()
            }
            // It has not learned that the shard was dropped.
            Cause::ConfigurationBehind => committed.is_some_and(|it| it.shard_of(log).is_none()),
            // Without a coordinator, a server that should hold the shard cannot learn of it, and the start of
            // a new shard cannot be recorded.
            Cause::NoQuorum { details } => {
                let is_unaware = |other: Console<'_>| {
                    shard.shard.copies.contains_key(&other.directory.node)
                        && other.configuration().is_some_and(|it| it.last_log < log)
                };
                all_cut_off(&details.missing)
                    && (committed
                        .and_then(|it| it.shard_of(log))
                        .is_some_and(ShardRef::awaits_start)
                        || self.consoles().any(is_unaware))
            }
            // It cannot forward the write.
            Cause::ServerUnreachable { .. } => {
                let named = subject.server().and_then(|name| shard.config.by_name(name));
                self.logs_on_disk(key).any(|(owner, _)| {
                    let id = owner.directory.node;
                    named.is_some_and(|(named, _)| named == id)
                        && self.hosts[owner.host].leaderships.contains_key(&log)
                        && (is_unlisted()
                            || self.faults.had(server.host, Trouble::ALL, since)
                            || !self.has_served((id, server.host), key, Trouble::ALL, since))
                })
            }
            _ => {
                matches!(subject, Subject::Shard(_))
                    && (condition.blocks(Blocked::Writes) || condition.blocks(Blocked::Inserts))
                    && self.explains_blockage(server.host, shard, cause)
            }
        }
    }

    /// Whether the workload or a fault makes the writes to a shard wait for what its owner says.
    fn explains_wait(&self, shard: ShardKey, behind: WriteWait, is_catching_up: bool) -> bool {
        let since = self.aftermath_start(self.now);
        let hosts = || self.logs_on_disk(shard).map(|(server, _)| server.host);
        let troubles = [Trouble::SlowEngine, Trouble::FailingDisk, Trouble::Transfer];
        let has_slow_engine = hosts().any(|host| self.faults.had(host, &troubles, since));
        // A large transaction commits many entries before it changes the content.
        let ledger = self.checks.shard(shard.0, shard.1);
        let last_commit = ledger.and_then(|it| it.committed_at(it.commit()));
        let is_committing = last_commit.is_some_and(|at| at + SAMPLE_INTERVAL > self.now);
        match behind {
            WriteWait::Transaction => {
                let mut engines = hosts().filter_map(|host| self.hosts[host].engines.get(&shard.1));
                self.refusals.lockable_until.get(&shard) > Some(&self.now)
                    && engines.any(|it| it.transaction.is_some() || !it.calls.is_empty())
                    || self.refusals.kept_alive_until.get(&shard) > Some(&self.now)
                    || has_slow_engine
            }
            WriteWait::Engine => {
                // An owner whose engine has nothing to do is reading entries back from its log.
                let reads_slow_log = |host: usize| {
                    self.hosts[host].leaderships.contains_key(&shard.1)
                        && self.hosts[host]
                            .engines
                            .get(&shard.1)
                            .is_some_and(|it| it.calls.is_empty())
                        && self.faults.had(host, &[Trouble::SlowDisk], since)
                };
                has_slow_engine || is_committing || hosts().any(reads_slow_log)
            }
            WriteWait::Replication => {
                is_catching_up
                    || is_committing
                    || self.had_troubled_member(shard, Trouble::ALL, since)
                    || self.may_await_former_voter(shard, since)
            }
        }
    }

    /// Whether a client may be retrying an old write. That needs the write quorum among the voters
    /// of its time, of which one no longer serves the shard.
    fn may_await_former_voter(&self, shard: ShardKey, since: u64) -> bool {
        let entries =
            self.checks.shard(shard.0, shard.1).into_iter().flat_map(|it| it.entries.values());
        let voters = BTreeSet::from_iter(entries.flat_map(|it| match &it.entry.payload {
            Payload::Membership(membership) => membership.voters(),
            _ => BTreeSet::new(),
        }));
        self.clients.requests.values().any(|it| {
            it.attempt.is_some()
                && (it.record.cluster, it.record.log) == shard
                && voters.iter().any(|voter| {
                    !self.has_served((*voter, it.process.host), shard, Trouble::ALL, since)
                })
        })
    }

    /// Whether a fault or an operator has brought about `cause`, which `host` lists for a shard.
    fn explains_blockage(&self, host: usize, shard: ShardRef<'_>, cause: &Cause) -> bool {
        let key @ (cluster, log) = (shard.config.cluster, shard.shard.log);
        // These states last until a repair, so every fault since the last write counts.
        let ledger = self.checks.shard(cluster, log);
        let written_at = ledger.and_then(|it| it.committed_at(it.content.position().index));
        let since = self.aftermath_start(written_at.unwrap_or(0));
        let any_had = |troubles: &[Trouble]| {
            (0..self.hosts.len()).any(|it| self.faults.had(it, troubles, since))
        };
        let has_damage = self.has_damaged_values() || any_had(&[Trouble::Damage]);
        let is_starting = shard.shard.bootstrap.is_some();
        match cause {
            Cause::ShardStarting => is_starting,
            Cause::ShardAwaitsRestore => shard.shard.awaits_content(),
            Cause::RecoveryFailed { .. } => is_starting && (has_damage || any_had(Trouble::ALL)),
            Cause::ShardMoving => self.checks.ledgers().len() > 1,
            Cause::ShardEntryLost { .. } | Cause::CopiesInDoubt { .. } => has_damage,
            Cause::ShardOutOfSpace { .. } | Cause::StaticOwnerFull { .. } => {
                any_had(&[Trouble::FailingDisk])
            }
            Cause::ShardStuck { .. } | Cause::OwnerCopyFailing { .. } => {
                has_damage || any_had(&[Trouble::FailingDisk, Trouble::SlowEngine])
            }
            Cause::StaticOwnerAway { owner } if self.is_cut_off(owner) => true,
            _ => {
                let owner = shard.shard.owner.as_ref().and_then(|name| shard.config.by_name(name));
                let mut placed = shard.shard.copies.keys().copied().chain(owner.map(|(id, _)| id));
                has_damage
                    || self.faults.had(host, Trouble::ALL, since)
                    || placed.any(|it| !self.has_served((it, host), key, Trouble::ALL, since))
                    || self.had_troubled_member(key, Trouble::ALL, since)
            }
        }
    }

    /// Whether the server may be out of reach: the network is at fault, no voting member has the
    /// name, or several clusters may use it.
    fn is_cut_off(&self, name: &str) -> bool {
        let is_member = |server: Console<'_>| {
            let listed =
                server.configuration().and_then(|it| it.servers.get(&server.directory.node));
            !server.directory.abstains()
                && server.is_member()
                && listed.is_some_and(|it| it.name == name)
        };
        let clusters = self.consoles().filter_map(|it| it.directory.durable.identity.cluster);
        self.has_bad_network()
            || !self.consoles().any(is_member)
            || BTreeSet::from_iter(clusters).len() > 1
    }

    /// Whether messages are blocked or delayed, or a process does not read them.
    fn has_bad_network(&self) -> bool {
        let (network, hosts) = (&self.network, 0..self.hosts.len());
        let is_lossy = !network.fault_free && network.plan.retransmit_ppm > 0;
        is_lossy
            || hosts.clone().any(|one| {
                self.hosts[one].paused
                    || network.slow[one] > 0
                    || network.bottlenecks.affects(one, self.now)
                    || hosts.clone().any(|other| !network.can_connect(one, other))
            })
    }

    /// Whether a round trip can take as long as the range of the election timeouts, so that
    /// candidates keep colliding.
    pub(super) fn may_split_votes(&self) -> bool {
        let (plan, timings) = (&self.network.plan, Timings::default());
        let delay_us = plan.delay_max_us * u64::from(100 + plan.jitter_percent) / 100;
        Duration::from_micros(2 * delay_us) >= timings.election_max - timings.election_min
    }

    /// Whether the running servers cannot elect an owner with the logs that they have. A node cannot
    /// tell if only a longer log than its own has a membership that needs another server.
    fn needs_stopped_voter(&self, shard: ShardKey) -> bool {
        let logs = self.logs_on_disk(shard).map(|(server, log)| (server.directory.node, log));
        !can_elect(&Vec::from_iter(logs))
    }

    fn has_slow_disk(&self) -> bool {
        let is_slow = |host: &Host| {
            host.disk_failed
                || host.disk_delay > 0
                || host.reads_hang_until > self.now
                || host.disk_busy_until > self.now + 100 * MS
        };
        self.hosts.iter().any(is_slow)
    }

    fn has_bad_engine(&self) -> bool {
        let is_bad =
            |h: &Host| h.disk_full || h.engine_delay > 0 || h.engines_hang_until > self.now;
        self.hosts.iter().any(is_bad)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_for_refusals_need_a_fault_or_a_client() {
        let (mut world, (_, log)) = World::after_calm_run();
        let explains = |world: &World, cause: &Cause| {
            let shard = world.config_at(0).and_then(|it| it.shard_of(log)).expect("a shard");
            let condition =
                Condition { subject: Subject::Shard(shard.into()), cause: cause.clone() };
            world.explains(world.console(0).expect("it runs"), shard, &condition, false)
        };
        let waiting = |behind| Cause::WritesWaiting { owner: "n0".into(), behind, seconds: 9 };
        let cases = [
            (waiting(WriteWait::Transaction), Trouble::SlowEngine),
            (waiting(WriteWait::Engine), Trouble::SlowEngine),
            (waiting(WriteWait::Replication), Trouble::SlowDisk),
            (Cause::NotMember { state: quorate_node::State::Returning }, Trouble::Stopped),
            (Cause::CopiesInDoubt { owner: "n0".into() }, Trouble::Damage),
            (Cause::StaticOwnerFull { owner: "n0".into() }, Trouble::FailingDisk),
            (Cause::ShardNoUsableCopy { unreachable: Vec::new() }, Trouble::Stopped),
        ];
        world.now += 20_000 * MS;
        for (cause, trouble) in cases {
            world.faults = Default::default();
            assert!(!explains(&world, &cause), "{cause:?}");
            world.faults.note(0, trouble, world.now);
            assert!(explains(&world, &cause), "{cause:?}");
        }
    }
}
