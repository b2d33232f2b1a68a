//! Runs after every input: lets each component do its due work, then emits writes and messages.
//!
//! Most inputs affect only the host. All other work is *cluster-level*: it depends on the
//! configuration log, the links, the coordinator requests, the lifecycle state and time. It is
//! skipped while the node is *idle*, meaning that it is a member with a known leader, none of that
//! state has changed, and no cluster-level timer is due. Every change to that state must set
//! the dirty flag. Debug builds run the skipped work anyway and assert that it had no effect.

use std::time::Duration;

use crate::ids::LogId;
use crate::lifecycle::{self, Lifecycle};
use crate::raft::LogBatch;
use crate::time::Time;
use crate::wire::Packet;
use crate::{Cluster, Notice, Output, Replicas, State};

/// A member with all its links looks for further nodes only once in this many redial intervals,
/// which is once a second by default.
const SLOW_REDIAL_FACTOR: u32 = 10;

/// How far the current turn has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Turn {
    Inputs,
    TimersRun,
    Applied,
    Decided,
    /// The node is idle, so those three steps were left out.
    Skipped,
    Ended,
}

impl Cluster {
    /// Does the next step of the work that is due. Returns `false` once none is left in this turn.
    ///
    /// The host must react to the outputs of one step before it calls for the next, which may
    /// depend on that reaction. For example, a server must not stop if the configuration that it
    /// has just applied makes it a voter of a new log, and only the host's `replicas` can show
    /// that.
    pub fn advance(&mut self, host: &mut dyn Replicas) -> bool {
        self.turn = match self.turn {
            Turn::Inputs if self.is_idle() => {
                if cfg!(debug_assertions) {
                    self.assert_cluster_idle(host);
                }
                self.turn = Turn::Skipped;
                return false;
            }
            Turn::Inputs => {
                self.node.schedule.is_dirty = false;
                self.run_timers(host);
                Turn::TimersRun
            }
            Turn::TimersRun if !self.is_stopped() => {
                self.apply_committed(host);
                Turn::Applied
            }
            Turn::Applied if !self.is_stopped() => {
                self.decide(host);
                Turn::Decided
            }
            _ => return false,
        };
        true
    }

    /// Ends a turn. `host_due` is when the host has work without any other input. The two share one
    /// timer, so that a late one reveals a pause of the process.
    pub fn end_turn(&mut self, host_due: Option<Time>) {
        let idle = std::mem::replace(&mut self.turn, Turn::Ended) == Turn::Skipped;
        if !idle || cfg!(debug_assertions) {
            let sent = self.send_configuration_messages();
            debug_assert!(!idle || sent == 0, "an idle node has configuration messages");
        }
        if !idle || self.node.schedule.is_dirty {
            self.update_idle_deadline();
        }
        let own = self.node.schedule.cluster_due;
        // Never a time in the past: a component that could not act now is retried shortly.
        let due = host_due.unwrap_or(own).min(own).max(self.node.now + Duration::from_millis(1));
        self.node.schedule.due = (!self.is_stopped()).then_some(due);
        if let Some(reason) = self.stopping.take() {
            self.node.out.push_back(Output::Stop(reason));
        }
    }

    /// Completes a turn for a host that keeps no logs of its own.
    pub fn complete_turn(&mut self) {
        while self.advance(&mut ()) {}
        self.flush(Vec::new());
        self.end_turn(None);
    }

    /// Whether the work of the lifecycle can be skipped until its next timer or a change.
    pub(crate) fn is_idle(&self) -> bool {
        !self.is_stopped() && self.node.schedule.is_idle()
    }

    /// Computes until when cluster-level work can be skipped, if at all.
    fn update_idle_deadline(&mut self) {
        // In any other state, or without a leader, the passage of time alone can create work.
        let is_member = self.state() == State::Member
            && self.node.identity.incarnation_durable()
            && self.node.identity.known_cluster().is_some();
        let has_leader = self.node.raft.as_ref().is_some_and(|raft| raft.leader().is_some());
        let stays = !self.lifecycle.merging.has_dissolved()
            && !self.coordinator.inputs_changed(&self.node.view())
            && !self.lifecycle.standing(&self.node.view()).is_expelled();
        self.node.schedule.may_idle =
            is_member && has_leader && self.reported.has_quorum() && stays;
        self.node.schedule.cluster_due = self.cluster_due();
    }

    /// Debug builds only: asserts that the skipped cluster-level work has no effect.
    fn assert_cluster_idle(&mut self, host: &mut dyn Replicas) {
        let (outputs, due) = (self.node.out.len(), self.node.schedule.cluster_due);
        self.run_timers(host);
        self.apply_committed(host);
        self.decide(host);
        assert_eq!(self.node.out.len(), outputs, "skipped cluster-level work produced output");
        let unchanged = !self.node.schedule.is_dirty && !self.is_stopped();
        assert!(unchanged, "skipped cluster-level work changed state");
        assert_eq!(self.cluster_due(), due, "skipped cluster-level work changed its deadline");
    }

    fn run_timers(&mut self, host: &mut dyn Replicas) {
        let now = self.node.now;
        if let Some(raft) = self.node.raft.as_mut().filter(|raft| now >= raft.next_timeout()) {
            raft.tick(now);
        }
        if !self.node.identity.incarnation_durable() || self.is_stopped() {
            return;
        }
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
            self.node.notify(Notice::Keepalive(self.health.paces.clone()));
        }
        if self.node.schedule.is_due(self.lifecycle.discovery.next_announce) {
            self.lifecycle.discovery.announce(&mut self.node.context());
        }
        if self.node.schedule.is_due(self.node.schedule.next_dial) {
            let missing =
                self.dialer.dial_missing(&mut self.node.context(), &self.lifecycle.discovery);
            // A fully connected member can poll slowly, because any disconnect triggers a dial
            // immediately.
            let fully_connected = self.state() == State::Member && !missing;
            let intervals = if fully_connected { SLOW_REDIAL_FACTOR } else { 1 };
            self.node.schedule.dial_at(now + self.node.options.timings.redial * intervals);
        }
        let action = self.lifecycle.joining.check_for_cluster(&self.node.view());
        self.carry_out(host, action);
        let action =
            self.lifecycle.discovery.maybe_bootstrap(&mut self.node.context(), &self.dialer);
        self.carry_out(host, action);
        self.run(host, |it, cx| it.joining.request_join(cx, &mut it.discovery));
    }

    fn review_health(&mut self, host: &dyn Replicas) {
        let (write_since, stall) = (self.persist.waiting_since(), host.stall());
        self.health.end_interval(&mut self.node.context(), write_since, stall);
        self.node.links.routes = self.health.relay_routes(&self.node.view());
        let is_impaired = self.should_be_avoided();
        self.node.out.extend(self.reported.update_impairment(is_impaired).map(Output::Event));
        self.node.raft.iter_mut().for_each(|raft| raft.set_paces(&self.health.paces));
        if self.health.has_fitness_changed(&self.node.view()) {
            self.node.notify(Notice::FitnessChanged);
        }
    }

    /// Runs the tasks that depend on the applied configuration.
    fn decide(&mut self, host: &mut dyn Replicas) {
        self.coordinator.track_leadership(&mut self.node.context(), &mut self.requests);
        self.carry_out(host, lifecycle::confirm_return(&self.node.view()));
        self.coordinate(host);
        self.drive_requests(host);
        // A single-server cluster commits what was just proposed as soon as it is durable.
        self.run(host, Lifecycle::drive_shutdown);
        if !self.is_stopped() {
            self.run(host, Lifecycle::check_removal);
        }
        if !self.is_stopped() {
            self.run(host, Lifecycle::stop_if_dissolved);
        }
        if self.is_stopped() {
            return;
        }
        self.watch_quorum();
        if self.reported.info_changed(&self.node.view(), self.lifecycle.merging.import.conflicts())
        {
            self.send_infos(host);
        }
    }

    /// Emits the writes of this turn as one batch, so that they share one sync. `batches` are those
    /// of the host's logs.
    pub fn flush(&mut self, mut batches: Vec<LogBatch>) {
        // An idle node has already drained its configuration log.
        let idle = self.turn == Turn::Skipped;
        let poll_config_log = !idle || cfg!(debug_assertions);
        let configuration = poll_config_log.then(|| self.configuration_batch()).flatten();
        debug_assert!(!idle || configuration.is_none(), "an idle node has configuration writes");
        configuration.into_iter().for_each(|own| batches.insert(0, own));
        let is_empty = batches.is_empty() && self.persist.is_empty();
        if !is_empty
            && let Some((id, ops)) = self.persist.take(self.node.now, batches)
            && !self.is_stopped()
        {
            self.node.out.push_back(Output::Persist { id, ops });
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
        while !self.is_stopped()
            && let Some(cluster) = self.node.identity.known_cluster()
            && let Some((to, message)) =
                self.node.raft.as_mut().and_then(|raft| raft.next_message())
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
}
