//! The coordinator's tasks: recording servers as away or online, removing failed dynamic servers,
//! and reconciling the configuration log's membership with the cluster configuration.
//!
//! `Cluster::coordinate` runs them once per heartbeat, and whenever the log has advanced. Each run
//! compares the applied configuration with what this node observes, and proposes the difference. A
//! proposal that is lost is simply made again.
//!
//! # Where a rule belongs
//!
//! - **In `configuration::apply`**, if it must hold regardless of who proposes the command and what
//!   is committed just before it. Every node runs `apply`, at different times and again after a
//!   restart. It may use only the configuration and the command: no clock, link or local option.
//!   All releases must compute the same result, so a new rule, field or command may take effect
//!   only from a new cluster version on.
//! - **On the coordinator**, if it depends on time, links or replication progress: here for what
//!   the coordinator does by itself, and in `request_checks` for what others request. Such a rule
//!   can only withhold a proposal, so the rule itself needs no version. A new `Rejection` for it
//!   does, because it travels to a requester that may run the previous release, or belong to
//!   another cluster. The rule sees the applied configuration, and other entries may commit first.
//!   It does not bind a coordinator of another release or with other local options. A setting that
//!   all coordinators must respect has to be replicated in the configuration, as
//!   `Defaults::auto_remove` is.
//!
//! # How a server is removed
//!
//! | Cause | Decided in | Command |
//! |---|---|---|
//! | It is dynamic and silent | [`CoordinatorState::reconcile_server`] | `Remove`, `Unreachable` |
//! | It is dynamic and shuts down | `Cluster::serve_request` | `Remove`, `Left` |
//! | An operator removes it | `Cluster::serve_request` | `Operator` |
//! | Its cluster shrinks to merge | `conflict::shrink_step` | `Remove`, `Left` or `Operator` |
//! | It is in a recovered cluster | `Resolver::on_message` | `Remove`, `Left` |
//! | It is away, and a node takes its name | `Cluster::serve_request` | `Join` |
//! | It is left out of a recovery | `configuration::merge::recover` | None: a new cluster |
//!
//! Only the first path waits for anything like a grace period. Whatever the path,
//! `servers::remove` requires that a master remains. For `Unreachable` and `Left`, every shard must
//! also keep a complete copy on another server. For `Operator`, a shard only must not lose the last
//! complete copy among its masters. `auto_remove` has a second reader, inside `apply`:
//! `bootstrap::stays` gives a new shard's vote to an absent server only if that is never removed.
//!
//! Delaying an automatic removal is safe for the data, because the server is recorded as away
//! instead, like a static one. But it keeps its votes meanwhile, so one more failure may cost a
//! quorum, and its name is free for a new node to take.
//!
//! # How a server is admitted
//!
//! | Cause | Decided in | Checked before `apply` by |
//! |---|---|---|
//! | A node requests it | `Cluster::serve_request` | `request_checks` |
//! | A removed node is the coordinator | `JoinState::request_join` | Nothing |
//! | It bootstraps the cluster | `Discovery::maybe_bootstrap` | Nothing |
//! | A recovery finds it running | The host, which applies `Join` and then `Recover` | The host |
//!
//! The first path serves new nodes, removed ones that rejoin, replacements of wiped or damaged
//! servers, the servers of a dissolved cluster, and importers. `lifecycle::join` describes what
//! they expect of a rejection. A restarted server that is still listed sends no request: this
//! module records it as online. It also proposes `Join` to rename a listed server, so a rule in
//! `apply` that is meant for new servers has to tell the two apart.
//!
//! A `Join` carries only the name, the addresses and the incarnation. The zone follows in a later
//! entry, `SetZone`, from the server's hello; a restart may change or clear it. The role and the
//! registration follow at the server's own request. A condition on any of these can therefore be a
//! check of the hello on the coordinator, but not an invariant of `apply`.
//!
//! Admission and removal change only the configuration. The leader of each log then adjusts its
//! Raft membership, one change at a time: see [`planned_log_change`].
//!
//! # What a change of coordinator forgets
//!
//! A new coordinator inherits the log and nothing else. It counts each server's silence from its
//! own election, and each absence from when it has noticed that itself. A change of coordinator can
//! thus only postpone a removal or the replacement of copies, and frequent changes can postpone
//! them indefinitely. Any new timer must err in the same direction. It belongs in [`Tenure`], which
//! each election replaces, and [`CoordinatorState::discount_pause`] must shift it. Waiting requesters
//! get the response that their outcome is unknown, and retry where that is safe.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::requests::Requests;
use crate::catalog::placement::scheduler::PlacementScheduler;
use crate::configuration::{
    AutoRemove, ConfigCommand, PeerHealth, Registration, RemoveReason, Server, ServerStatus,
    ShardRef, announce_first, plan, plan_shard,
};
use crate::health::Health;
use crate::ids::{ConfigVersion, Index, NodeId, Term};
use crate::marks::sometimes;
use crate::peers::failure_detector::FailureDetector;
use crate::raft::{MembershipChange, Raft};
use crate::schedule::Schedule;
use crate::time::Time;
use crate::wire::Hello;
use crate::{Context, Event, Fitness, Link, Replicas, State, View};

/// An impaired coordinator waits this many maximum election timeouts between attempts to hand over
/// its role. Nothing can be proposed during an attempt, which takes up to one such timeout, so this
/// leaves as much time again for proposals.
const TRANSFER_INTERVAL_ELECTIONS: u32 = 2;

/// Observations that hold for one term as coordinator. Each election starts with none.
#[derive(Default, Debug)]
struct Tenure {
    /// The unapplied proposal about each server. There is at most one, because the configuration
    /// shows the same difference until it is applied, and each run would propose it again.
    proposed: BTreeMap<NodeId, Index>,
    /// When this coordinator first considered each server unreachable, which is `max_no_heartbeat`
    /// after it fell silent. Hearing from the server clears this.
    away_since: BTreeMap<NodeId, Time>,
    /// Renames that servers requested in their hello and that were rejected.
    rejected_renames: BTreeSet<(NodeId, String)>,
}

/// Volatile state of the coordinator role.
#[derive(Default, Debug)]
pub(crate) struct CoordinatorState {
    /// The term and time at which this node became a leader with a committed entry of its own term.
    leader_since: Option<(Term, Time)>,
    /// The leader and term last reported in an [`Event::Coordinator`].
    last_reported: Option<(Option<NodeId>, Term)>,
    tenure: Tenure,
    /// When the next periodic run is due.
    next: Time,
    /// The earliest time at which an impaired coordinator tries again to transfer its role.
    next_transfer: Time,
    /// The commit index, membership index and configuration version at the last run.
    last_inputs: Option<(Index, Index, ConfigVersion)>,
    pub placing: PlacementScheduler,
}

impl CoordinatorState {
    pub(crate) fn next(&self) -> Option<Time> {
        self.leader_since.map(|_| self.next)
    }

    pub(crate) fn schedule_now(&mut self) {
        self.next = Time::ZERO;
    }

    /// Excludes a pause of this process from both its time as leader and the absence of other
    /// servers. It received nothing meanwhile. Test: `paused_node_removes_no_server`.
    pub(crate) fn discount_pause(&mut self, now: Time, pause: Duration) {
        let since = self.leader_since.iter_mut().map(|(_, since)| since);
        for at in since.chain(self.tenure.away_since.values_mut()) {
            *at = (*at + pause).min(now);
        }
    }

    /// Starts a run of the coordinator's tasks, if this node is the coordinator and one is due.
    pub(super) fn begin_run(&mut self, cx: &View, schedule: &Schedule) -> bool {
        if !cx.is_coordinator() || !self.inputs_changed(cx) && !schedule.is_due(self.next) {
            return false;
        }
        debug_assert_eq!(self.leader_since.map(|(term, _)| term), cx.raft.map(Raft::term));
        self.last_inputs = coordinator_inputs(cx);
        self.next = cx.now + cx.options.timings.heartbeat;
        let applied = cx.raft.map(|raft| raft.applied()).unwrap_or_default();
        self.tenure.proposed.retain(|_, index| *index > applied);
        true
    }

    /// Records the entry proposed as a result of [`Self::reconcile_server`].
    pub(super) fn on_proposed(&mut self, node: NodeId, index: Index) {
        let previous = self.tenure.proposed.insert(node, index);
        assert!(previous.is_none(), "two proposals about one server are in flight");
    }

    /// Proposes a configuration change if a server failed, returned, moved or was renamed. The
    /// caller drops a command that `configuration::apply` would reject.
    pub(super) fn reconcile_server(
        &mut self,
        cx: &View,
        detector: &FailureDetector,
        requests: &Requests,
        (node, server): (NodeId, &Server),
    ) -> Option<ConfigCommand> {
        if self.tenure.proposed.contains_key(&node) {
            return None;
        }
        let (config, raft, (_, elected_at)) = (cx.cluster_config?, cx.raft?, self.leader_since?);
        let (now, limit) = (cx.now, cx.options.timings.max_no_heartbeat);
        // A server that shuts down is recorded as away while it is still running. Recording it as
        // online again would undo that, so neither this node nor a peer is updated then.
        if node == cx.id() {
            let hello = (cx.state != State::Leaving).then(|| cx.hello())?;
            return self.update_server_entry(cx, node, server, &hello);
        }

        // A server is silent only if no voter has heard from it, so that one broken link causes
        // no removal. Test: `server_cut_off_only_from_the_coordinator_is_not_removed`.
        //
        // Voters send those reports to the coordinator, so a new coordinator may lack some. The
        // silence therefore counts from the coordinator's election at the earliest.
        let voters = raft.membership().voters();
        let last_heard = |node| detector.last_heard_by(node, &voters);
        if now.since(last_heard(node).unwrap_or(Time::ZERO).max(elected_at)) <= limit {
            self.tenure.away_since.remove(&node);
            // Being heard keeps a server from being marked away. To be marked online, it must also
            // answer this leader in the log.
            if requests.is_shutting_down(cx, node) || !raft.is_active(now, node) {
                return None;
            }
            return self.update_server_entry(cx, node, server, cx.links.hello(node)?);
        }

        // A static server is only recorded as away. A dynamic one is removed, so that the quorums
        // shrink with the cluster. With a delay it is first recorded as away, and stays if it
        // returns in time. Test: `an_offline_dynamic_server_is_removed_as_configured`.
        let away_for = now.since(*self.tenure.away_since.entry(node).or_insert(now));
        let online = server.status == ServerStatus::Online;
        let due = match (server.registration, config.defaults.auto_remove) {
            (Registration::Dynamic, AutoRemove::Immediately) => true,
            (Registration::Dynamic, AutoRemove::AfterMs(ms)) => {
                away_for.as_millis() >= u128::from(ms) && !online
            }
            _ => false,
        };
        // A shard that has no quorum without the server cannot commit its exclusion either. The
        // removal waits, because only the server's return can help that shard.
        let is_missed = due && detector.is_missed(cx, node);
        sometimes!(is_missed, RemovalDeferred);
        // The server is not removed unless each of its shards has a complete copy elsewhere.
        // Servers that fail together reach the limit one after the other, so the configuration may
        // still show such a copy on one that is dead too. Count only those heard within half the
        // limit.
        let is_up = |other: NodeId| {
            other == cx.id() || last_heard(other).is_some_and(|at| now.since(at) <= limit / 2)
        };
        if due && !is_missed && config.is_auto_removable(node, is_up) {
            return Some(ConfigCommand::Remove { node, reason: RemoveReason::Unreachable });
        }
        // A server that cannot be removed is still recorded as away, so that another server can take
        // its name.
        online.then_some(mark_away(node))
    }

    /// Proposes to move copies. A server counts as lost, and its copies are replaced, after an
    /// absence of `Timings::replace_after`.
    pub(super) fn reconcile_placement(
        &mut self,
        cx: &View,
        replicas: &dyn Replicas,
    ) -> Option<ConfigCommand> {
        let away = self.tenure.away_since.iter().filter(|(node, _)| cx.is_server(**node));
        let lost =
            away.filter(|(_, since)| cx.now.since(**since) >= cx.options.timings.replace_after);
        self.placing.next_command(cx, replicas, lost.map(|(node, _)| *node).collect())
    }

    /// Proposes the verdict on a server's health, if that has changed.
    pub(super) fn reconcile_health(
        &self,
        cx: &View,
        health: &Health,
        (node, server): (NodeId, &Server),
    ) -> Option<ConfigCommand> {
        let is_open =
            server.status == ServerStatus::Online && !self.tenure.proposed.contains_key(&node);
        let impairment =
            is_open.then(|| health.verdict(cx, node)).filter(|it| *it != server.impairment)?;
        sometimes!(impairment.is_some(), ServerImpaired);
        Some(ConfigCommand::SetImpairment { node, impairment })
    }

    /// Proposes to record a node that wants the name of a server while that is running.
    /// Test: `refused_namesake_does_not_replace_a_server_that_reboots`.
    pub(super) fn find_namesake(
        &self,
        cx: &View,
        health: &Health,
        (holder, server): (NodeId, &Server),
    ) -> Option<ConfigCommand> {
        if self.tenure.proposed.contains_key(&holder) {
            return None;
        }
        let config = cx.cluster_config?;
        // A server that restarts on an empty disk may be back before the last packets of its former
        // process have arrived. Test: `late_packets_of_a_server_do_not_make_its_replacement_a_namesake`.
        let running_after = match holder == cx.id() {
            true => cx.now,
            false => health.running_after(holder)?,
        };
        let is_namesake = |link: &&Link| {
            let (Some(hello), Some(info)) = (&link.hello, &link.info) else { return false };
            hello.name == server.name
                && hello.addresses.node != server.addresses.node
                && link.opened_at < running_after
                && info.cluster.is_none_or(|cluster| cluster == config.cluster)
                && !config.servers.contains_key(&link.peer)
                && config.check_namesake(link.peer, &server.name).is_ok()
        };
        let node = cx.links.all.values().find(is_namesake)?.peer;
        Some(ConfigCommand::RecordNamesake { node, holder })
            .filter(|command| config.check_gate(command).is_ok())
    }

    /// If this coordinator is impaired: a healthier voter to hand its role to.
    pub(super) fn choose_transferee(
        &mut self,
        cx: &View,
        health: &Health,
        requests: &Requests,
    ) -> Option<NodeId> {
        if health.verdict(cx, cx.id()).is_none() || cx.now < self.next_transfer {
            return None;
        }
        // The coordinator acts on its own verdict, because committing that may need the very disk
        // that hangs. Test: `coordinator_whose_verdict_needs_its_own_hung_disk_hands_over`.
        let own = cx.impairment(cx.id()).map_or(Fitness::Slow, |_| health.fitness(cx, cx.id()));
        let raft = cx.raft?;
        let best_with = |fitness: Fitness| {
            raft.best_transferee(cx.now, |node| {
                health.fitness(cx, node) == fitness && !requests.is_shutting_down(cx, node)
            })
        };
        let mut better =
            [Fitness::Healthy, Fitness::OnProbation].into_iter().filter(|it| *it < own);
        let transferee = better.find_map(best_with)?;
        sometimes!(CoordinatorImpaired);
        self.next_transfer = cx.now + cx.options.timings.election_max * TRANSFER_INTERVAL_ELECTIONS;
        Some(transferee)
    }

    /// Updates the entry of a connected server whose recorded status, name, address or zone is
    /// outdated.
    fn update_server_entry(
        &mut self,
        cx: &View,
        node: NodeId,
        server: &Server,
        hello: &Hello,
    ) -> Option<ConfigCommand> {
        let (name, addresses, incarnation) =
            (&hello.name, hello.addresses.clone(), Some(hello.incarnation));
        if server.name != *name && !self.tenure.rejected_renames.contains(&(node, name.clone())) {
            let join = join_command(node, hello);
            let mut trial = cx.cluster_config.map(Arc::as_ref).cloned();
            if crate::configuration::apply(&mut trial, &join, cx.host_rules).is_ok() {
                return Some(join);
            }
            // The new name is taken, so the server keeps its old one. This coordinator does not try
            // that name again. Test: `a_new_name_that_is_taken_changes_nothing`.
            self.tenure.rejected_renames.insert((node, name.clone()));
        }
        // Recording each start lets servers that join later detect an outdated copy of the
        // directory.
        let is_new_incarnation =
            server.incarnation.is_none_or(|old| hello.incarnation.number > old.number);
        if server.status == ServerStatus::Away
            || server.addresses != addresses
            || is_new_incarnation
        {
            let (status, addresses) = (ServerStatus::Online, Some(addresses));
            return Some(ConfigCommand::SetStatus { node, status, addresses, incarnation });
        }
        (server.zone != hello.zone)
            .then(|| ConfigCommand::SetZone { node, zone: hello.zone.clone() })
    }

    /// Reports a change of coordinator, and resets the state when this node gains or loses
    /// leadership.
    pub(crate) fn track_leadership(&mut self, cx: &mut Context, requests: &mut Requests) {
        let Some(raft) = cx.raft else { return };
        let (leader, term, established) =
            (raft.leader(), raft.term(), raft.is_established_leader());
        if self.last_reported != Some((leader, term)) {
            // Failed elections raise the term again and again. One event is enough for all.
            let still_unknown =
                leader.is_none() && self.last_reported.is_none_or(|t| t.0.is_none());
            self.last_reported = Some((leader, term));
            if !still_unknown {
                cx.emit(Event::Coordinator { node: leader, term });
            }
            requests.retry(cx.now);
        }
        // Even if this node was the coordinator before, it does not know what happened in between.
        // An absence that it noted then may have ended since.
        if established && self.leader_since.is_none_or(|(since, _)| since != term) {
            requests.abort_waiters(cx);
            // The attempt at the election came too early for this node's own requests.
            // Test: `command_given_during_an_election_does_not_wait_for_the_next_poll`.
            requests.retry(cx.now);
            self.leader_since = Some((term, cx.now));
            self.next = cx.now;
            self.tenure = Tenure::default();
        } else if !established && self.leader_since.is_some() {
            self.leader_since = None;
            self.placing = PlacementScheduler::default();
            requests.abort_waiters(cx);
        }
    }

    /// Whether the inputs of the coordinator's tasks changed since their last run, possibly as a
    /// result of that run.
    pub(crate) fn inputs_changed(&self, cx: &View) -> bool {
        cx.is_coordinator() && coordinator_inputs(cx) != self.last_inputs
    }
}

/// Whether the configuration log's membership is committed and needs no further change.
pub(crate) fn is_membership_settled(cx: &View, requests: &Requests) -> bool {
    cx.raft.is_some_and(Raft::is_membership_committed) && planned_change(cx, requests).is_none()
}

/// The next membership change for the configuration log.
pub(super) fn planned_change(cx: &View, requests: &Requests) -> Option<MembershipChange> {
    planned_log_change(cx, requests, None, cx.raft?, false)
}

/// The next membership change for a log that this node leads: that of `shard`, or else the
/// configuration log. The planning is pure, and this supplies what the leader knows of its peers.
pub(crate) fn planned_log_change(
    cx: &View,
    requests: &Requests,
    shard: Option<ShardRef<'_>>,
    raft: &Raft,
    keeps_former_voters: bool,
) -> Option<MembershipChange> {
    let config = shard.map(|it| it.config).or(cx.cluster_config.map(Arc::as_ref))?;
    let membership = raft.membership();
    // A server counts as active for a while after it has stopped. If it were given a decisive vote
    // then, the log would lose its quorum, so it must also be connected. Only the tie-breaker gets
    // that time to reconnect, so that a reset connection does not move its role.
    // Test: `tie_breaker_does_not_move_to_a_server_that_stops_after_storing_the_announcement`.
    let is_available = |node: NodeId| {
        let is_tie_breaker = membership.incoming.tie_breaker == Some(node);
        node == cx.id()
            || raft.is_active(cx.now, node)
                && (is_tie_breaker || cx.links.usable(node).is_some())
                && config.servers.get(&node).is_none_or(|it| it.status == ServerStatus::Online)
                && !requests.is_shutting_down(cx, node)
    };
    let caught_up = &|node: NodeId| raft.is_caught_up(cx.now, node);
    let health = PeerHealth { reachable: &is_available, caught_up, keeps_former_voters };
    let planned = match shard {
        Some(shard) => plan_shard(shard, membership, &health),
        None => plan(config, membership, &health),
    };
    let has_stored =
        |node| node == raft.node() || raft.matched(node) >= Some(raft.membership_index());
    announce_first(planned, membership, &health, has_stored)
}

/// The command that records `node` as away.
pub(crate) fn mark_away(node: NodeId) -> ConfigCommand {
    let status = ServerStatus::Away;
    ConfigCommand::SetStatus { node, status, addresses: None, incarnation: None }
}

/// The command that lists `node` under the name and addresses in its hello.
pub(crate) fn join_command(node: NodeId, hello: &Hello) -> ConfigCommand {
    let (name, addresses, incarnation) =
        (hello.name.clone(), hello.addresses.clone(), Some(hello.incarnation));
    let (dissolved_from, importer_id) = (Vec::new(), None);
    ConfigCommand::Join { node, name, addresses, incarnation, dissolved_from, importer_id }
}

fn coordinator_inputs(cx: &View) -> Option<(Index, Index, ConfigVersion)> {
    let (raft, config) = cx.raft.zip(cx.cluster_config)?;
    Some((raft.commit(), raft.membership_index(), config.version))
}
