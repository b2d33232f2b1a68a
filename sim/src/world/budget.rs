//! The fault budget, which decides what a run must achieve once its faults have ended.
//!
//! Crashes, pauses, partitions, and slow or full disks end by themselves, and are always within the
//! budget. A *lasting* fault destroys or damages what a server has stored. It is within a log's budget if
//! the unaffected servers still form a quorum of that log. Stale directories and damage that passes
//! checksums are detected by the other servers, so no other lasting fault may overlap them.
//!
//! That is decided when the fault is injected. Nothing that the cluster does afterwards excuses an outage,
//! and the loss of one shard excuses no other.
//!
//! Most plans skip the faults that would exceed the budget. The others inject some of them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::ShardName;
use quorate_node::configuration::{Configuration, Role, ServerStatus, ShardRef};
use quorate_node::raft::{Membership, VoterSet};
use quorate_node::{Command, ConfigVersion, LogId, NodeId, Soundness};

use super::follow_up::lift_restriction;
use super::{Probe, World};
use crate::checks::copies::masters;
use crate::checks::damage;
use crate::checks::quorum::copies_needed;
use crate::disk::Directory;
use crate::trace::trace_event;
use crate::view::{EventKind, Lane, TraceEvent};

/// A lasting fault that is about to hit a host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Loss {
    /// The server is gone for good, which the others see.
    Server,
    /// Its directory is replaced by an outdated one, or gets a rival.
    Identity,
    /// One of its logs is damaged. It keeps voting until it notices.
    Log,
    /// Its copy of a shard fails checksums.
    Copy(LogId),
    /// A value in its copy of a shard changes.
    Value(LogId),
}

/// The integrity of a server's replica of a log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Integrity {
    Lost,
    /// It may be chosen as a voter or tie-breaker, because its damage may be undetected.
    Damaged,
    Intact,
}

/// The outages that the injected faults excuse.
#[derive(Default, Debug)]
pub(super) struct Allowance {
    /// The logs whose budget is exceeded. The configuration log stands for everything.
    exceeded: BTreeSet<LogId>,
    /// The shards with a damaged value that the other copies cannot outvote under every schedule. They may
    /// end with a reported dispute, but with no other problem.
    disputable: BTreeSet<LogId>,
    /// The hosts with log damage that has not taken effect yet.
    latent: BTreeMap<usize, LatentDamage>,
}

/// What was known when log damage was injected and its budget was decided.
#[derive(Clone, Copy, Debug)]
struct LatentDamage {
    /// The budget of later logs has not been decided.
    newest_log: LogId,
    /// The number of commands that operators had issued.
    commands: usize,
    /// The version of the committed configuration.
    version: ConfigVersion,
}

impl Allowance {
    pub(super) fn allow_dispute(&mut self, log: LogId) {
        self.disputable.insert(log);
    }
}

impl World {
    /// Whether to inject `fault`, which may affect the whole cluster. Notes it if it exceeds the budget.
    pub(super) fn spend(&mut self, fault: &'static str, is_within_budget: bool) -> bool {
        self.spend_on(fault, (!is_within_budget).then_some(LogId::CONFIGURATION))
    }

    /// Whether to inject `fault`, which would exceed the budget of these `logs`.
    pub(super) fn spend_on(
        &mut self,
        fault: &'static str,
        logs: impl IntoIterator<Item = LogId>,
    ) -> bool {
        let logs = Vec::from_iter(logs);
        let is_injected = logs.is_empty() || self.rng.fault.chance(self.plan.excess_ppm);
        if is_injected {
            logs.into_iter().for_each(|log| self.exceed_budget(log, fault));
        }
        is_injected
    }

    /// Whether to inject `fault`, which inflicts `loss` on `host`.
    pub(super) fn inflict(&mut self, host: usize, loss: Loss, fault: &'static str) -> bool {
        let is_injected = self.spend_on(fault, self.logs_broken_by(host, loss));
        self.has_lost_or_damaged |= is_injected;
        if is_injected
            && loss == Loss::Log
            && let Some((newest_log, version)) =
                self.config_of(host).map(|it| (it.last_log, it.version))
        {
            let commands = self.issued.len();
            self.allowance.latent.insert(host, LatentDamage { newest_log, commands, version });
        }
        is_injected
    }

    /// Decides whether a host that has stopped stays away for good. `is_released` says that its cluster
    /// has no more use for it.
    pub(super) fn stays_away(&mut self, host: usize, is_released: bool) -> bool {
        let remains = |other: &usize| *other != host && !self.hosts[*other].is_gone;
        let is_peer = |other: usize| {
            let credentials = self.hosts[other].plan.credentials;
            self.hosts[other].is_up() && credentials == self.hosts[host].plan.credentials
        };
        let configs = || self.checks.ledgers().iter().filter_map(|it| it.config());
        let remaining = self
            .plan
            .starting()
            .filter(|it| remains(&it.index) && it.credentials == self.hosts[host].plan.credentials);
        let remaining = remaining.count() as u64;
        // The first database needs that many members, however many there have been before.
        let is_expected = self.plan.defaults.expect > 0 && configs().all(|it| !it.expect_met)
            || remaining < self.plan.defaults.expect.into()
                && configs()
                    .any(|it| it.dissolved_into.is_none() && it.last_log == LogId::CONFIGURATION);
        let is_dispensable = (0..self.hosts.len()).filter(remains).any(is_peer)
            && self.plan.apps().iter().all(|app| app.seeds.iter().any(remains))
            && !is_expected;
        let broken = match is_dispensable {
            false => vec![LogId::CONFIGURATION],
            true if is_released => Vec::new(),
            true => self.logs_broken_by(host, Loss::Server),
        };
        let is_gone = self.spend_on("a server that never returns", broken);
        self.hosts[host].is_gone = is_gone;
        self.has_lost_or_damaged |= is_gone;
        is_gone
    }

    pub(super) fn config_of(&self, host: usize) -> Option<&Configuration> {
        self.checks.config(self.disks.get(self.hosts[host].dir?).written_log.cluster?)
    }

    /// Damage to a log takes effect when `host` next starts. Until then no one could know of it. A shard that is
    /// configured with too few copies to survive it may have been placed there since the injection, and a new
    /// shard may have started while too few other servers were up. Likewise, operators may have left the cluster
    /// with too few masters, and a dynamic server that was away may have lost its vote, as it must.
    pub(super) fn charge_latent_damage(&mut self, host: usize) {
        let latent = self.allowance.latent.remove(&host);
        let Some(directory) = self.hosts[host].dir.map(|dir| self.disks.get(dir)) else { return };
        let shards = self.config_of(host).into_iter().flat_map(Configuration::shards);
        let fragile = shards.filter(|shard| {
            let log = shard.shard.log;
            let is_new = latent.is_some_and(|it| log > it.newest_log);
            let has_shrunk = latent.is_some_and(|it| self.has_departure(shard.config, log, it));
            let survives =
                || self.keeps_quorums(shard.config, log, &|node, log| self.integrity(node, log));
            shard.shard.copies.contains_key(&directory.node)
                && (shard.wanted_voters() < 3 || (is_new || has_shrunk) && !survives())
        });
        let is_shrunk = latent.is_some_and(|it| self.has_shrunk_onto_damage(host, it));
        let logs = fragile.map(|shard| shard.shard.log);
        for log in Vec::from_iter(logs.chain(is_shrunk.then_some(LogId::CONFIGURATION))) {
            self.exceed_budget(log, "a corrupt log");
        }
    }

    /// Whether a dynamic server that was away has left `log` since `damage` was injected.
    fn has_departure(&self, config: &Configuration, log: LogId, damage: LatentDamage) -> bool {
        let ledger = self.checks.config_ledger(config.cluster);
        ledger.is_some_and(|it| it.has_departure(log, damage.version))
    }

    /// Whether operators have taken masters away since `damage` was injected, or dynamic ones have left, and those
    /// that remain are too few to do without `host`.
    fn has_shrunk_onto_damage(&self, host: usize, damage: LatentDamage) -> bool {
        let Some(config) = self.config_of(host) else { return false };
        let was_requested = self.issued[damage.commands..].iter().any(|it| {
            matches!(
                it.command,
                Command::RemoveServer { .. } | Command::SetRole { role: Role::Replica, .. }
            )
        });
        let integrity = |node, log| self.integrity(node, log);
        (was_requested || self.has_departure(config, LogId::CONFIGURATION, damage))
            && config.masters().count() < 3
            && !self.keeps_quorums(config, LogId::CONFIGURATION, &integrity)
    }

    /// A shard that is configured with one copy survives no damage. An operator may have asked for that since
    /// the injection, or just before it, while no one could know that one of its copies was damaged.
    pub(super) fn charge_damage_to_sole_copies(&mut self, config: &Configuration) {
        let is_exposed = |shard: &ShardRef<'_>| {
            let (log, copies) = (shard.shard.log, &shard.shard.copies);
            let mut holders = self.directories().filter(|it| copies.contains_key(&it.node));
            self.has_lost_or_damaged
                && shard.wanted_copies().unwrap_or(copies.len()) == 1
                && copies.len() == 1
                && holders.any(|it| it.has_intact_copy(log) == Some(false))
        };
        for log in Vec::from_iter(config.shards().filter(is_exposed).map(|it| it.shard.log)) {
            self.exceed_budget(log, "a corrupt copy");
        }
    }

    /// Accepts the disputes that were [allowed](Allowance::allow_dispute) and have come about.
    pub(super) fn accept_disputes(&mut self) {
        for log in self.allowance.disputable.clone() {
            let is_disputed = |it: &Directory| {
                it.durable
                    .logs
                    .get(&log)
                    .is_some_and(|it| it.trust.soundness == Soundness::Disputed)
            };
            let mut ledgers =
                self.checks.ledgers().iter().filter_map(|it| self.checks.shard(it.cluster, log));
            if ledgers.any(|it| it.content.has_damaged_write) || self.directories().any(is_disputed)
            {
                self.exceed_budget(log, "a damaged value that could not be outvoted");
            }
        }
    }

    /// In a run beyond its budget: whether this write must succeed all the same. Its shard is within its own
    /// budget, and no operator has to act for it.
    pub(super) fn must_succeed(&self, (host, cluster, log): Probe) -> bool {
        let exceeded = &self.allowance.exceeded;
        let Some(history) = self.checks.config_ledger(cluster) else { return false };
        let Some(shard) = history.config().and_then(|it| it.shard_of(log)) else { return false };
        // A recovered shard has another log.
        let is_excused = |log: &LogId| {
            let former = history.last_config_with(*log).and_then(|it| it.shard_of(*log));
            former.is_none_or(|it| ShardName::from(it) == shard.into())
        };
        let works = |node: &NodeId| {
            shard.config.servers.contains_key(node)
                && self.integrity(*node, log) == Integrity::Intact
        };
        let voters = self.checks.shard(cluster, log).and_then(|it| it.commit_membership.as_ref());
        let has_write_quorum = |voters: BTreeSet<NodeId>| {
            voters.iter().filter(|it| works(it)).count()
                >= copies_needed(shard.write_quorum(), voters.len())
        };
        self.plan.misconfiguration().is_none()
            && !exceeded.iter().any(is_excused)
            && self.console(host).is_some_and(|it| works(&it.directory.node))
            && lift_restriction(shard).is_none()
            && shard.masters().all(|(node, _)| works(&node) || !shard.is_static_owner(node))
            && has_write_quorum(shard.masters().map(|(node, _)| node).collect())
            && voters.is_some_and(|it| has_write_quorum(it.voters()))
    }

    /// Notes that the run has exceeded the budget of `log`.
    pub(super) fn exceed_budget(&mut self, log: LogId, cause: &'static str) {
        self.allowance.exceeded.insert(log);
        if self.budget_exceeded_by.is_none() {
            self.budget_exceeded_by = Some(cause);
            let event = TraceEvent::InLane(Lane::World, EventKind::Process);
            trace_event!(self, event, "the fault budget is exceeded by {cause}");
            self.trace.narrate(self.now, |narrator| narrator.on_budget_exceeded(cause));
        }
    }

    /// The directories of the hosts that may still run.
    fn directories(&self) -> impl Iterator<Item = &Directory> + Clone {
        let hosts = self.hosts.iter().filter(|host| !host.is_gone);
        hosts.filter_map(|host| Some(self.disks.get(host.dir?)))
    }

    /// Whether it is within the budget to inflict `loss` on `host`.
    pub(super) fn tolerates(&self, host: usize, loss: Loss) -> bool {
        self.logs_broken_by(host, loss).is_empty()
    }

    /// The logs whose budget it would exceed to inflict `loss` on `host`.
    fn logs_broken_by(&self, host: usize, loss: Loss) -> Vec<LogId> {
        let Some(dir) = self.hosts[host].dir else { return Vec::new() };
        let directory = self.disks.get(dir);
        // Until clusters have merged, one server may be the only witness or hold the only copy.
        let clusters =
            BTreeSet::from_iter(self.directories().filter_map(|it| it.written_log.cluster));
        let is_importing = |config: &Configuration| {
            !config.reservations.is_empty()
                || is_recovering(config)
                || self.directories().any(|it| it.durable.identity.import.is_some())
        };
        let config = clusters.first().and_then(|cluster| self.checks.config(*cluster));
        let Some(config) = config.filter(|it| clusters.len() == 1 && !is_importing(it)) else {
            return vec![LogId::CONFIGURATION];
        };
        let needs_witnesses = match loss {
            Loss::Identity | Loss::Value(_) => self.has_lasting_fault(),
            Loss::Server | Loss::Log | Loss::Copy(_) => self.has_contested_directory(),
        };
        let integrity = |node, log| {
            let inflicted = match loss {
                _ if node != directory.node => Integrity::Intact,
                Loss::Server | Loss::Identity => Integrity::Lost,
                Loss::Copy(shard) | Loss::Value(shard) if shard != log => Integrity::Intact,
                Loss::Log | Loss::Copy(_) | Loss::Value(_) => Integrity::Damaged,
            };
            inflicted.min(self.integrity(node, log))
        };
        if needs_witnesses || config.dissolved_into.is_some() {
            return vec![LogId::CONFIGURATION];
        }
        let survives = |log| {
            self.keeps_quorums(config, log, &integrity)
                && keeps_future_quorums(self, config, log, &integrity)
        };
        logs_of(config).filter(|log| !survives(*log)).collect()
    }

    fn integrity(&self, node: NodeId, log: LogId) -> Integrity {
        let own = self.directories().find(|it| it.node == node && it.retired.is_none());
        match own {
            None => Integrity::Lost,
            Some(directory) if directory.has_corrupt_logs() => Integrity::Damaged,
            Some(directory) if has_damaged_copy(directory, log) => Integrity::Damaged,
            Some(_) => Integrity::Intact,
        }
    }

    /// Whether a directory is stale or has a damaged value.
    fn has_contested_directory(&self) -> bool {
        self.directories().any(|directory| {
            let mut copies =
                directory.durable.logs.keys().filter_map(|it| directory.live_copy(*it));
            directory.retired.is_some() || self.has_damaged_values() && copies.any(damage::affects)
        })
    }

    /// Whether a lasting fault has not been repaired yet.
    pub(super) fn has_lasting_fault(&self) -> bool {
        self.has_lost_or_damaged
            && self.directories().any(|directory| {
                let mut logs = directory.written_shards.values().chain([&directory.written_log]);
                directory.retired.is_some()
                    || logs.any(|log| {
                        let voters = log.membership().map(|it| it.voters()).unwrap_or_default();
                        let mut nodes = voters.into_iter().chain([directory.node]);
                        nodes.any(|node| self.integrity(node, log.log) != Integrity::Intact)
                    })
            })
    }

    /// Whether every membership that is in force or may yet be committed keeps its quorum.
    fn keeps_quorums(
        &self,
        config: &Configuration,
        log: LogId,
        integrity: &dyn Fn(NodeId, LogId) -> Integrity,
    ) -> bool {
        let ledger = self.checks.ledger(config.cluster, log);
        let commit = ledger.map(|ledger| ledger.commit()).unwrap_or_default();
        let committed = ledger.and_then(|ledger| ledger.commit_membership.as_deref());
        let initial = config.shard_of(log).and_then(|shard| shard.shard.bootstrap.as_ref());
        let written = self.directories().filter_map(|directory| directory.written(log));
        let pending = written.filter(|log| log.last_index() >= commit);
        let pending = pending.filter_map(|log| Some(&**log.membership()?));
        let all = pending.chain(committed.or(initial.map(|initial| &initial.first)));
        // A server that has stored an announcement may have acknowledged it. The leader cannot know that
        // the server has failed since, and goes ahead.
        let failing = self.directories().filter(|it| integrity(it.node, log) == Integrity::Lost);
        let logs = failing.filter_map(|it| it.written(log));
        let acknowledged = logs.filter_map(|log| log.membership()?.announced.as_ref());
        all.flat_map(|Membership { incoming, outgoing, .. }| outgoing.iter().chain([incoming]))
            .chain(acknowledged)
            .all(|voters| is_quorum(voters, |node| integrity(*node, log)))
    }
}

/// Whether the masters that `config` asks for, and those of them that already vote, have a quorum.
fn keeps_future_quorums(
    world: &World,
    config: &Configuration,
    log: LogId,
    integrity: &dyn Fn(NodeId, LogId) -> Integrity,
) -> bool {
    let wanted = masters(config, log).unwrap_or_else(|| config.masters().map(|it| it.0).collect());
    let ledger = world.checks.ledger(config.cluster, log);
    let current = ledger.and_then(|ledger| ledger.commit_membership.as_ref());
    let votes = |node: &&NodeId| current.is_none_or(|it| it.is_voter(**node));
    let of = |node: &NodeId| integrity(*node, log);
    let kept = wanted.iter().filter(votes).map(of).filter(|it| *it != Integrity::Lost);
    // A new log cannot avoid a server whose loss has not been noticed.
    let is_online = |node: &NodeId| {
        config.servers.get(node).is_some_and(|it| it.status == ServerStatus::Online)
    };
    let unnoticed = |node: &NodeId| if is_online(node) { of(node) } else { Integrity::Intact };
    let initial = config.shard_of(log).and_then(|shard| shard.shard.bootstrap.as_ref());
    let starts =
        initial.filter(|it| !it.led).is_none_or(|it| is_quorum(&it.first.incoming, unnoticed));
    starts && outweighs(wanted.iter().map(of), true) && outweighs(kept, true)
}

fn is_quorum(voter_set: &VoterSet, integrity: impl Fn(&NodeId) -> Integrity) -> bool {
    let wins_tie = voter_set.tie_breaker.is_some_and(|it| integrity(&it) == Integrity::Intact);
    outweighs(voter_set.voters.iter().map(integrity), wins_tie)
}

/// Whether the intact voters form a quorum. The tie-breaker could pass to a damaged voter.
fn outweighs(voters: impl Iterator<Item = Integrity>, wins_tie: bool) -> bool {
    let voters = Vec::from_iter(voters);
    let intact = voters.iter().filter(|it| **it == Integrity::Intact).count();
    let wins_tie = wins_tie && !voters.contains(&Integrity::Damaged);
    2 * intact + usize::from(wins_tie) > voters.len()
}

/// Whether a shard depends on one copy of its former log.
fn is_recovering(config: &Configuration) -> bool {
    let mut origins = config.shards().filter_map(|it| it.shard.bootstrap.as_ref()?.origin);
    origins.any(|origin| origin.cluster == config.cluster)
}

fn logs_of(config: &Configuration) -> impl Iterator<Item = LogId> {
    config.shards().map(|shard| shard.shard.log).chain([LogId::CONFIGURATION])
}

fn has_damaged_copy(directory: &Directory, log: LogId) -> bool {
    directory.has_intact_copy(log) == Some(false)
        || directory.live_copy(log).is_some_and(damage::affects)
}
