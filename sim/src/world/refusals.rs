//! Checks that a node through which writes keep failing reports a condition that explains it.
//!
//! Refusals are judged from the replies to clients and from the ledger. A condition counts only if
//! it concerns the shard or a server, and if the faults in force bear it out.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::configuration::Ailment;
use quorate_core::node::{Blocked, Cause, Condition, NodeLimits, ShardName, Subject};
use quorate_core::shard::ShardLimits;
use quorate_core::sql::{Op, Outcome, Reply, RequestError, SqlErrorKind};
use quorate_core::{Index, LogId, Timings};

use super::clients::PendingRequest;
use super::host::Host;
use super::{ProcessId, World};
use crate::checks::ShardKey;
use crate::counts::Count;
use crate::liveness::electability::can_elect;
use crate::network::MS;
use crate::outcome::{CheckResult, ensure};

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
        let error = match reply {
            Reply::Failed(RequestError::Busy) if is_limited => return Ok(()),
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
                self.node(host).map(quorate_core::Node::conditions).unwrap_or_default()
            )
        })
    }

    /// Ends the outages of a shard whose owner has rejected a write for its SQL. Like a commit, that
    /// shows that the shard works, even if the reply comes too late for the client.
    pub(super) fn note_rejected_writes(&mut self, host: usize, log: LogId, outcomes: &[Outcome]) {
        let mut errors = outcomes.iter().filter_map(Outcome::error);
        if errors.any(|error| error.kind == SqlErrorKind::Statement && !error.is_disk_full())
            && let Some(cluster) = self.node(host).and_then(quorate_core::Node::cluster)
        {
            self.refusals.outages.retain(|(_, shard), _| *shard != (cluster, log));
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
            let node = host.node.as_ref().filter(|_| host.boot == process.boot && !host.paused);
            let Some(node) = node else { return false };
            let Some(shard) = node.configuration().and_then(|config| config.shard_of(*log)) else {
                return false;
            };
            let name = ShardName::from(shard);
            let behind = self.entries_behind((*cluster, *log));
            let is_catching_up = behind < std::mem::replace(&mut outage.entries_behind, behind);
            let explains = |it| self.explains(process.host, &name, it, is_catching_up);
            if node.conditions().iter().any(explains) {
                outage.unexplained_since = self.now;
                self.counts.add(Count::RefusalsExplained);
            }
            self.now - outage.last_failure < FORGET_AFTER
        });
        self.refusals.outages = outages;
    }

    /// By how many entries the logs on the running servers' disks are shorter than the longest, in
    /// total.
    fn entries_behind(&self, (cluster, log): ShardKey) -> u64 {
        let members = self.running().filter(|(_, node)| node.cluster() == Some(cluster));
        let lengths = Vec::from_iter(members.filter_map(|(host, _)| {
            Some(self.disks.get(self.hosts[host].dir?).written(log)?.last_index().0)
        }));
        let longest = lengths.iter().max().unwrap_or(&0);
        lengths.iter().map(|length| longest - length).sum()
    }

    /// Whether `condition`, as listed on `host`, is a true reason why writes to `shard` fail there.
    /// `is_catching_up` says that a lagging log of the shard has grown since the last sample.
    fn explains(
        &self,
        host: usize,
        shard: &ShardName,
        condition: &Condition,
        is_catching_up: bool,
    ) -> bool {
        let Condition { subject, cause } = condition;
        if subject.shard().is_some_and(|other| other != shard) {
            return false;
        }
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
                    || self.needs_stopped_voter(host, shard)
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
            Cause::WritesWaiting { .. } => true,
            // The node itself is out of service.
            Cause::NotMember { .. } | Cause::Removed { .. } | Cause::JoinRefused { .. } => true,
            // It has not learned that the shard was dropped.
            Cause::ConfigurationBehind => {
                let known = self.node(host).and_then(quorate_core::Node::configuration);
                known.is_some_and(|known| {
                    let listed = known.shard(&shard.database, &shard.shard);
                    let committed = self.checks.config(known.cluster).zip(listed);
                    committed.is_some_and(|(c, listed)| c.shard_of(listed.shard.log).is_none())
                })
            }
            // Without a coordinator, a server that should hold the shard cannot learn of it, and the start of
            // a new shard cannot be recorded.
            Cause::NoQuorum { details } => {
                let config = self.node(host).and_then(quorate_core::Node::configuration);
                let listed = config.and_then(|c| c.shard(&shard.database, &shard.shard));
                let is_unaware = |other: &quorate_core::Node| {
                    listed.is_some_and(|listed| {
                        listed.shard.copies.contains_key(&other.id())
                            && other.configuration().is_some_and(|c| c.last_log < listed.shard.log)
                    })
                };
                let committed = listed
                    .and_then(|it| self.checks.config(it.config.cluster)?.shard_of(it.shard.log));
                all_cut_off(&details.missing)
                    && (committed.is_some_and(|it| it.awaits_start())
                        || self.running().any(|(_, node)| is_unaware(node)))
            }
            // It cannot forward the write.
            Cause::ServerUnreachable { .. } => self.node(host).is_some_and(|node| {
                let config = node.configuration();
                let log = config.and_then(|config| config.shard(&shard.database, &shard.shard));
                let named = subject.server().zip(config).and_then(|(name, c)| c.by_name(name));
                let owner = self.running().find(|(_, other)| {
                    let local = log.and_then(|shard| other.shard(shard.shard.log));
                    other.cluster() == node.cluster() && local.is_some_and(|s| s.log().is_leader())
                });
                owner.is_some_and(|(_, owner)| named.is_some_and(|(id, _)| id == owner.id()))
            }),
            _ => {
                matches!(subject, Subject::Shard(_))
                    && (condition.blocks(Blocked::Writes) || condition.blocks(Blocked::Inserts))
            }
        }
    }

    /// Whether the server may be out of reach: the network is at fault, no voting member has the
    /// name, or several clusters may use it.
    fn is_cut_off(&self, name: &str) -> bool {
        let is_member = |(_, node): &(usize, &quorate_core::Node)| {
            let listed = node.configuration().and_then(|config| config.servers.get(&node.id()));
            let abstains = node.configuration_log().is_some_and(|raft| raft.abstains());
            !abstains
                && node.state() == quorate_core::State::Member
                && listed.is_some_and(|s| s.name == name)
        };
        let clusters = self.running().filter_map(|(_, node)| node.cluster());
        self.has_bad_network()
            || !self.running().any(|running| is_member(&running))
            || std::collections::BTreeSet::from_iter(clusters).len() > 1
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

    /// Whether the running servers cannot elect an owner with the logs that they have. `host` cannot
    /// tell if only a longer log than its own has a membership that needs another server.
    fn needs_stopped_voter(&self, host: usize, shard: &ShardName) -> bool {
        let Some(config) = self.node(host).and_then(quorate_core::Node::configuration) else {
            return false;
        };
        let Some(listed) = config.shard(&shard.database, &shard.shard) else { return false };
        let members = self.running().filter(|(_, node)| node.cluster() == Some(config.cluster));
        let logs = members.filter_map(|(host, node)| {
            Some((node.id(), self.disks.get(self.hosts[host].dir?).written(listed.shard.log)?))
        });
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
