//! Runs after every input: lets each component do its due work, then emits writes and messages.
//!
//! Most inputs affect only shards. All other work is *cluster-level*: it depends on the
//! configuration log, the links, the coordinator requests, the lifecycle state and time. It is
//! skipped while the node is *idle*, meaning that it is a member with a known leader, none of that
//! state has changed, and no cluster-level timer is due. Every change to that state must set
//! the dirty flag. Debug builds run the skipped work anyway and assert that it had no effect.

use std::time::Duration;

use super::context::{context, view};
use super::control::barrier::barrier_check;
use super::lifecycle::{self, lifecycle_context};
use super::persist::LogBatch;
use super::shards::imports;
use super::shards::sql_router::sql_context;
use super::{Node, Output, State, StopReason};
use crate::ids::LogId;
use crate::time::Time;
use crate::wire::{Packet, Request};

impl Node {
    /// Runs all due work and emits the resulting outputs. Called after every input.
    pub(super) fn advance(&mut self) {
        let idle = self.is_cluster_idle();
        self.schedule.clear_dirty();
        if !idle {
            self.run_cluster_tasks();
        } else if cfg!(debug_assertions) {
            self.assert_cluster_idle();
        }
        if !self.stopped {
            self.run_shards();
            self.space.drive(context!(self), &self.persist);
            imports::run_imports(context!(self));
            self.copies.dropped.retry_archiving(context!(self));
            self.run_copies();
            self.run_owner_tasks();
            self.sql.drive(sql_context!(self));
            if let Some(command) = self.backups.drive(context!(self)) {
                self.submit_shard_request(Request::Change(command));
            }
            self.stats.drive(context!(self));
            self.barriers.drive(barrier_check!(self), &mut self.out);
        }
        self.flush_logs(idle);
        self.find_idle_shards();
        if !idle || self.schedule.is_dirty() {
            self.update_idle_deadline();
        }
        self.schedule.set_due((!self.stopped).then(|| self.next_deadline()));
        let is_serving = !self.stopped && view!(self).accepts_requests();
        let serving = self.cluster_config.as_ref().filter(|_| is_serving);
        self.shards.permits.publish(serving, &mut self.out);
        if let Some(reason) = self.stopping.take() {
            assert!(self.stopped, "a stop was reported, but the node keeps running");
            if matches!(reason, StopReason::Left | StopReason::LeftUnacknowledged) {
                self.backups.finish_all(context!(self));
            }
            self.out.push_back(Output::Stop(reason));
        }
    }

    pub(super) fn is_cluster_idle(&self) -> bool {
        !self.stopped && self.schedule.is_idle()
    }

    /// Computes until when cluster-level work can be skipped, if at all.
    fn update_idle_deadline(&mut self) {
        // In any other state, or without a leader, the passage of time alone can create work.
        let is_member = self.state() == State::Member
            && self.identity.incarnation_durable()
            && self.identity.known_cluster().is_some();
        let has_leader = self.raft.as_ref().is_some_and(|raft| raft.leader().is_some());
        let stays = !self.lifecycle.has_dissolved()
            && !self.coordinator.inputs_changed(view!(self))
            && !self.lifecycle.joining().was_expelled(view!(self));
        let idle = is_member && has_leader && self.reported.has_quorum() && stays;
        self.schedule.set_cluster_due(self.cluster_due(), idle);
    }

    /// Debug builds only: asserts that the skipped cluster-level work has no effect.
    fn assert_cluster_idle(&mut self) {
        let (outputs, due) = (self.out.len(), self.schedule.cluster_due());
        self.run_cluster_tasks();
        assert_eq!(self.out.len(), outputs, "skipped cluster-level work produced output");
        let unchanged = !self.schedule.is_dirty() && !self.stopped;
        assert!(unchanged, "skipped cluster-level work changed state");
        assert_eq!(self.cluster_due(), due, "skipped cluster-level work changed its deadline");
    }

    fn run_cluster_tasks(&mut self) {
        if let Some(raft) = &mut self.raft
            && self.now >= raft.next_timeout()
        {
            raft.tick(self.now);
        }
        if self.identity.incarnation_durable() && !self.stopped {
            self.run_timers();
        }
        if !self.stopped {
            self.advance_config_log();
        }
    }

    fn run_timers(&mut self) {
        let now = self.now;
        if self.schedule.take_keepalive(now + self.config.timings.keepalive_interval()) {
            self.announce_marks();
            self.witness.save(context!(self), &mut self.persist);
            self.review_links();
            self.detector.send_keepalives(context!(self));
            self.close_timed_out_links();
            self.duplicates.close_old(context!(self));
            let actions = self.lifecycle.on_keepalive(lifecycle_context!(self));
            self.carry_out(actions);
            self.watch_conditions();
        }
        if self.schedule.is_due(self.lifecycle.discovery().next()) {
            self.lifecycle.announce(context!(self));
        }
        if self.schedule.dial_is_due() {
            let missing = self.dialer.dial_missing(context!(self), self.lifecycle.discovery());
            // A fully connected member can poll slowly, because any disconnect triggers a dial
            // immediately.
            let fully_connected = self.state() == State::Member && !missing;
            self.schedule
                .dial_at(now + self.config.timings.redial * if fully_connected { 10 } else { 1 });
        }
        let action = self.lifecycle.check_for_cluster(view!(self));
        self.carry_out(action);
        let action = self.lifecycle.maybe_bootstrap(context!(self), &self.dialer);
        self.carry_out(action);
        let action = self.lifecycle.request_join(lifecycle_context!(self));
        self.carry_out(action);
    }

    /// Applies the configuration log and runs the tasks that depend on it.
    fn advance_config_log(&mut self) {
        self.apply_committed();
        if self.stopped {
            return;
        }
        self.coordinator.track_leadership(context!(self), &mut self.requests);
        self.carry_out(lifecycle::confirm_return(view!(self)));
        self.coordinate();
        self.drive_requests();
        // A single-server cluster commits what was just proposed as soon as it is durable.
        let action =
            self.lifecycle.drive_leave(lifecycle_context!(self), &self.copies, self.sql.is_idle());
        self.carry_out(action);
        if !self.stopped {
            let action = self.lifecycle.check_removal(lifecycle_context!(self), &self.copies);
            self.carry_out(action);
        }
        if !self.stopped {
            let action = self.lifecycle.stop_if_dissolved(lifecycle_context!(self));
            self.carry_out(action);
        }
        if self.stopped {
            return;
        }
        self.watch_quorum();
        if self.reported.info_changed(view!(self), &self.lifecycle) {
            self.send_infos();
        }
    }

    /// Emits the writes and messages of all logs. An idle node has already drained its
    /// configuration log.
    fn flush_logs(&mut self, idle: bool) {
        let poll_config_log = !idle || cfg!(debug_assertions);
        let configuration = poll_config_log.then(|| self.configuration_batch()).flatten();
        debug_assert!(!idle || configuration.is_none(), "an idle node has configuration writes");
        let mut batches = Vec::from_iter(configuration);
        self.shards.shard_batches(self.now, &mut batches);
        let is_empty = batches.is_empty() && self.persist.is_empty();
        if !is_empty
            && let Some((id, ops)) = self.persist.take(self.now, batches)
            && !self.stopped
        {
            self.out.push_back(Output::Persist { id, ops });
        }
        self.drain_shards();
        if poll_config_log {
            let sent = self.send_configuration_messages();
            debug_assert!(!idle || sent == 0, "an idle node has configuration messages");
        }
    }

    fn configuration_batch(&mut self) -> Option<LogBatch> {
        let (now, log) = (self.now, LogId::CONFIGURATION);
        let raft = self.raft.as_mut()?;
        raft.flush(now);
        let (ticket, ops) = raft.take_batch(now)?;
        Some(LogBatch { log, ticket, ops })
    }

    /// Returns the number of messages taken from the configuration log.
    fn send_configuration_messages(&mut self) -> usize {
        let mut count = 0;
        let cluster = self.identity.known_cluster().filter(|_| !self.stopped);
        let Some(cluster) = cluster else { return count };
        while let Some((to, message)) = self.raft.as_mut().and_then(|raft| raft.next_message()) {
            count += 1;
            // Without a usable link the message is dropped, and Raft retransmits it.
            if let Some(link) = self.links.usable(to) {
                let (log, writes) = (LogId::CONFIGURATION, self.persist.synced());
                self.send_packet(link, &Packet::Raft { cluster, log, message, writes });
            }
        }
        count
    }

    fn cluster_due(&self) -> Time {
        let mut due = self.raft.as_ref().map_or(Time(u64::MAX), |raft| raft.next_timeout());
        if self.identity.incarnation_durable() {
            due = due.min(self.schedule.next_periodic());
        }
        let deadlines =
            [self.coordinator.next(), self.requests.next(), self.lifecycle.next(view!(self))];
        deadlines.into_iter().flatten().fold(due, Time::min)
    }

    fn next_deadline(&self) -> Time {
        let deadlines = [
            imports::next_import(view!(self), &self.shards),
            self.copies.dropped.next_archive_retry(),
            self.shards.next(),
            self.sql.next(),
            self.owner_commands.next(),
            self.verifications.next(),
            self.restores.next(),
            self.stats.next(),
            self.space.next(),
            self.backups.next(),
            self.barriers.next(),
            (!self.shards.all.is_empty()).then(|| self.copies.next()).flatten(),
        ];
        let due = deadlines.into_iter().flatten().fold(self.schedule.cluster_due(), Time::min);
        // Never return a time in the past: a component that could not act now is retried shortly.
        due.max(self.now + Duration::from_millis(1))
    }
}
