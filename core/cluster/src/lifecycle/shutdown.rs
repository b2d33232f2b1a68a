//! Graceful shutdown: stopping the process without failing requests or costing a log its quorum.
//!
//! This is the state [`State::Leaving`].
//!
//! A node that simply stopped would abort its open transactions, and its logs would pause for an
//! election. If it is a tie-breaker, or one of few voters, they could lose their quorum. So it goes
//! through the steps of [`Phase`], in their order.
//!
//! Two invariants hold. The node stops within `Timings::leave`, whatever the others do. And once it
//! has begun to wait for a log, it stops with [`StopReason::Left`] only if that log no longer needs
//! it. Every timeout gives [`StopReason::LeftUnacknowledged`], which warns the operator that the
//! cluster may need this node to return.
//! Test: `partition_during_shutdown_is_never_reported_as_graceful_if_a_vote_is_needed`.
//!
//! Any number of servers may shut down at once. No rule here may therefore count on a peer that is
//! shutting down too, or make two such nodes wait for each other.
//! Test: `servers_stopped_together_all_stop_promptly`.
//!
//! [`super::release`] decides when the hosted logs can do without the node.

use super::release::{Release, VoteNeed, hand_over_logs};
use super::{Action, LifecycleContext, Standing};
use crate::configuration::{Registration, Rejection};
use crate::control::requests::Requests;
use crate::ids::{CommandId, LogId};
use crate::raft::Raft;
use crate::time::Time;
use crate::{CommandError, CommandReply, Replica, State, StopReason, Transition, View};

/// After this many maximum election timeouts without a coordinator, a shutdown stops waiting for
/// one. That is one more than it takes to report a lost quorum (`Cluster::no_quorum`).
const LEADERLESS_ELECTIONS_MAX: u32 = 3;

/// The progress of a graceful shutdown.
#[derive(Default, Debug)]
pub(crate) struct Shutdown {
    /// The operator's command, which is answered when the node stops.
    command: Option<CommandId>,
    /// When the node stops, even if it is still needed.
    pub(super) deadline: Time,
    phase: Phase,
    /// Shared with the wait of a node that an operator has removed, which may be shut down meanwhile.
    release: Release,
}

/// The steps of a shutdown. A node never returns to an earlier one.
#[derive(Default, Debug)]
enum Phase {
    /// No shutdown has been requested.
    #[default]
    Running,
    /// Open transactions and requests may finish, for at most `Timings::drain`.
    Draining {
        until: Time,
        /// Set if there is no coordinator to report to. The next two steps are then left out.
        outcome: Option<Outcome>,
    },
    /// The node transfers the leadership of its hosted logs, and then that of the configuration log.
    HandingOver,
    /// The node has reported its shutdown, and `Requests` retries the report. The coordinator removes a
    /// dynamic server if `Configuration::is_auto_removable` allows it, and records any other as away.
    /// It responds once the membership of the configuration log works without this node.
    Reported,
    /// The node waits until no log needs its vote or its copy. The leader of each log changes the
    /// membership by itself; this node only observes the change.
    Releasing(Outcome),
}

/// How a shutdown ends, unless the wait for the logs times out.
#[derive(Clone, Debug)]
struct Outcome {
    reason: StopReason,
    /// Whether the configuration log may still count on the node's vote: the node was listed after the
    /// coordinator's response, or has had none.
    may_vote: bool,
}

impl Shutdown {
    pub(crate) fn begin(&mut self, cx: &View, command: CommandId) -> [Action; 2] {
        assert!(matches!(self.phase, Phase::Running), "a process shuts down at most once");
        self.command = Some(command);
        self.deadline = cx.now + cx.options.timings.leave;
        // There is no coordinator to notify in these cases. The node still waits for its hosted logs,
        // which may need its vote if it was removed earlier and is now joining again.
        // Test: `isolated_removed_server_never_stops_gracefully_if_its_vote_is_needed`.
        let in_cluster = matches!(cx.state, State::Member | State::Returning);
        let alone = cx.cluster_config.is_none_or(|it| it.servers.keys().all(|id| *id == cx.id()));
        // The same holds for the configuration log. Test:
        // `removed_server_that_stops_while_joining_waits_for_the_configuration_log`.
        let may_vote = !alone && cx.raft.is_some_and(Raft::may_vote);
        let outcome =
            (!in_cluster || alone).then_some(Outcome { reason: StopReason::Left, may_vote });
        self.phase = Phase::Draining { until: cx.now + cx.options.timings.drain(), outcome };
        [Action::Transition(Transition::Shutdown), Action::GiveUpShards]
    }

    /// Takes the next step, if the node is shutting down.
    pub(super) fn drive(
        &mut self,
        cx: &mut LifecycleContext,
        standing: &Standing,
    ) -> Option<Action> {
        if cx.state() != State::Leaving {
            return None;
        }
        if cx.now >= self.deadline {
            return Some(self.finish(cx, StopReason::LeftUnacknowledged));
        }
        // Without a coordinator nothing can record the shutdown, and waiting for the deadline
        // would only delay the operator. Test: `shutdown_without_a_quorum_is_bounded_and_reported`.
        let is_leaderless =
            cx.quorum_lost_for >= cx.options.timings.election_max * LEADERLESS_ELECTIONS_MAX;
        match &mut self.phase {
            Phase::Running => unreachable!("only `begin` makes a node leave"),
            // Stopping would abort open transactions and lose outstanding responses. Logs without a
            // writer are handed over meanwhile.
            Phase::Draining { until, .. } if cx.now < *until && is_serving(cx) => {
                hand_over_logs(cx, standing, true);
                None
            }
            Phase::Draining { outcome, .. } => {
                self.phase = outcome.take().map_or(Phase::HandingOver, Phase::Releasing);
                self.drive(cx, standing)
            }
            Phase::HandingOver | Phase::Reported if is_leaderless => {
                Some(self.finish(cx, StopReason::LeftUnacknowledged))
            }
            Phase::HandingOver => {
                if hand_over_logs(cx, standing, false) || hand_over_coordination(cx) {
                    return None;
                }
                self.phase = Phase::Reported;
                Some(Action::ReportShutdown)
            }
            Phase::Reported => {
                hand_over_coordination(cx);
                None
            }
            Phase::Releasing(outcome) => {
                let reason = outcome.stop_reason(cx, standing, &mut self.release, self.deadline)?;
                Some(self.finish(cx, reason))
            }
        }
    }

    /// Handles the coordinator's response to the report of the shutdown.
    pub(super) fn on_response(&mut self, cx: &View, reply: &CommandReply) {
        assert!(matches!(self.phase, Phase::Reported), "a shutdown is reported exactly once");
        // The last master cannot be removed. The cluster stops with it, which is not a failure.
        let last_master = CommandError::Refused(Rejection::LastMaster { name: cx.name() });
        let failed = reply.as_ref().is_err_and(|error| *error != last_master);
        let reason = if failed { StopReason::LeftUnacknowledged } else { StopReason::Left };
        self.phase = Phase::Releasing(Outcome { reason, may_vote: false });
    }

    /// After an operator removed this node: hands its logs over, and returns whether it can stop. It
    /// waits for the configuration log without a limit, and for the others as long as they make progress.
    pub(super) fn release_expelled(
        &mut self,
        cx: &mut LifecycleContext,
        standing: &Standing,
    ) -> bool {
        let is_draining = matches!(self.phase, Phase::Draining { until, .. } if cx.now < until);
        hand_over_logs(cx, standing, is_draining);
        standing.is_released_from(LogId::CONFIGURATION)
            && self.release.vote_need(cx, standing) != VoteNeed::Needed
    }

    /// Answers the operator's command, and returns the action that stops the node.
    pub(super) fn finish(&mut self, cx: &mut LifecycleContext, reason: StopReason) -> Action {
        assert_eq!(cx.state(), State::Leaving, "there is no shutdown to finish");
        if let Some(id) = self.command.take() {
            let version = cx.view().config_version();
            cx.context().reply(id, Ok(version));
        }
        Action::Stop(reason)
    }
}

impl Outcome {
    /// The reason with which the node stops, or `None` while a log needs the node.
    fn stop_reason(
        &mut self,
        cx: &mut LifecycleContext,
        standing: &Standing,
        release: &mut Release,
        deadline: Time,
    ) -> Option<StopReason> {
        // The node may lead a log again, because a new leader that is also shutting down has handed
        // the log back. Peers also forward requests until they learn of the new leader. Those requests
        // are awaited only while enough time remains for the membership changes.
        let may_drain = cx.now + cx.options.timings.drain() < deadline;
        if hand_over_logs(cx, standing, false) || may_drain && cx.replicas.has_pending_requests() {
            return None;
        }
        // The response covers the configuration log only as it was. If the server is removed
        // afterwards, that log has to exclude the server too, and may have no quorum without its vote.
        // Test: `server_that_is_removed_while_it_stops_waits_for_the_configuration_log`.
        self.may_vote |= *standing == Standing::Listed;
        let is_removed = self.may_vote && *standing != Standing::Listed;
        if is_removed && !standing.is_released_from(LogId::CONFIGURATION) {
            return None;
        }
        match release.vote_need(cx, standing) {
            VoteNeed::NotNeeded => Some(self.reason.clone()),
            VoteNeed::Needed => None,
            VoteNeed::TimedOut => Some(StopReason::LeftUnacknowledged),
        }
    }
}

/// Whether stopping would abort a transaction or lose a response.
fn is_serving(cx: &LifecycleContext) -> bool {
    let is_busy = |(_, it): (_, Replica)| it.has_writer || it.has_readers;
    cx.replicas.has_pending_requests() || cx.replicas.iter().any(is_busy)
}

/// Transfers the coordinator's role, so that the others need no election timeout to replace this node.
/// Returns whether the report has to wait: for that transfer, or for the configuration log to be created.
/// Test: `stopping_coordinator_transfers_leadership_first`.
///
/// A voter that is shutting down too would hand the role back. If there is no other voter, this node stays
/// the coordinator and serves its own report.
/// Test: `two_stopping_servers_do_not_pass_leadership_back_and_forth`.
fn hand_over_coordination(cx: &mut LifecycleContext) -> bool {
    let now = cx.now;
    let Some(raft) = &cx.raft else { return true };
    let next = raft.best_transferee(now, |voter| !cx.is_shutting_down(voter));
    let (Some(next), Some(raft)) = (next, cx.raft.as_mut().filter(|raft| raft.is_leader())) else {
        return false;
    };
    if !raft.is_transferring() {
        let _ = raft.transfer(now, next);
    }
    true
}

/// Whether this node must hold back the report of its own shutdown, because it is a dynamic
/// coordinator and other voters are shutting down too.
///
/// If it removed itself first, it would leave the cluster to servers that are about to stop. By
/// serving their reports first, it becomes the last server, which is never removed.
/// Test: `dynamic_servers_stopped_together_leave_exactly_one_in_the_cluster`.
pub(crate) fn must_stop_last(cx: &View, requests: &Requests) -> bool {
    let (Some(raft), Some(config)) = (cx.raft, cx.cluster_config) else { return false };
    let mut others = raft.membership().voters().into_iter().filter(|v| *v != cx.id());
    raft.is_leader()
        && config.servers.get(&cx.id()).is_some_and(|it| it.registration == Registration::Dynamic)
        && others.any(|v| requests.is_shutting_down(cx, v) && raft.is_active(cx.now, v))
}
