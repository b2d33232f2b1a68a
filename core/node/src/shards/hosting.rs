//! Opens and closes the local shard copies as the configuration changes, drives their Raft logs, and
//! runs the tasks of a shard's leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter;

use quorate_cluster::AfterPersist;
use quorate_cluster::HostInput;
use quorate_cluster::{Cluster, unapplied_commands};

use super::cleanup::ARCHIVE_BACKOFF;
use super::imports::is_uninitialized;
use super::policy::PolicyInputs;
use super::registry::Reason;
use super::release::has_moved_away;
use crate::configuration::{ConfigCommand, Configuration, ConfigurationQueries as _, ShardRef};
use crate::context::push_packet;
use crate::engine::Fault;
use crate::host::ShardHost;
use crate::ids::{ClusterId, Generation, LinkId, LogId, NodeId};
use crate::marks::sometimes;
use crate::raft::{Body, Entry, Message};
use crate::shard::Shard;
use crate::storage::{HardState, RecoveredLog, StorageOp};
use crate::sync::restore;
use crate::time::Time;
use crate::wire::{ClusterPacket, Packet};
use crate::{Event, Output, StopReason, TakeoverReason};

impl ShardHost {
    /// Opens the copies placed on this node, initializes new logs, and closes the copies of dropped
    /// shards. If the shards already follow the version `before`, wakes only those that have changed
    /// or to which a change of the servers gives work.
    pub(crate) fn reconcile_shards(
        &mut self,
        cluster: &mut Cluster,
        before: Option<&Configuration>,
    ) {
        let Some(config) = &cluster.view().cluster_config.cloned() else { return };
        let changes = before.map(|before| config.databases.changes_since(&before.databases));
        let last_open = self.common.shards.last_log();
        let changed = || changes.iter().flatten().flat_map(|change| config.shards_of(change.name));
        let is_local = before.is_some_and(|before| has_same_servers(before, config));
        match before {
            Some(_) => self.open_shards(cluster, changed),
            None => self.open_placed_shards(cluster, config),
        }
        if before.is_some() && !is_local {
            self.revisit_shards(cluster, &Vec::from_iter(self.common.shards.logs()));
            let absent =
                config.shards().filter(|it| self.common.shards.shard(it.shard.log).is_none());
            let absent = Vec::from_iter(absent);
            self.open_shards(cluster, || absent.iter().copied());
        }
        let has_drops =
            !is_local || changes.iter().flatten().any(|it| it.dropped_logs().next().is_some());
        let has_unlisted = !self.pending.recovered().is_empty()
            || !self.freezes.closed().is_empty()
            || last_open > before.map(|before| before.last_log);
        if has_drops || has_unlisted {
            self.close_dropped_shards(cluster, config);
        }
        // The backup and the cleanup of files have waited for these.
        let loads = before.into_iter().flat_map(|before| before.loads.names());
        for name in loads.filter(|name| !config.loads.contains(name)) {
            config.shards_of(name).for_each(|it| self.common.shards.wake_soon(it.shard.log));
        }
        self.pending.drop_unexpected_messages(config.last_log);
        self.common.shards.schedule_leader_tasks(self.now);
    }

    /// Forgets everything about shards and servers that `config` no longer lists.
    fn close_dropped_shards(&mut self, cluster: &mut Cluster, config: &Configuration) {
        let was_dropped = |log: &LogId| config.is_dropped(*log);
        for log in [self.imports.cancel(was_dropped), self.releases.forget(was_dropped)].concat() {
            self.drop_log(cluster, log);
        }
        let needed = BTreeSet::from_iter(
            config.shards().filter_map(|shard| Some(shard.shard.unfinished_recovery()?.log)),
        );
        let is_obsolete = |log: &LogId| was_dropped(log) && !needed.contains(log);
        for log in Vec::from_iter(self.common.shards.logs().filter(is_obsolete)) {
            self.forget_shard(cluster, log);
        }
        // These shards were dropped while this node was down.
        for log in Vec::from_iter(self.pending.recovered().keys().copied().filter(was_dropped)) {
            self.pending.take_recovered(log);
            self.drop_log(cluster, log);
        }
        self.backups.retain_shards(|log| config.shard_of(*log).is_some());
        self.copies.retain_servers(|node| config.servers.contains_key(node));
    }

    /// Opens the copies placed on this node and initializes new logs, but deletes nothing. The
    /// configuration may be a relayed one: after a restart the node would know only an older
    /// version, and would initialize a deleted log again.
    pub(crate) fn open_placed_shards(&mut self, cluster: &mut Cluster, config: &Configuration) {
        self.open_shards(cluster, || config.shards());
    }

    fn open_shards<'a, I: Iterator<Item = ShardRef<'a>>>(
        &mut self,
        cluster: &mut Cluster,
        shards: impl Fn() -> I,
    ) {
        if self.common.node_config.shards.is_none() {
            return;
        }
        // With a corrupt configuration log, the node cannot know which logs it has initialized or
        // dropped.
        let may_initialize = cluster.view().raft.is_none_or(|raft| !raft.abstains());
        for shard in shards() {
            self.open_placed_shard(cluster, shard, may_initialize);
            self.common.shards.wake_soon(shard.shard.log);
        }
        match cluster.view().relayed_config {
            Some(_) => self.refresh_all_policies(cluster),
            None => shards().for_each(|shard| self.refresh_policy(cluster, shard)),
        }
    }

    fn open_placed_shard(
        &mut self,
        cluster: &mut Cluster,
        shard: ShardRef<'_>,
        may_initialize: bool,
    ) {
        let (me, log) = (self.id, shard.shard.log);
        if let Some(origin) = shard.shard.unfinished_recovery() {
            self.retire_former_log(cluster, shard, origin.log);
        }
        if shard.shard.awaits_content() {
            return;
        }
        // The log of a listed shard is never deleted, so storage shows whether it was initialized
        // before.
        let first = shard.shard.first_entry(me);
        // A server that lost its placement keeps voting until the shard's log has committed its
        // exclusion.
        let on_disk = self.pending.recovered().contains_key(&log);
        let is_placed = shard.shard.copies.contains_key(&me);
        if !is_placed && first.is_none() && !on_disk {
            return;
        }
        self.common.shards.set_name(log, shard.database_name, shard.name);
        if self.pending.recovered().get(&log).is_some_and(|it| it.is_released() && !it.damaged)
            && let Some(stored) = self.pending.take_recovered(log)
        {
            self.releases.add_recovered(&mut self.common.context(cluster), log, stored);
        }
        if self.releases.contains(log) {
            let stored = is_placed.then(|| self.releases.take(log)).flatten();
            return stored.into_iter().for_each(|stored| self.open_shard(cluster, log, stored));
        }
        if self.common.shards.shard(log).is_some()
            || self.pending.is_initializing(log)
            || self.imports.contains(log)
        {
            return;
        }
        let origin = shard.shard.bootstrap.as_ref().and_then(|bootstrap| bootstrap.origin);
        match (self.pending.take_recovered(log), first) {
            // The first writes of an interrupted import do not count as an initialized log.
            (recovered, Some(first))
                if let Some(origin) = origin
                    && may_initialize
                    && recovered.as_ref().is_none_or(is_uninitialized) =>
            {
                self.imports.add(&self.common.view(cluster), log, first, origin);
            }
            (Some(recovered), _) => self.open_shard(cluster, log, recovered),
            (None, _) if !may_initialize => {}
            (None, Some(first)) => self.init_shard_log(cluster, log, first),
            (None, None) => {
                self.open_shard(cluster, log, RecoveredLog::default());
                self.copies.receiver.await_copy(&mut self.common.context(cluster), log);
            }
        }
    }

    /// Keeps the local copy of a `log` that the recovery of `shard` has closed, but out of service.
    fn retire_former_log(&mut self, cluster: &mut Cluster, shard: ShardRef<'_>, log: LogId) {
        if let Some(stored) = self.pending.take_recovered(log) {
            self.open_shard(cluster, log, stored);
        }
        if self.common.shards.shard(log).is_some() && self.freezes.close(log) {
            self.common.shards.set_name(log, shard.database_name, shard.name);
            self.copies.receiver.stop_transfer(&mut self.common.context(cluster), log);
            self.common.shards.touch(log).into_iter().for_each(|local| local.retire(self.now));
        }
    }

    /// Opens the stored copies that the applied configuration does not mention yet, so that a recovery
    /// can compare them. Without a quorum, this node may never apply the entries that created them.
    pub(crate) fn open_unlisted_shards(&mut self, cluster: &mut Cluster) {
        let stored = self.pending.recovered().iter();
        let held =
            stored.filter(|(_, it)| it.damaged || !(it.is_released() || is_uninitialized(it)));
        for log in Vec::from_iter(held.map(|(log, _)| *log)) {
            if let Some(stored) = self.pending.take_recovered(log) {
                self.open_shard(cluster, log, stored);
            }
        }
    }

    /// Closes the copy of a dropped shard. Its log id is never reused.
    fn forget_shard(&mut self, cluster: &mut Cluster, log: LogId) {
        self.freezes.forget(log);
        self.close_shard(cluster, log);
        self.drop_log(cluster, log);
    }

    /// Takes a shard out of service on this node, and ends the tasks that need it.
    pub(super) fn close_shard(&mut self, cluster: &mut Cluster, log: LogId) -> Shard {
        self.end_shard_work(cluster, log);
        self.restores.forget_files(log);
        let shard = self.common.shards.remove(log);
        self.permits.set(log, None);
        self.common.out.push_back(Output::CloseEngine { log });
        shard
    }

    /// Ends all that this node does with a shard's log for others: the backup, and the requests of clients
    /// and operators. A request that may have been appended gets an unknown outcome.
    pub(crate) fn end_shard_work(&mut self, cluster: &mut Cluster, log: LogId) {
        self.backups.finish(&mut self.common.context(cluster), log);
        self.sql.on_shard_dropped(&mut self.common.context(cluster), log);
        let ended = [self.restores.give_up(log), self.verifications.forget(log)];
        self.complete_owner_tasks(cluster, ended.into_iter().flatten());
    }

    /// Writes the first entry of a shard's log. The entry is identical on all initial voters and
    /// counts as committed, because the configuration entry that defines it is.
    fn init_shard_log(&mut self, cluster: &mut Cluster, log: LogId, first: Entry) {
        let hard_state = HardState { term: first.term, vote: None, commit: first.index };
        let entries = vec![first];
        let append = StorageOp::Append { log, entries: entries.clone() };
        let persist = cluster.share().persist;
        persist.write(append);
        let state = StorageOp::HardState { log, state: hard_state };
        persist.push(state, Some(AfterPersist::ShardLogInitialized(log)));
        let recovered = RecoveredLog { hard_state, entries, ..RecoveredLog::default() };
        self.pending.begin_initializing(log, recovered);
    }

    pub(crate) fn on_shard_log_initialized(&mut self, cluster: &mut Cluster, log: LogId) {
        let Some(config) = cluster.view().latest_config().cloned() else { return };
        if self.releases.on_durable(&mut self.common.context(cluster), log) {
            // The shard may have returned in the meantime.
            return self.open_shards(cluster, || config.shard_of(log).into_iter());
        }
        let Some((recovered, early)) = self.pending.finish_initializing(log) else { return };
        if let Some(shard) = config.shard_of(log) {
            self.open_shard(cluster, log, recovered);
            self.refresh_policy(cluster, shard);
            self.copies.receiver.on_log_initialized(log);
            let Some(local) = self.common.shards.touch(log) else { return };
            sometimes!(!early.is_empty(), MessageBeforeLog);
            for (from, message) in early {
                local.receive(self.now, from, message);
            }
            local.start_first_election(self.now);
        } else if cluster.view().cluster_config.is_some_and(|c| c.is_dropped(log)) {
            // The shard was dropped while its first entry was being written. A drop known only from
            // a relayed configuration is ignored: see `open_placed_shards`.
            self.drop_log(cluster, log);
        }
    }

    pub(crate) fn refresh_all_policies(&mut self, cluster: &mut Cluster) {
        let Some(config) = cluster.view().latest_config().cloned() else { return };
        config.shards().for_each(|shard| self.refresh_policy(cluster, shard));
    }

    pub(crate) fn refresh_policies(&mut self, cluster: &mut Cluster, logs: &[LogId]) {
        let Some(config) = cluster.view().latest_config().cloned() else { return };
        for log in logs {
            if let Some(shard) = config.shard_of(*log) {
                self.refresh_policy(cluster, shard);
            }
        }
    }

    fn refresh_policy(&mut self, cluster: &mut Cluster, shard: ShardRef<'_>) {
        let (now, log) = (self.now, shard.shard.log);
        if self.common.shards.shard(log).is_none() {
            return;
        }
        let inputs = PolicyInputs {
            cx: &self.common.view(cluster),
            shards: &self.common.shards,
            reports: &self.copies.reports,
            cluster,
            sqlite_versions: &self.sqlite_versions,
        };
        let policy = inputs.policy_of(shard);
        if self.common.shards.shard(log).is_some_and(|it| !it.is_idle() || it.must_act_on(&policy))
        {
            self.common.shards.wake_soon(log);
        }
        // An idle shard may have to wait for its turn.
        if let Some(local) = self.common.shards.bookkeeping(log) {
            local.set_policy(now, policy);
            self.permits.set(log, self.common.shards.read_permit(log));
        }
    }

    fn open_shard(&mut self, cluster: &mut Cluster, log: LogId, recovered: RecoveredLog) {
        let Some(limits) = self.common.node_config.shards else { return };
        let copy = recovered.copy_record();
        let mut raft = cluster.new_raft(log, recovered);
        raft.set_frozen(self.freezes.contains(log));
        let mut shard = Shard::new_idle(
            raft,
            (copy, self.common.view(cluster).copy_identity(log)),
            limits,
            self.now,
        );
        if has_pending_dissolution(&cluster.view()) {
            shard.seal(self.now, true);
        }
        self.common.shards.insert(log, shard);
    }

    pub(crate) fn run_shards(&mut self, cluster: &mut Cluster) {
        self.common.shards.tick_due(self.now);
        self.run_idle_shards(cluster);
        if self.common.shards.next_leader_tasks().is_some_and(|at| cluster.is_due(at)) {
            self.common
                .shards
                .begin_leader_tasks(self.now + self.common.node_config.timings.heartbeat);
            self.run_leader_tasks(cluster);
            self.common.context(cluster).send_shard_reports();
            cluster.handle_host(HostInput::MembershipsChanged, self);
            self.drain(cluster);
        }
    }

    fn run_idle_shards(&mut self, cluster: &mut Cluster) {
        let links = cluster.view().links;
        let (heartbeats, revisited) =
            self.common.shards.tick_idle_shards(|node| links.usable(node));
        for (link, message) in heartbeats {
            let Some(cluster) = cluster.view().identity.known_cluster() else { break };
            push_packet(&mut self.common.out, link, &Packet::Sleep { cluster, message });
        }
        self.revisit_shards(cluster, &revisited);
        // If each survivor begins with the shards that it is to own, their candidates rarely meet.
        let mut leaderless = self.common.shards.take_leaderless();
        leaderless.sort_by_cached_key(|log| {
            let lost = self.common.shards.owners().get(log).map(|(node, _)| *node);
            let candidates = cluster
                .view()
                .cluster_config
                .and_then(|it| it.shard_of(*log))
                .map(ShardRef::candidates);
            candidates.into_iter().flatten().find(|node| Some(*node) != lost) != Some(self.id)
        });
        for log in leaderless {
            self.permits.set(log, self.common.shards.read_permit(log));
            self.common.shards.wake_for(log, Reason::Election);
        }
        self.common.shards.wake_waiting();
    }

    /// Updates the policies of local shards, and wakes those that have work.
    fn revisit_shards(&mut self, cluster: &mut Cluster, logs: &[LogId]) {
        for &log in logs {
            self.refresh_policies(cluster, &[log]);
            let local = self.common.shards.shard(log);
            if local.is_some_and(|it| it.may_need_pruning(self.now)) || self.has_work(cluster, log)
            {
                self.common.shards.wake_soon(log);
            }
        }
    }

    /// For each shard that this node leads: reconciles its membership with the configuration, and
    /// reports the state of its log and copies to the coordinator.
    fn run_leader_tasks(&mut self, cluster: &mut Cluster) {
        self.duties.expire(&mut self.common.context(cluster));
        let Some(config) = cluster.view().latest_config().cloned() else { return };
        let mut logs = Vec::new();
        for log in self.common.shards.awake_logs() {
            if self
                .common
                .shards
                .shard(log)
                .is_some_and(|local| local.log().is_established_leader())
                && let Some(shard) = config.shard_of(log)
            {
                let keeps_voters = self.copies.is_disputed(&self.common.shards, shard);
                if let Some(change) = self
                    .common
                    .shards
                    .shard(log)
                    .and_then(|it| cluster.planned_change(shard, it.log(), keeps_voters))
                    && let Some(local) = self.common.shards.touch(log)
                {
                    // Fails while another change is in progress; the next run plans it again.
                    let _ = local.change(self.now, change);
                }
                if self
                    .common
                    .shards
                    .shard(log)
                    .is_some_and(|it| it.log().membership().announced.is_some())
                {
                    // The acknowledgements take one round trip, for which writes may be waiting. So
                    // check again after a tenth of a heartbeat interval.
                    self.common.shards.schedule_leader_tasks(
                        self.now + self.common.node_config.timings.heartbeat / 10,
                    );
                }
                let initialized =
                    self.duties.report_log_initialized(&mut self.common.context(cluster), shard);
                self.duties.update_copy_statuses(
                    &mut self.common.context(cluster),
                    &mut self.copies,
                    shard,
                );
                initialized.into_iter().for_each(|command| {
                    cluster.handle_host(HostInput::Change(command.into()), self)
                });
                logs.extend(
                    self.duties
                        .reports_move(&mut self.common.context(cluster), shard)
                        .then_some(log),
                );
            }
        }
        if !logs.is_empty() {
            let observed_version = config.version;
            cluster.handle_host(
                HostInput::Change(ConfigCommand::MovesEnded { logs, observed_version }.into()),
                self,
            );
        }
        while let Some(command) = self.duties.take_copy_updates(&mut self.common.context(cluster)) {
            cluster.handle_host(HostInput::Change(command.into()), self);
        }
    }

    /// Marks the shards without any work as idle, if a search was requested.
    pub(crate) fn find_idle_shards(&mut self, cluster: &mut Cluster) {
        let mut logs = self.common.shards.take_idle_search();
        logs.retain(|log| !self.has_work(cluster, *log));
        self.common.shards.make_idle(logs);
    }

    /// Updates the leases of the sleeping owners for direct reads. The permits come first, because an
    /// answer must not count for a shard that its sender has just refused.
    pub(crate) fn share_leases(&mut self) {
        for log in self.common.shards.take_changed_sleepers() {
            self.permits.set(log, self.common.shards.read_permit(log));
        }
        for (peer, answer) in self.common.shards.take_shared_answers() {
            self.permits.set_answer(peer, answer);
        }
    }

    /// Whether a local shard, the checks of its copy or its leader's tasks have anything to do.
    fn has_work(&self, cluster: &Cluster, log: LogId) -> bool {
        let (cx, shards) = (&self.common.view(cluster), &self.common.shards);
        let Some(local) = shards.shard(log).filter(|it| it.is_quiescent(self.now)) else {
            return true;
        };
        let Some(shard) = cx.latest_config().and_then(|it| it.shard_of(log)) else { return true };
        !self.copies.is_settled(cx, shards, log)
            || has_moved_away(cx, shard)
            || local.log().is_leader()
                && (self.duties.has_requests(cx, shards, &self.copies, shard)
                    || cluster.planned_change(shard, local.log(), false).is_some())
    }

    /// Why `before` has lost a shard, as far as this node can tell.
    fn takeover_reason(&self, cluster: &Cluster, log: LogId, before: NodeId) -> TakeoverReason {
        let cx = cluster.view();
        // The election timeout began with its last heartbeat, which other packets may have followed.
        let timings = &cx.options.timings;
        let is_heard = |at: &Time| cx.now.since(*at) + timings.heartbeat < timings.election_min;
        match cluster.health(before).impairment {
            _ if cluster.is_shutting_down(before) => TakeoverReason::Shutdown,
            Some(impairment) => TakeoverReason::Impaired(impairment.ailment),
            None if !cx.peer(before).is_connected
                || !cluster.health(before).last_heard.as_ref().is_some_and(is_heard) =>
            {
                TakeoverReason::Silent
            }
            None if let Some(ailment) = cluster.health(before).suspicion => {
                TakeoverReason::Impaired(ailment)
            }
            None if self.common.shards.space_level(before)
                > self.common.shards.space_level(self.id) =>
            {
                TakeoverReason::DiskSpace
            }
            None if self.common.shards.shard(log).is_some_and(Shard::is_preferred_owner) => {
                TakeoverReason::Preferred
            }
            None => TakeoverReason::Resigned,
        }
    }

    /// Emits the messages, engine calls and replies of the affected shards.
    pub(crate) fn drain_shards(&mut self, cluster: &mut Cluster) {
        let (mut coalesced, mut stop_reason) = (CoalescedMessages::new(), None);
        let cluster_id =
            if cluster.is_stopped() { None } else { cluster.view().identity.known_cluster() };
        let writes = cluster.share().persist.synced();
        let logs_max = self.common.node_config.node_limits.packet_logs_max;
        while let Some((log, shard, new_owner)) = self.common.shards.next_touched() {
            while let Some((to, message)) = shard.next_message() {
                let (Some(id), Some(link)) = (cluster_id, cluster.view().links.usable(to)) else {
                    continue;
                };
                if is_bulky(&message) {
                    // A large message gets its own packet. Flush earlier messages first to preserve
                    // the order.
                    let earlier = coalesced.remove(&link).unwrap_or_default();
                    send_coalesced(&mut self.common.out, logs_max, (id, writes), link, earlier);
                    push_packet(
                        &mut self.common.out,
                        link,
                        &Packet::Cluster(ClusterPacket::Raft { cluster: id, log, message, writes }),
                    );
                } else {
                    coalesced.entry(link).or_default().push((log, message));
                }
            }
            while let Some((link, number, index)) = shard.next_owner_answer() {
                if cluster.view().links.all.contains_key(&link) {
                    let answer = Packet::OwnerAnswer { log, number, index };
                    push_packet(&mut self.common.out, link, &answer);
                }
            }
            if let Some((owner, number)) = shard.next_owner_query()
                && let Some(link) = cluster.view().links.usable(owner)
            {
                push_packet(&mut self.common.out, link, &Packet::OwnerQuery { log, number });
            }
            while let Some(call) = shard.next_call() {
                self.common.out.push_back(Output::Engine { log, call });
            }
            while let Some(read) = shard.next_read() {
                self.common.out.push_back(Output::ReadLog { log, read });
            }
            if let Some(index) = shard.log().committed_conflict() {
                stop_reason = Some(StopReason::CommittedEntryLost { log, index });
            }

            if let Some(index) = shard.take_unreadable() {
                self.common.out.push_back(Output::Event(Event::LogUnreadable { log, index }));
            }
            let install = shard.next_restore_install();
            let used_stage = shard.take_used_stage();
            let restored = shard.copy().last_restored();
            // Collect all replies first, because handling one may make the shard produce more.
            let replies: Vec<_> = iter::from_fn(|| shard.next_response()).collect();
            let progress: Vec<_> = iter::from_fn(|| shard.next_progress()).collect();
            let ballots: Vec<_> = iter::from_fn(|| shard.next_ballot()).collect();
            let short_of_space = shard.take_reclaim_request(self.space.next_request());
            let deadline = shard.next_timeout();
            let has_started = shard.policy().awaits_start && shard.log().is_established_leader();
            shard.lend_table(deadline);
            self.permits.set(log, shard.read_permit());
            self.common.shards.set_due(log, deadline);
            self.backups.activate(&self.common.view(cluster), log);
            if has_started && !self.duties.has_reported(log) {
                // The first write waits for this report.
                self.common.shards.schedule_leader_tasks(self.now);
            }
            if let Some(((node, term), before)) = new_owner {
                let before = before.filter(|before| *before != node && *before != self.id);
                let takeover =
                    before.map(|before| (before, self.takeover_reason(cluster, log, before)));
                // The followers take note too, because the shard may be passed on to one of them at once.
                if let Some((before, TakeoverReason::Silent)) = takeover {
                    cluster.handle_host(
                        HostInput::OwnerReplaced { owner: before, new_owner: node },
                        self,
                    );
                    self.refresh_policies(cluster, &[log]);
                }
                let takeover = if node == self.id { takeover } else { None };
                self.common.out.push_back(Output::Event(Event::Owner {
                    log,
                    node,
                    term,
                    takeover,
                }));
                self.known_owners.refresh(&mut self.common.context(cluster), log);
            }
            if let Some(servers) = short_of_space {
                self.space.send_request(&mut self.common.context(cluster), &servers);
            }
            if let Some(index) = restored {
                self.backups.on_restored(self.now, log, index);
            }
            for id in progress {
                self.sql.on_shard_progress(&mut self.common.context(cluster), log, id);
            }
            for (id, response) in replies {
                self.sql.on_shard_response(
                    &mut self.common.context(cluster).with(&self.copies),
                    id,
                    response,
                );
            }
            if let Some(((owner, _), _)) = new_owner {
                self.sql.on_owner_changed(&mut self.common.context(cluster), log, owner);
            }
            if let Some(install) = install {
                // A snapshot transfer in progress would write to the same generation.
                self.copies.receiver.stop_transfer(&mut self.common.context(cluster), log);
                restore::install_staged(&mut self.common.context(cluster), log, install);
            }
            if let Some(stage) = used_stage {
                self.restores.unstage_locally(&mut self.common.context(cluster), log, stage);
            }
            for (mark, ballot) in ballots {
                self.verifications.on_local_ballot(
                    &mut self.common.context(cluster),
                    (log, mark),
                    ballot,
                );
            }
        }
        if let Some(id) = cluster_id {
            for (link, messages) in coalesced {
                send_coalesced(&mut self.common.out, logs_max, (id, writes), link, messages);
            }
        }
        if let Some(reason) = stop_reason {
            cluster.handle_host(HostInput::Stop(reason), self);
        }
    }
}

/// Removing the local state of shards that were dropped.
impl ShardHost {
    /// Starts removing all local state of a shard that was dropped.
    pub(crate) fn drop_log(&mut self, cluster: &mut Cluster, log: LogId) {
        let name = self.common.shards.name_of(log);
        self.copies.drop_copies(&mut self.common.context(cluster), log);
        self.common.shards.forget_name(log);
        let drop_index = cluster.view().raft.map(|raft| raft.applied()).unwrap_or_default();
        self.copies.dropped.insert(log, drop_index, name);
    }

    /// Handles the result of a file cleanup, either next to a `live` copy or for a dropped shard.
    pub(crate) fn on_files_cleaned_up(
        &mut self,
        log: LogId,
        live: Option<Generation>,
        result: Result<(), Fault>,
    ) {
        let retry_at = self.now + ARCHIVE_BACKOFF;
        match live {
            Some(live) if result.is_err() => {
                self.copies.receiver.retry_cleanup(log, live, retry_at)
            }
            Some(_) => {}
            None => {
                self.copies.dropped.on_archived(log, result, retry_at);
                self.space.on_shard_archived(self.now);
            }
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
    logs_max: usize,
    (cluster, writes): (ClusterId, u64),
    link: LinkId,
    mut messages: Vec<(LogId, Message)>,
) {
    while !messages.is_empty() {
        let rest = messages.split_off(messages.len().min(logs_max));
        push_packet(out, link, &Packet::Cluster(ClusterPacket::Logs { cluster, messages, writes }));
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

/// Whether the configuration log contains an unapplied dissolution. After a restart, shards are
/// opened sealed until its outcome is known, because their files may be what another cluster
/// imports.
fn has_pending_dissolution(cx: &quorate_cluster::View) -> bool {
    let mut commands = unapplied_commands(cx).flatten();
    commands.any(|command| matches!(command, ConfigCommand::DissolveImporting { .. }))
}
