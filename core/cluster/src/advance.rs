//! Runs after every input: lets each component do its due work, then emits writes and messages.
//!
//! Most inputs affect only the host. All other work is *cluster-level*: it depends on the
//! configuration log, the links, the coordinator requests, the lifecycle state and time. It is
//! skipped while the node is *idle*, meaning that it is a member with a known leader, none of that
//! state has changed, and no cluster-level timer is due. Every change to that state must set
//! the dirty flag. Debug builds run the skipped work anyway and assert that it had no effect.

use std::time::Duration;

use crate::api::Output;
use crate::cluster::Cluster;
use crate::host::{Host, Notice};
use crate::ids::LogId;
use crate::lifecycle::Lifecycle;
use crate::lifecycle::state::State;
use crate::lifecycle::{self};
use crate::persist::LogBatch;
use crate::time::Time;
use crate::wire::Packet;

impl Cluster {
    /// Ends an input: runs all due work, and emits the resulting outputs.
    pub fn finish_input(&mut self, host: &mut dyn Host) {
        let idle = self.is_idle();
        self.node.schedule.clear_dirty();
        if !idle {
            self.run_cluster_tasks(host);
        } else if cfg!(debug_assertions) {
            self.assert_cluster_idle(host);
        }
        if !self.stopped {
            host.advance(self);
        }
        self.flush_logs(host, idle);
        if !idle || self.node.schedule.is_dirty() {
            self.update_idle_deadline();
        }
        self.node.schedule.set_due((!self.stopped).then(|| self.next_deadline(host)));
        if let Some(reason) = self.stopping.take() {
            assert!(self.stopped, "a stop was reported, but the node keeps running");
            self.node.out.push_back(Output::Stop(reason));
        }
    }

    /// Whether the work of the lifecycle can be skipped until its next timer or a change.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        !self.stopped && self.node.schedule.is_idle()
    }

    /// Computes until when cluster-level work can be skipped, if at all.
    fn update_idle_deadline(&mut self) {
        // In any other state, or without a leader, the passage of time alone can create work.
        let is_member = self.state() == State::Member
            && self.node.identity.incarnation_durable()
            && self.node.identity.known_cluster().is_some();
        let has_leader = self.node.raft.as_ref().is_some_and(|raft| raft.leader().is_some());
        let stays = !self.lifecycle.has_dissolved()
            && !self.coordinator.inputs_changed(&self.node.view())
            && !self.lifecycle.standing(&self.node.view()).is_expelled();
        let idle = is_member && has_leader && self.reported.has_quorum() && stays;
        self.node.schedule.set_cluster_due(self.cluster_due(), idle);
    }

    /// Debug builds only: asserts that the skipped cluster-level work has no effect.
    fn assert_cluster_idle(&mut self, host: &mut dyn Host) {
        let (outputs, due) = (self.node.out.len(), self.node.schedule.cluster_due());
        self.run_cluster_tasks(host);
        assert_eq!(self.node.out.len(), outputs, "skipped cluster-level work produced output");
        let unchanged = !self.node.schedule.is_dirty() && !self.stopped;
        assert!(unchanged, "skipped cluster-level work changed state");
        assert_eq!(self.cluster_due(), due, "skipped cluster-level work changed its deadline");
    }

    fn run_cluster_tasks(&mut self, host: &mut dyn Host) {
        if let Some(raft) = &mut self.node.raft
            && self.node.now >= raft.next_timeout()
        {
            raft.tick(self.node.now);
        }
        if self.node.identity.incarnation_durable() && !self.stopped {
            self.run_timers(host);
        }
        if !self.stopped {
            self.advance_config_log(host);
        }
    }

    fn run_timers(&mut self, host: &mut dyn Host) {
        let now = self.node.now;
        if self.node.schedule.take_keepalive(now + self.node.options.timings.keepalive_interval()) {
            self.announce_marks();
            if !host.is_disk_full() {
                self.witness.save(&mut self.persist);
            }
            self.review_links(host);
            self.detector.send_keepalives(&mut self.node.context(), host);
            self.close_timed_out_links(host);
            self.review_health(host);
            self.duplicates.close_old(&mut self.node.context());
            self.run(host, Lifecycle::on_keepalive);
            host.notify(self, Notice::Keepalive);
        }
        if self.node.schedule.is_due(self.lifecycle.discovery.next()) {
            self.lifecycle.discovery.announce(&mut self.node.context());
        }
        if self.node.schedule.dial_is_due() {
            let missing =
                self.dialer.dial_missing(&mut self.node.context(), &self.lifecycle.discovery);
            // A fully connected member can poll slowly, because any disconnect triggers a dial
            // immediately.
            let fully_connected = self.state() == State::Member && !missing;
            self.node.schedule.dial_at(
                now + self.node.options.timings.redial * if fully_connected { 10 } else { 1 },
            );
        }
        let action = self.lifecycle.joining.check_for_cluster(&self.node.view());
        self.carry_out(host, action);
        let action =
            self.lifecycle.discovery.maybe_bootstrap(&mut self.node.context(), &self.dialer);
        self.carry_out(host, action);
        self.run(host, Lifecycle::request_join);
    }

    fn review_health(&mut self, host: &mut dyn Host) {
        self.health.end_interval(
            &mut self.node.context(),
            self.persist.waiting_since(),
            host.stall(),
        );
        self.node.links.detours = self.health.detours(&self.node.view());
        let is_impaired = self.should_be_avoided();
        self.node.out.extend(self.reported.update_impairment(is_impaired).map(Output::Event));
        self.node.raft.iter_mut().for_each(|raft| raft.set_paces(self.health.paces()));
        if self.health.has_fitness_changed(&self.node.view()) {
            host.notify(self, Notice::FitnessChanged);
        }
    }

    /// Applies the configuration log and runs the tasks that depend on it.
    fn advance_config_log(&mut self, host: &mut dyn Host) {
        self.apply_committed(host);
        if self.stopped {
            return;
        }
        self.coordinator.track_leadership(&mut self.node.context(), &mut self.requests);
        self.carry_out(host, lifecycle::confirm_return(&self.node.view()));
        self.coordinate(host);
        self.drive_requests(host);
        // A single-server cluster commits what was just proposed as soon as it is durable.
        self.run(host, Lifecycle::drive_leave);
        if !self.stopped {
            self.run(host, Lifecycle::check_removal);
        }
        if !self.stopped {
            self.run(host, Lifecycle::stop_if_dissolved);
        }
        if self.stopped {
            return;
        }
        self.watch_quorum();
        if self.reported.info_changed(&self.node.view(), self.lifecycle.import.conflicts()) {
            self.send_infos(host);
        }
    }

    /// Emits the writes and messages of all logs. An idle node has already drained its
    /// configuration log.
    fn flush_logs(&mut self, host: &mut dyn Host, idle: bool) {
        let poll_config_log = !idle || cfg!(debug_assertions);
        let configuration = poll_config_log.then(|| self.configuration_batch()).flatten();
        debug_assert!(!idle || configuration.is_none(), "an idle node has configuration writes");
        let mut batches = Vec::from_iter(configuration);
        host.take_batches(&mut batches);
        let is_empty = batches.is_empty() && self.persist.is_empty();
        if !is_empty
            && let Some((id, ops)) = self.persist.take(self.node.now, batches)
            && !self.stopped
        {
            self.node.out.push_back(Output::Persist { id, ops });
        }
        host.flush(self);
        if poll_config_log {
            let sent = self.send_configuration_messages();
            debug_assert!(!idle || sent == 0, "an idle node has configuration messages");
        }
    }

    fn configuration_batch(&mut self) -> Option<LogBatch> {
        let (now, log) = (self.node.now, LogId::CONFIGURATION);
        let raft = self.node.raft.as_mut()?;
        raft.flush(now);
        // The next entry may be far off. Until then, a restart would undo the last change, such as
        // the revocation of a token.
        raft.write_commit();
        let (ticket, ops) = raft.take_batch()?;
        Some(LogBatch { log, ticket, ops })
    }

    /// Returns the number of messages taken from the configuration log.
    fn send_configuration_messages(&mut self) -> usize {
        let mut count = 0;
        let cluster = self.node.identity.known_cluster().filter(|_| !self.stopped);
        let Some(cluster) = cluster else { return count };
        while let Some((to, message)) = self.node.raft.as_mut().and_then(|raft| raft.next_message())
        {
            count += 1;
            // Without a usable link the message is dropped, and Raft retransmits it.
            if let Some(link) = self.node.links.usable(to) {
                let (log, writes) = (LogId::CONFIGURATION, self.persist.synced());
                self.node.send_packet(link, &Packet::Raft { cluster, log, message, writes });
            }
        }
        count
    }

    fn cluster_due(&self) -> Time {
        let mut due = self.node.raft.as_ref().map_or(Time(u64::MAX), |raft| raft.next_timeout());
        if self.node.identity.incarnation_durable() {
            due = due.min(self.node.schedule.next_periodic());
        }
        let deadlines =
            [self.coordinator.next(), self.requests.next(), self.lifecycle.next(&self.node.view())];
        deadlines.into_iter().flatten().fold(due, Time::min)
    }

    fn next_deadline(&self, host: &dyn Host) -> Time {
        let own = self.node.schedule.cluster_due();
        let due = host.next_timeout(self).map_or(own, |due| due.min(own));
        // Never return a time in the past: a component that could not act now is retried shortly.
        due.max(self.node.now + Duration::from_millis(1))
    }
}
