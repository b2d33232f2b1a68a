//! Loses several servers for good, and simulates the operator who then runs `quorate recover --unsafe`.
//!
//! What a recovery must keep is derived from the disks and the ledgers, not from the nodes' reports.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::configuration::{Configuration, CopyStatus};
use quorate_node::raft::Snapshot;
use quorate_node::recovery::{
    BackupEnd, RecoveryPlan, RecoveryRequest, ShardPlan, Source, enter_successor,
};
use quorate_node::sql::Position;
use quorate_node::{ClusterId, Command, CommandReply, Index, LogId, StorageOp, Window};

use super::recovery_backups::Downloads;
use super::{SimEvent, World};
use crate::checks::Ledger;
use crate::counts::Count;
use crate::disk::{DirId, Directory};
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::clock::MS;
use crate::storage::Ending;
use crate::trace::trace_host;

const DISASTER: &str = "the loss of several servers at once";

/// The operator gives up after this many steps, which are 300 ms apart.
const STEPS_MAX: u32 = 40;

/// How far the operator has got in recovering from a lost quorum.
#[derive(Default, Debug)]
pub(super) struct Recoveries {
    steps: u32,
    is_active: bool,
    /// Otherwise the operator only repeats the recoveries that have failed.
    recovers_all: bool,
    /// The command whose reply is awaited.
    asked: Option<usize>,
    /// For each log in an approved plan, the last acknowledged write that a survivor held.
    owed: BTreeMap<(ClusterId, LogId), Position>,
    /// The hosts that the disaster has taken.
    lost: Vec<usize>,
    /// The database and shard names of the shards that have been recovered.
    shards: BTreeSet<(String, String)>,
    /// The ends of the backups with which the last plan was asked for.
    backups: BTreeMap<LogId, BackupEnd>,
    pub(super) downloads: Downloads,
}

impl World {
    /// Loses the hosts that the plan names, while their last writes are still unevenly replicated.
    pub(super) fn inflict_disaster(&mut self) -> CheckResult {
        let mut lost = self.plan.placement.as_ref().map(|it| it.lost.clone()).unwrap_or_default();
        lost.retain(|host| self.hosts.get(*host).is_some_and(|it| it.dir.is_some() && !it.is_gone));
        if self.running().all(|(host, _)| lost.contains(&host)) {
            return Ok(());
        }
        for host in &lost {
            self.exceed_budget(LogId::CONFIGURATION, DISASTER);
            self.kill(*host, true, None)?;
            self.hosts[*host].is_gone = true;
        }
        self.recoveries.lost = lost;
        Ok(())
    }

    /// Takes the operator's next step: asks some node for a plan, or approves the one that it has made.
    /// Half of the runs that exceed the budget in another way are left as they are.
    pub(super) fn advance_recovery(&mut self) -> CheckResult {
        self.recoveries.steps += 1;
        if self.recoveries.steps == 1 {
            self.recoveries.recovers_all = self.budget_exceeded_by.is_some()
                && (!self.recoveries.lost.is_empty() || self.rng.fault.one_in(2));
            self.recoveries.is_active = self.recoveries.recovers_all
                || self.plan.placement.as_ref().is_some_and(|it| it.recovers_shards);
        }
        self.recoveries.is_active &= self.recoveries.steps <= STEPS_MAX;
        if !self.recoveries.is_active {
            return Ok(());
        }
        self.schedule_in(300 * MS, SimEvent::UnsafeRecovery);
        let asked = self.recoveries.asked.map(|index| self.issued[index].clone());
        let is_running = |host: usize| self.hosts[host].is_up();
        let asked = asked.filter(|it| {
            is_running(it.process.host) && self.process_of(it.process.host) == it.process
        });
        match asked.map(|it| (it.process.host, it.reply)) {
            Some((_, None)) => Ok(()),
            Some((host, Some(CommandReply::RecoveryPlan(plan))))
                if self.is_approvable(host, &plan) =>
            {
                self.approve(host, &plan)
            }
            _ => match Vec::from_iter(self.running().map(|(host, _)| host)).as_slice() {
                [] => Ok(()),
                hosts => {
                    let host = self.rng.fault.pick(hosts);
                    self.upload_backups(host)?;
                    self.recoveries.backups = self.backup_ends(host);
                    self.ask_for_recovery(host, RecoveryRequest::default())
                }
            },
        }
    }

    fn ask_for_recovery(&mut self, host: usize, request: RecoveryRequest) -> CheckResult {
        let (may_replace_cluster, backups) =
            (self.recoveries.recovers_all, self.recoveries.backups.clone());
        let mut request = RecoveryRequest { may_replace_cluster, backups, ..request };
        if !self.recoveries.recovers_all {
            request.shards = self.failed_recoveries(host).collect();
            if request.shards.is_empty() {
                self.recoveries.asked = None;
                return Ok(());
            }
        }
        self.recoveries.asked = Some(self.issued.len());
        self.issue_command(host, Command::Recover(request))
    }

    /// The shards whose recovery cannot finish, because its source reports a failure or is gone for good.
    /// The source can be lost within the budget while the operator's request is on its way.
    fn failed_recoveries(&self, host: usize) -> impl Iterator<Item = String> {
        let conditions = self.running().flat_map(|(_, node)| node.conditions().to_vec());
        let reported = conditions.filter(|it| it.kind().code == "recovery_failed");
        let survivors = self.survivors(host);
        let config = self.node(host).and_then(|node| self.checks.config(node.cluster()?));
        let orphaned = config.into_iter().flat_map(Configuration::shards).filter(move |it| {
            let origin = it.shard.unfinished_recovery();
            origin.is_some_and(|origin| survivors.iter().all(|(_, dir)| dir.node != origin.node))
        });
        let orphaned = orphaned.map(|it| format!("{}/{}", it.database_name, it.name));
        reported.map(|it| it.subject.to_string()).chain(orphaned)
    }

    /// The hosts that may still take part in the cluster of `host`, up or down.
    fn survivors(&self, host: usize) -> Vec<(usize, &Directory)> {
        let cluster = self.node(host).and_then(quorate_node::Node::cluster);
        let hosts = self.hosts.iter().enumerate().filter(|(_, host)| !host.is_gone);
        let all = hosts.filter_map(|(index, host)| Some((index, self.disks.get(host.dir?))));
        all.filter(|(_, dir)| dir.retired.is_none() && dir.written_log.cluster == cluster).collect()
    }

    /// Whether the plan would achieve something, and the operator can truthfully confirm it.
    fn is_approvable(&self, host: usize, plan: &RecoveryPlan) -> bool {
        let is_useful = |it: &ShardPlan| {
            // A shard that awaits its file needs an upload instead of another recovery.
            let shard =
                self.config_at(host).and_then(|config| config.shard(&it.database, &it.shard));
            let awaits_file = shard.is_some_and(|it| it.shard.awaits_content());
            matches!(it.source, Source::Copy(_))
                || matches!(it.source, Source::Backup(_)) && !awaits_file
                || !self.recoveries.shards.contains(&(it.database.clone(), it.shard.clone()))
        };
        let is_present = |(other, _): &(usize, &Directory)| {
            let name = self
                .node(*other)
                .map(|it| it.status(self.hosts[*other].clock.local(self.now)).name);
            name.is_some_and(|name| plan.survivors.contains(&name))
        };
        let cluster = self.node(host).and_then(quorate_node::Node::cluster);
        (plan.cluster.is_some() || plan.shards.iter().any(is_useful))
            && cluster.is_some_and(|it| !self.checks.is_abandoned(it))
            && self.survivors(host).iter().all(is_present)
    }

    fn approve(&mut self, host: usize, plan: &RecoveryPlan) -> CheckResult {
        if !self.download_backups(plan)? {
            self.recoveries.asked = None;
            return Ok(());
        }
        for shard in &plan.shards {
            let key = (ClusterId::parse(&shard.cluster).expect("a cluster id"), shard.log);
            let mut owed = Position::default();
            for (survivor, directory) in self.survivors(host) {
                owed = owed.max(self.last_write_held(survivor, directory, key)?);
            }
            self.recoveries.owed.insert(key, owed);
            self.recoveries.shards.insert((shard.database.clone(), shard.shard.clone()));
            if shard.source == Source::Nothing {
                self.check_writes_kept(key, Position::default())?;
            }
        }
        let (approved, stopped) = (Some(plan.id), plan.missing.clone());
        self.ask_for_recovery(host, RecoveryRequest { approved, stopped, ..Default::default() })
    }

    /// The last acknowledged write that a survivor holds with a sound file and log.
    fn last_write_held(
        &self,
        host: usize,
        directory: &Directory,
        (cluster, log): (ClusterId, LogId),
    ) -> Result<Position, Violation> {
        let live = directory.durable.logs.get(&log).and_then(|it| it.live_copy());
        let local = self.node(host).and_then(|node| node.shard(log));
        let is_sound = !directory.has_corrupt_logs()
            && live.is_some_and(|live| directory.volume.is_intact((log, live)))
            && (local.is_none_or(|it| it.broken().is_none() && !it.copy().is_disputed())
                || !self.may_have_broken_copy(host, log));
        match self.checks.shard(cluster, log).zip(directory.durable_log_of(log)) {
            Some((ledger, held)) if is_sound => ledger.last_write_in(held),
            _ => Ok(Position::default()),
        }
    }

    /// Reports `recovery-loses-surviving-write` unless the history that ends at `kept` has every
    /// acknowledged write of a log that a survivor held.
    pub(super) fn check_writes_kept(&self, key: (ClusterId, LogId), kept: Position) -> CheckResult {
        let owed = self.recoveries.owed.get(&key).filter(|it| it.index > Index::ZERO);
        let Some((owed, ledger)) = owed.zip(self.checks.shard(key.0, key.1)) else { return Ok(()) };
        ensure(ledger.leads_to(*owed, kept), "recovery-loses-surviving-write", || {
            format!("{key:?} continues from {kept:?}, but a survivor held {owed:?}")
        })
    }

    /// Acts as the driver of a node that has stopped to enter the successor of its cluster.
    pub(super) fn enter_successor(
        &mut self,
        host: usize,
        dir: DirId,
        snapshot: &Snapshot,
    ) -> CheckResult {
        let config: Option<Configuration> = quorate_codec::decode(&snapshot.data).ok().flatten();
        let config = config.expect("the node has decoded it");
        let from = config.predecessor.as_ref().expect("a successor").cluster;
        let (into, is_first) = (config.cluster, self.checks.config(config.cluster).is_none());
        if !is_first && self.rng.fault.one_in(4) {
            return Ok(()); // The process is killed before the write.
        }
        let stored = self.recover_state(dir, Window::UNLIMITED)?;
        self.end_storage((host, dir), 0, Ending::Exit);
        let old = self.disks.get(dir);
        let copies = stored.logs.iter().filter_map(|(log, state)| {
            let copy = (*log, state.live_copy()?);
            let position = old.volume.position(copy)?;
            old.volume.is_intact(copy).then_some((*log, position))
        });
        let ops = enter_successor(&stored, &copies.collect(), snapshot).map_err(|error| {
            Violation::new("successor-refused", format!("host {host}: {error}"))
        })?;
        let (mut state, mut volume) = (old.durable.clone(), old.volume.clone());
        ops.iter().for_each(|op| state.apply(op));
        volume.log_store().map_or(Ok(()), |store| store.append(&ops))?;
        let mut directory = Directory::on(volume, state);
        if !ops.contains(&StorageOp::AcceptLoss) {
            directory.set_corruption(old.corruption());
        }
        trace_host!(self, host, Process, "host {host} leaves {from:?} for its successor {into:?}");
        if is_first {
            ensure(!self.checks.is_abandoned(from), "recovered-twice", || format!("{from:?}"))?;
            self.trace.narrate(self.now, |narrator| narrator.on_unsafe_recovery(host));
            self.counts.add(Count::Recoveries);
            self.checks.record_recovery(from, Ledger::recovered(config, snapshot));
        }
        self.checks.carry_over_shards(from, into);
        self.disks.get_mut(dir).retire();
        self.hosts[host].dir = Some(self.disks.add(directory));
        // One of the abandoned servers comes back after all, and must not disturb the successor.
        if is_first
            && let Some(returning) = self.recoveries.lost.pop()
            && self.rng.fault.one_in(2)
        {
            self.hosts[returning].is_gone = false;
            self.schedule_start(returning, 3_000 * MS);
        }
        Ok(())
    }

    /// Acts as the driver and the operator of a node that has met the successor of its cluster. Reports
    /// `replaced-without-recovery` if there is none.
    pub(super) fn on_replaced(&mut self, host: usize, dir: DirId) -> CheckResult {
        let cluster = self.disks.get(dir).written_log.cluster;
        let is_abandoned = cluster.is_some_and(|it| self.checks.is_abandoned(it));
        ensure(is_abandoned, "replaced-without-recovery", || format!("host {host}, {cluster:?}"))?;
        self.counts.add(Count::ServersReplaced);
        self.start_afresh(host);
        Ok(())
    }

    /// What a recovery has yet to do. If nothing but the disaster has exceeded the budget, that includes
    /// giving each recovered shard its voters back.
    pub(super) fn unfinished_recovery(&self) -> Option<String> {
        if self.recoveries.is_active {
            return Some("the operator is recovering".to_owned());
        }
        let ledgers =
            self.checks.ledgers().iter().filter(|it| !self.checks.is_abandoned(it.cluster));
        let configs = ledgers.filter_map(Ledger::config).filter(|it| it.dissolved_into.is_none());
        let mut shards = configs.flat_map(|config| {
            self.recoveries
                .shards
                .iter()
                .filter_map(|(database, shard)| config.shard(database, shard))
        });
        let lacking = shards.find(|it| {
            let ledger = self.checks.shard(it.config.cluster, it.shard.log);
            let members = ledger
                .filter(|it| it.base() > Index::ZERO)
                .and_then(|it| it.commit_membership.as_ref());
            let is_expected = |id| {
                it.database.settings.auto_deploy
                    && it.shard.copies[&id] != CopyStatus::Offline
                    && self.running().any(|(_, node)| node.id() == id)
            };
            members.is_some_and(|members| {
                it.masters().next().is_none()
                    || it.masters().any(|(id, _)| is_expected(id) && !members.is_voter(id))
            })
        });
        let log = lacking?.shard.log;
        let follows_disaster = self.budget_exceeded_by == Some(DISASTER);
        follows_disaster.then(|| format!("{log:?} lacks voters after its recovery"))
    }
}
