//! The registry of local shard copies: opens and closes them as the configuration changes, drives
//! their Raft logs, and runs the tasks of a shard's leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter;
use std::sync::Arc;

use super::direct_reads::PermitPublisher;
use super::early_messages::EarlyMessages;
use super::idle::IdleShards;
use super::imports::{PendingImport, is_uninitialized};
use super::policy::PolicyInputs;
use super::sql_router::sql_context;
use crate::backup::Stamp;
use crate::configuration::{Configuration, MAIN, ShardRef};
use crate::ids::{ClusterId, ConfigVersion, LinkId, LogId, NodeId, Term};
use crate::marks::sometimes;
use crate::node::context::{context, view};
use crate::node::control::coordinator::planned_shard_change;
use crate::node::lifecycle::has_pending_dissolution;
use crate::node::peers::links::push_packet;
use crate::node::persist::{AfterPersist, LogBatch};
use crate::node::sync::restore;
use crate::node::{Event, Node, NodeLimits, Output, StopReason};
use crate::raft::{Body, Entry, Message, Raft};
use crate::shard::{BacklogLimits, Shard};
use crate::space::{Disks, SpaceLevel};
use crate::storage::{HardState, RecoveredLog, StorageOp};
use crate::time::Time;
use crate::wire::{Packet, Request};

#[derive(Default, Debug)]
pub(crate) struct ShardRegistry {
    pub all: BTreeMap<LogId, Box<Shard>>,
    /// The database and shard names, kept for use after the configuration has dropped them.
    pub(crate) names: BTreeMap<LogId, (String, String)>,
    /// Logs recovered from storage that the applied configuration does not mention yet.
    pub(crate) recovered: BTreeMap<LogId, RecoveredLog>,
    /// Logs whose first entry is being written to disk.
    pub(crate) initializing: BTreeMap<LogId, RecoveredLog>,
    /// Shards that this node has yet to import.
    pub(crate) importing: BTreeMap<LogId, PendingImport>,
    /// Messages that arrived before their log was initialized.
    pub(crate) early: EarlyMessages,
    pub(crate) permits: PermitPublisher,
    /// The shards that are not idle. Periodic work covers only these.
    pub(super) awake: BTreeSet<LogId>,
    pub(super) idle: IdleShards,
    /// The next timer of each shard that is not idle.
    due: BTreeMap<LogId, Time>,
    timers: BTreeSet<(Time, LogId)>,
    /// Shards affected by the current input.
    touched: DirtyLogs,
    next_leader_tasks: Option<Time>,
    /// The last reported leader and term of each shard.
    pub(crate) owners: BTreeMap<LogId, (NodeId, Term)>,
    /// The wall-clock time of the current input, if this node backs up its shards.
    pub(crate) wall: Option<Stamp>,
    /// The bytes that each log may retain for the backup. A log gets its limit when it is touched.
    backlog: BacklogLimits,
    /// The disks of this node and its peers, which each shard gets when it is touched.
    pub(crate) disks: Arc<Disks>,
    /// The time of the current input.
    pub(crate) now: Time,
    /// The number of calls of [`ShardRegistry::touch`].
    #[cfg(test)]
    pub(crate) touches: usize,
}

impl ShardRegistry {
    pub(crate) fn next(&self) -> Option<Time> {
        let first = self.timers.first().map(|(at, _)| *at);
        first.into_iter().chain(self.next_leader_tasks).chain(self.idle.next_tick()).min()
    }

    /// Brings the shard leaders' tasks forward to `now`.
    pub(crate) fn schedule_leader_tasks(&mut self, now: Time) {
        self.next_leader_tasks = self.next_leader_tasks.map(|at| at.min(now));
    }

    /// The database and shard names of a log, or placeholders if this node never learned them.
    pub(crate) fn name_of(&self, log: LogId) -> (String, String) {
        let unnamed = || (format!("log-{}", log.0), MAIN.to_owned());
        self.names.get(&log).cloned().unwrap_or_else(unnamed)
    }

    /// Borrows a shard in order to change it. Wakes it if it is idle, and has its outputs collected
    /// at the end of the current input.
    pub(crate) fn touch(&mut self, log: LogId) -> Option<&mut Shard> {
        let shard = self.all.get_mut(&log)?;
        shard.set_wall_clock(self.wall);
        shard.set_backlog_limits(self.backlog);
        shard.set_disks(&self.disks);
        if shard.is_idle() {
            shard.wake(self.now, self.idle.remove(log));
            self.awake.insert(log);
        }
        self.touched.insert(log);
        #[cfg(test)]
        {
            self.touches += 1;
        }
        Some(shard)
    }

    /// Divides `budget` bytes among the logs of the node `me` that the backup has yet to store, and
    /// lets those that exceed their part compact.
    pub(super) fn share_backlog_budget(&mut self, me: NodeId, budget: u64) {
        let backlogs = self.all.values().map(|shard| shard.backlog_bytes());
        let backlogs = backlogs.filter(|bytes| *bytes > 0).collect();
        let reserve = self.disks.get(&me).map(|disk| disk.space.reserve());
        self.backlog = BacklogLimits::new(backlogs, budget, reserve);
        let now = self.now;
        for log in self.matching(|shard| shard.backlog_bytes() > self.backlog.bytes_max) {
            if let Some(shard) = self.touch(log) {
                shard.tick(now);
            }
        }
    }

    pub(super) fn clear_timer(&mut self, log: LogId) {
        if let Some(at) = self.due.remove(&log) {
            self.timers.remove(&(at, log));
        }
    }

    /// Sets a shard's timer. Most inputs leave it unchanged.
    fn set_due(&mut self, log: LogId, at: Time) {
        let before = self.due.insert(log, at);
        if before != Some(at) {
            before.map(|before| self.timers.remove(&(before, log)));
            self.timers.insert((at, log));
            assert_eq!(self.timers.len(), self.due.len(), "a shard has at most one timer");
        }
    }

    /// How short of space this node or a connected peer is.
    pub(crate) fn space_level(&self, node: NodeId) -> SpaceLevel {
        self.disks.get(&node).map_or(SpaceLevel::Ample, |disk| disk.level)
    }

    pub(crate) fn votes_in(&self, log: LogId, node: NodeId) -> bool {
        let local = self.all.get(&log);
        local.is_some_and(|local| local.log().membership().is_voter(node))
    }

    pub(crate) fn shard(&self, log: LogId) -> Option<&Shard> {
        self.all.get(&log).map(AsRef::as_ref)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (LogId, &Shard)> {
        self.all.iter().map(|(log, shard)| (*log, &**shard))
    }

    /// All local Raft logs: the `configuration` log first, then those of the shards.
    pub(crate) fn logs<'a>(
        &'a self,
        configuration: Option<&'a Raft>,
    ) -> impl Iterator<Item = (LogId, &'a Raft)> {
        let configuration = configuration.map(|raft| (LogId::CONFIGURATION, raft));
        configuration.into_iter().chain(self.iter().map(|(log, shard)| (log, shard.log())))
    }

    fn tick_due(&mut self, now: Time) {
        while let Some((at, log)) = self.timers.first().copied().filter(|(at, _)| *at <= now) {
            self.timers.remove(&(at, log));
            self.due.remove(&log);
            if let Some(shard) = self.touch(log) {
                shard.tick(now);
            }
        }
    }

    /// The logs of the local copies that match `filter`.
    pub(crate) fn matching(&self, filter: impl Fn(&Shard) -> bool) -> Vec<LogId> {
        self.all.iter().filter(|(_, shard)| filter(shard)).map(|(log, _)| *log).collect()
    }

    /// The leader of a shard's log according to the local copy.
    pub(crate) fn leader(&self, log: LogId) -> Option<NodeId> {
        self.all.get(&log)?.log().leader()
    }

    pub(crate) fn each_shard(&mut self, now: Time, mut f: impl FnMut(&mut Shard, Time)) {
        for log in Vec::from_iter(self.all.keys().copied()) {
            if let Some(shard) = self.touch(log) {
                f(shard, now);
            }
        }
    }

    pub(crate) fn shard_batches(&mut self, now: Time, batches: &mut Vec<LogBatch>) {
        for log in &self.touched.0 {
            let Some(shard) = self.all.get_mut(log) else { continue };
            shard.flush(now);
            if let Some((ticket, ops)) = shard.take_batch(now) {
                batches.push(LogBatch { log: *log, ticket, ops });
            }
        }
    }
}

/// A sorted set of logs that keeps its allocation. It is filled and drained for every input,
/// usually with a single log.
#[derive(Default, Debug)]
pub(crate) struct DirtyLogs(VecDeque<LogId>);

impl DirtyLogs {
    pub(crate) fn insert(&mut self, log: LogId) {
        match self.0.back() {
            Some(last) if *last >= log => {
                if let Err(place) = self.0.binary_search(&log) {
                    self.0.insert(place, log);
                }
            }
            _ => self.0.push_back(log),
        }
    }

    pub(crate) fn remove(&mut self, log: LogId) {
        if let Ok(place) = self.0.binary_search(&log) {
            self.0.remove(place);
        }
    }

    pub(crate) fn pop_first(&mut self) -> Option<LogId> {
        self.0.pop_front()
    }
}

impl Node {
    /// The local shard copies, by log.
    pub fn shards(&self) -> impl Iterator<Item = (LogId, &Shard)> {
        self.shards.iter()
    }

    /// Opens the copies placed on this node, initializes new logs, and closes the copies of dropped
    /// shards. If the shards already follow the version `before`, visits only those that changed.
    pub(crate) fn reconcile_shards(
        &mut self,
        before: Option<&Configuration>,
        config: &Configuration,
    ) {
        let before = before.filter(|before| has_same_servers(before, config));
        let changes = before.map(|before| config.database_changes(before));
        match &changes {
            Some(changes) => {
                self.open_shards(|| {
                    changes.iter().flat_map(|change| config.shards_of(change.name))
                });
            }
            None => self.open_placed_shards(config),
        }
        let has_drops = changes.is_none_or(|changes| {
            changes.iter().any(|change| change.dropped_logs().next().is_some())
        });
        if has_drops || !self.shards.recovered.is_empty() {
            self.close_dropped_shards(config);
        }
        let ShardRegistry { early, initializing, .. } = &mut self.shards;
        early.retain_logs(|log| log > config.last_log || initializing.contains_key(&log));
        self.shards.next_leader_tasks = (!self.shards.all.is_empty()).then_some(self.now);
    }

    /// Whether this node may be about to initialize `log`.
    pub(crate) fn expects_log(&self, log: LogId) -> bool {
        let is_newer = self.cluster_config.as_ref().is_some_and(|config| log > config.last_log);
        is_newer || self.shards.initializing.contains_key(&log)
    }

    /// Forgets everything about shards and servers that `config` no longer lists.
    fn close_dropped_shards(&mut self, config: &Configuration) {
        let listed = config.shards_by_log();
        // Same as `Configuration::is_dropped`, but uses the index because there may be thousands of
        // shards.
        let was_dropped = |log: &&LogId| **log <= config.last_log && !listed.contains_key(*log);
        let dropped: Vec<LogId> = self.shards.all.keys().filter(was_dropped).copied().collect();
        for log in dropped {
            self.forget_shard(log);
        }
        let dropped: Vec<LogId> =
            self.shards.importing.keys().filter(was_dropped).copied().collect();
        for log in dropped {
            self.shards.importing.remove(&log);
            self.drop_log(log);
        }
        // These shards were dropped while this node was down.
        let dropped: Vec<LogId> =
            self.shards.recovered.keys().filter(was_dropped).copied().collect();
        for log in dropped {
            self.shards.recovered.remove(&log);
            self.drop_log(log);
        }
        self.backups.retain_shards(|log| listed.contains_key(log));
        self.copies.retain_servers(|node| config.servers.contains_key(node));
    }

    /// Opens the copies placed on this node and initializes new logs, but deletes nothing. The
    /// configuration may be a relayed one: after a restart the node would know only an older
    /// version, and would initialize a deleted log again.
    pub(crate) fn open_placed_shards(&mut self, config: &Configuration) {
        self.open_shards(|| config.shards());
    }

    fn open_shards<'a, I: Iterator<Item = ShardRef<'a>>>(&mut self, shards: impl Fn() -> I) {
        if self.config.shards.is_none() {
            return;
        }
        // With a corrupt configuration log, the node cannot know which logs it has initialized or
        // dropped.
        let may_initialize = self.raft.as_ref().is_none_or(|raft| !raft.abstains());
        shards().for_each(|shard| self.open_placed_shard(shard, may_initialize));
        match self.relayed_config {
            Some(_) => self.refresh_all_policies(),
            None => shards().for_each(|shard| self.refresh_policy(shard)),
        }
    }

    fn open_placed_shard(&mut self, shard: ShardRef<'_>, may_initialize: bool) {
        let (me, log) = (self.id(), shard.shard.log);
        // The log of a listed shard is never deleted, so storage shows whether it was initialized
        // before.
        let first = shard.shard.first_entry(me, ConfigVersion::ZERO);
        // A server that lost its placement keeps voting until the shard's log has committed its
        // exclusion.
        let on_disk = self.shards.recovered.contains_key(&log);
        if !shard.shard.copies.contains_key(&me) && first.is_none() && !on_disk {
            return;
        }
        let name = (shard.database_name.to_owned(), shard.name.to_owned());
        self.shards.names.insert(log, name);
        if self.shards.all.contains_key(&log)
            || self.shards.initializing.contains_key(&log)
            || self.shards.importing.contains_key(&log)
        {
            return;
        }
        let origin = shard.shard.bootstrap.as_ref().and_then(|bootstrap| bootstrap.origin);
        match (self.shards.recovered.remove(&log), first) {
            // The first writes of an interrupted import do not count as an initialized log.
            (recovered, Some(first))
                if origin.is_some()
                    && may_initialize
                    && recovered.as_ref().is_none_or(is_uninitialized) =>
            {
                let import =
                    origin.map(|origin| (log, PendingImport::new(first, origin, self.now)));
                self.shards.importing.extend(import);
            }
            (Some(recovered), _) => self.open_shard(log, recovered),
            (None, _) if !may_initialize => {}
            (None, Some(first)) => self.init_shard_log(log, first),
            (None, None) => {
                self.open_shard(log, RecoveredLog::default());
                self.copies.receiver.await_copy(context!(self), log);
            }
        }
    }

    /// Closes the copy of a dropped shard. Its log id is never reused.
    fn forget_shard(&mut self, log: LogId) {
        self.backups.finish(context!(self), log);
        let closed = self.shards.all.remove(&log);
        assert!(closed.is_some(), "the shard is not open");
        self.shards.permits.set(log, None);
        self.shards.owners.remove(&log);
        self.shards.touched.remove(log);
        self.shards.awake.remove(&log);
        self.shards.idle.remove(log);
        self.shards.clear_timer(log);
        self.out.push_back(Output::CloseEngine { log });
        self.sql.on_shard_dropped(context!(self), log);
        self.drop_log(log);
    }

    /// Writes the first entry of a shard's log. The entry is identical on all initial voters and
    /// counts as committed, because the configuration entry that defines it is.
    fn init_shard_log(&mut self, log: LogId, first: Entry) {
        let hard_state = HardState { term: first.term, vote: None, commit: first.index };
        let entries = vec![first];
        let append = StorageOp::Append { log, entries: entries.clone() };
        self.persist.push(append, None);
        let state = StorageOp::HardState { log, state: hard_state };
        self.persist.push(state, Some(AfterPersist::ShardLogInitialized(log)));
        let recovered = RecoveredLog { hard_state, entries, ..RecoveredLog::default() };
        let previous = self.shards.initializing.insert(log, recovered);
        assert!(previous.is_none(), "the log is already being initialized");
    }

    pub(crate) fn on_shard_log_initialized(&mut self, log: LogId) {
        let Some(recovered) = self.shards.initializing.remove(&log) else { return };
        let Some(config) = self.latest_config().cloned() else { return };
        let early = self.shards.early.take(log);
        if let Some(shard) = self.shard_index.find(&config, log) {
            self.open_shard(log, recovered);
            self.refresh_policy(shard);
            self.copies.receiver.on_log_initialized(log);
            let Some(local) = self.shards.touch(log) else { return };
            sometimes!(!early.is_empty(), MessageBeforeLog);
            for (from, message) in early {
                local.receive(self.now, from, message);
            }
            local.start_first_election(self.now);
        } else if self.cluster_config.as_ref().is_some_and(|c| c.is_dropped(log)) {
            // The shard was dropped while its first entry was being written. A drop known only from
            // a relayed configuration is ignored: see `open_placed_shards`.
            self.drop_log(log);
        }
    }

    /// Reacts to a server that is shutting down, which should no longer be a preferred owner.
    pub(crate) fn on_peer_leaving(&mut self) {
        self.refresh_all_policies();
        // Move the tie-breaker too: the server waits until its shards have a quorum without it.
        self.shards.schedule_leader_tasks(self.now);
    }

    pub(crate) fn refresh_all_policies(&mut self) {
        let Some(config) = self.latest_config().cloned() else { return };
        config.shards().for_each(|shard| self.refresh_policy(shard));
    }

    pub(crate) fn refresh_policies(&mut self, logs: &[LogId]) {
        let Some(config) = self.latest_config().cloned() else { return };
        for log in logs {
            if let Some(shard) = self.shard_index.find(&config, *log) {
                self.refresh_policy(shard);
            }
        }
    }

    fn refresh_policy(&mut self, shard: ShardRef<'_>) {
        let (now, log) = (self.now, shard.shard.log);
        if !self.shards.all.contains_key(&log) {
            return;
        }
        let inputs = PolicyInputs {
            cx: view!(self),
            shards: &self.shards,
            reports: &self.copies.reports,
            requests: &self.requests,
            sqlite_versions: &self.sqlite_versions,
        };
        let policy = inputs.policy_of(shard);
        if let Some(local) = self.shards.touch(log) {
            local.set_policy(now, policy);
        }
    }

    fn open_shard(&mut self, log: LogId, recovered: RecoveredLog) {
        let Some(limits) = self.config.shards else { return };
        let copy = recovered.copy_record();
        let raft = self.new_raft(log, recovered);
        let mut shard = Shard::new(raft, (copy, view!(self).copy_identity(log)), limits, self.now);
        if has_pending_dissolution(view!(self)) {
            shard.seal(self.now, true);
        }
        let previous = self.shards.all.insert(log, Box::new(shard));
        assert!(previous.is_none(), "the shard is already open");
        self.shards.awake.insert(log);
        self.shards.touched.insert(log);
        self.shards.next_leader_tasks = Some(self.now);
    }

    pub(crate) fn run_shards(&mut self) {
        self.shards.tick_due(self.now);
        self.tick_idle_shards();
        if self.shards.next_leader_tasks.is_some_and(|at| self.schedule.is_due(at)) {
            self.shards.next_leader_tasks =
                (!self.shards.all.is_empty()).then_some(self.now + self.config.timings.heartbeat);
            self.run_leader_tasks();
            self.notify_removed_peers();
        }
    }

    /// For each shard that this node leads: reconciles its membership with the configuration, and
    /// reports the state of its log and copies to the coordinator.
    fn run_leader_tasks(&mut self) {
        self.duties.expire(self.now, self.config.timings.retry);
        let Some(config) = self.latest_config().cloned() else { return };
        for log in self.shards.awake_logs() {
            if self.shards.all.get(&log).is_some_and(|local| local.log().is_established_leader())
                && let Some(shard) = self.shard_index.find(&config, log)
            {
                if let Some(change) =
                    planned_shard_change(view!(self), &self.shards, &self.requests, shard)
                    && let Some(local) = self.shards.touch(log)
                {
                    // Fails while another change is in progress; the next run plans it again.
                    let _ = local.change(self.now, change);
                }
                let initialized = self.duties.report_log_initialized(context!(self), shard);
                let status =
                    self.duties.update_copy_statuses(context!(self), &mut self.copies, shard);
                for command in initialized.into_iter().chain(status) {
                    self.submit_shard_request(Request::Change(command));
                }
            }
        }
    }

    /// Emits the messages, engine calls and replies of the affected shards.
    pub(crate) fn drain_shards(&mut self) {
        let (mut coalesced, mut stop_reason) = (CoalescedMessages::new(), None);
        let cluster = self.identity.known_cluster().filter(|_| !self.stopped);
        let writes = self.persist.synced();
        for (to, log, message) in self.shards.idle.drain_messages() {
            if let Some(link) = self.links.usable(to) {
                coalesced.entry(link).or_default().push((log, message));
            }
        }
        while let Some(log) = self.shards.touched.pop_first() {
            let Some(shard) = self.shards.all.get_mut(&log) else { continue };
            while let Some((to, message)) = shard.next_message() {
                let (Some(cluster), Some(link)) = (cluster, self.links.usable(to)) else {
                    continue;
                };
                if is_bulky(&message) {
                    // A large message gets its own packet. Flush earlier messages first to preserve
                    // the order.
                    let earlier = coalesced.remove(&link).unwrap_or_default();
                    send_coalesced(
                        &mut self.out,
                        &self.config.node_limits,
                        (cluster, writes),
                        link,
                        earlier,
                    );
                    push_packet(
                        &mut self.out,
                        link,
                        &Packet::Raft { cluster, log, message, writes },
                    );
                } else {
                    coalesced.entry(link).or_default().push((log, message));
                }
            }
            if let Some((owner, number)) = shard.next_owner_query()
                && let Some(link) = self.links.usable(owner)
            {
                push_packet(&mut self.out, link, &Packet::OwnerQuery { log, number });
            }
            while let Some(call) = shard.next_call() {
                self.out.push_back(Output::Engine { log, call });
            }
            while let Some(read) = shard.next_read() {
                self.out.push_back(Output::ReadLog { log, read });
            }
            if let Some(index) = shard.log().committed_conflict() {
                stop_reason = Some(StopReason::CommittedEntryLost { log, index });
            }
            let leadership = shard.log().leader().map(|leader| (leader, shard.log().term()));
            let mut new_owner = None;
            if let Some((node, term)) = leadership
                && self.shards.owners.insert(log, (node, term)) != leadership
            {
                self.out.push_back(Output::Event(Event::Owner { log, node, term }));
                new_owner = Some(node);
            }
            if let Some(index) = shard.take_unreadable() {
                self.out.push_back(Output::Event(Event::LogUnreadable { log, index }));
            }
            self.shards.permits.set(log, shard.read_permit());
            let install = shard.next_restore_install();
            let used_stage = shard.take_used_stage();
            let restored = shard.copy().last_restored();
            // Collect all replies first, because handling one may make the shard produce more.
            let replies: Vec<_> = iter::from_fn(|| shard.next_response()).collect();
            let progress: Vec<_> = iter::from_fn(|| shard.next_progress()).collect();
            let ballots: Vec<_> = iter::from_fn(|| shard.next_ballot()).collect();
            let short_of_space = shard.take_reclaim_request(self.space.next_request());
            let deadline = shard.next_timeout();
            self.shards.set_due(log, deadline);
            if let Some(servers) = short_of_space {
                self.space.send_request(context!(self), &servers);
            }
            if let Some(index) = restored {
                self.backups.on_restored(self.now, log, index);
            }
            for id in progress {
                self.sql.on_shard_progress(context!(self), log, id);
            }
            for (id, response) in replies {
                self.sql.on_shard_response(sql_context!(self), id, response);
            }
            if let Some(owner) = new_owner {
                self.sql.on_owner_changed(context!(self), log, owner);
            }
            if let Some(install) = install {
                // A snapshot transfer in progress would write to the same generation.
                self.copies.receiver.stop_transfer(context!(self), log);
                restore::install_staged(context!(self), log, install);
            }
            if let Some(stage) = used_stage {
                self.restores.unstage_locally(context!(self), log, stage);
            }
            for (mark, ballot) in ballots {
                self.verifications.on_local_ballot(context!(self), (log, mark), ballot);
            }
        }
        if let Some(cluster) = cluster {
            for (link, messages) in coalesced {
                send_coalesced(
                    &mut self.out,
                    &self.config.node_limits,
                    (cluster, writes),
                    link,
                    messages,
                );
            }
        }
        if let Some(reason) = stop_reason {
            self.stop(reason);
        }
    }
}

/// Whether two versions agree on everything outside the databases that a shard's policy or a
/// leader's tasks depend on.
fn has_same_servers(a: &Configuration, b: &Configuration) -> bool {
    (a.cluster, &a.servers, &a.owner_slots, &a.departed, &a.tie_breakers)
        == (b.cluster, &b.servers, &b.owner_slots, &b.departed, &b.tie_breakers)
}

/// Small Raft messages of several logs, grouped into one packet per link and sorted by link.
type CoalescedMessages = BTreeMap<LinkId, Vec<(LogId, Message)>>;

fn send_coalesced(
    out: &mut VecDeque<Output>,
    limits: &NodeLimits,
    (cluster, writes): (ClusterId, u64),
    link: LinkId,
    mut messages: Vec<(LogId, Message)>,
) {
    while !messages.is_empty() {
        let rest = messages.split_off(messages.len().min(limits.packet_logs_max));
        push_packet(out, link, &Packet::Logs { cluster, messages, writes });
        messages = rest;
    }
}

fn is_bulky(message: &Message) -> bool {
    match &message.body {
        Body::Append { entries, .. } => !entries.is_empty(),
        Body::Install { .. } => true,
        _ => false,
    }
}
