//! Runs a [recovery], as the node that plans it and as a survivor.
//!
//! An approved plan is carried out in three steps:
//!
//! 1. A first survey finds the logs that the plan concerns.
//! 2. A second survey freezes those logs on every survivor before it reports. It must lead to the
//!    same plan, so nothing is acknowledged after the comparison that chose the sources.
//! 3. The node proposes the one command that recovers the shards, or sends all survivors the first
//!    snapshot of the cluster that replaces theirs.
//!
//! Nothing durable changes before the last step. If the planning node fails earlier, the freezes
//! expire and the operator can run the command again.

pub(super) mod freezes;
pub(super) mod surveys;

use std::collections::BTreeMap;

use quorate_cluster::HostInput;
use quorate_cluster::{Cluster, unapplied_commands};
use rand_core::Rng as _;

use self::surveys::{Purpose, Reports};
use super::context::{Context, View};
use super::host::ShardHost;
use super::{Command, CommandError, CommandReply, StopReason};
use crate::configuration::{self, Absorption, Configuration};
use crate::ids::{ClusterId, CommandId, LinkId, LogId, NodeId};
use crate::raft::{Raft, Snapshot};
use crate::recovery::{
    self, Decision, Freeze, RecoveryError, RecoveryMessage, RecoveryRequest, ReplicaReport,
    SurvivingCopy, Survivor,
};
use crate::wire::{COPIES_MAX, Packet};

/// The connected nodes of this cluster. That includes those that are no longer servers, because
/// they may still have copies.
fn fellows(cx: &View) -> BTreeMap<NodeId, LinkId> {
    let peers = cx
        .links
        .peers()
        .into_iter()
        .filter(|(_, (_, info))| info.cluster.is_some() && info.cluster == cx.identity.cluster);
    peers.map(|(node, (link, _))| (node, link)).collect()
}

fn send(cx: &mut Context, link: LinkId, message: RecoveryMessage) {
    cx.send_packet(link, &Packet::Recovery(message));
}

fn broadcast(cx: &mut Context, message: &RecoveryMessage) {
    fellows(cx).into_values().for_each(|link| send(cx, link, message.clone()));
}

/// Sends this cluster's snapshot to a survivor that is still in the cluster which it has replaced.
/// A replacement that has reached one survivor thus reaches all, whichever of them crash meanwhile.
///
/// Test: `replacement_of_the_cluster_survives_a_crash_of_either_survivor`.
pub(super) fn invite_survivor(cx: &mut Context, id: LinkId) {
    if let (Some(config), Some(raft)) = (cx.cluster_config, cx.raft)
        && let (Some(predecessor), Some(link)) = (&config.predecessor, cx.links.all.get(&id))
        && link.info.as_ref().is_some_and(|info| info.cluster == Some(predecessor.cluster))
        && config.servers.contains_key(&link.peer)
    {
        send(cx, id, RecoveryMessage::Successor(Box::new(raft.snapshot().clone())));
    }
}

/// Why this node stops, if `snapshot` is of a cluster that replaces its own and has a place for it.
fn stop_for_successor(cx: &View, snapshot: Box<Snapshot>) -> Option<StopReason> {
    let next = quorate_codec::decode::<Option<Configuration>>(&snapshot.data).ok()??;
    // The sender is already in another cluster, so its membership cannot be checked. The secret
    // shows that the snapshot descends from this node's own configuration.
    let is_invited = next.servers.contains_key(&cx.id())
        && cx.cluster_config.is_none_or(|own| own.secret == next.secret);
    let replaced =
        next.predecessor.filter(|it| is_invited && Some(it.cluster) == cx.identity.cluster)?;
    // An invitation can arrive long after the plan was made. If the old cluster has gone on to a
    // later version since, this node may hold what the plan did not know of, and so cannot follow.
    Some(match cx.config_version() <= replaced.version {
        true => StopReason::Recovered { snapshot },
        false => StopReason::Replaced { by: next.cluster },
    })
}

/// The configuration after every entry of the log, committed or not.
fn final_configuration(cx: &View) -> Option<Configuration> {
    let mut config = cx.cluster_config.map(|applied| Configuration::clone(applied));
    for command in unapplied_commands(cx).flatten() {
        // A command that is rejected here has no effect on any node.
        let _ = configuration::apply(&mut config, &command);
    }
    config
}

/// The steps of the node that received the operator's command, and plans the recovery.
impl ShardHost {
    /// Starts the first survey for the command `id`, which is answered when the recovery ends.
    pub(super) fn start_recovery(
        &mut self,
        cluster: &mut Cluster,
        id: CommandId,
        request: RecoveryRequest,
    ) -> Result<(), RecoveryError> {
        if cluster.view().raft.is_none() {
            return Err(RecoveryError::NoConfiguration);
        }
        if self.surveys.next().is_some() {
            return Err(RecoveryError::Busy);
        }
        self.start_survey(cluster, Purpose { id, request, freeze: None });
        self.run_recovery(cluster);
        Ok(())
    }

    fn start_survey(&mut self, cluster: &mut Cluster, purpose: Purpose) {
        let wants_configuration = purpose.request.may_replace_cluster;
        let own = self.report(cluster, self.id, purpose.freeze.clone(), wants_configuration);
        self.surveys.start(&mut self.common.context(cluster), purpose, own);
    }

    /// Ends the freezes that have expired, and acts on a survey that has finished.
    pub(super) fn run_recovery(&mut self, cluster: &mut Cluster) {
        if self.freezes.expire(self.now) {
            self.apply_freezes(cluster);
        }
        // Acting on the first survey starts the second, which is finished at once if this node is
        // the only survivor.
        while let Some((purpose, reports)) = self.surveys.take_finished(&self.common.view(cluster))
        {
            let (id, is_frozen) = (purpose.id, purpose.freeze.is_some());
            if let Err(error) = self.on_surveyed(cluster, purpose, reports) {
                // The plan is given up, so do not keep the logs frozen until the leases expire.
                if is_frozen {
                    broadcast(&mut self.common.context(cluster), &RecoveryMessage::Thaw);
                    self.thaw(cluster, self.id);
                }
                self.common.context(cluster).reply(id, CommandReply::Failed(error));
            }
        }
    }

    /// Plans from the reports of a survey, and takes the next step: shows the plan, freezes its
    /// logs, or carries it out.
    fn on_surveyed(
        &mut self,
        cluster: &mut Cluster,
        Purpose { id, request, freeze }: Purpose,
        reports: Reports,
    ) -> Result<(), CommandError> {
        let can_propose = cluster.check_available();
        let cx = &mut self.common.context(cluster);
        let successor =
            ClusterId(u128::from(cx.rng.next_u64()) << 64 | u128::from(cx.rng.next_u64()));
        let own = (cx.id(), cx.cluster_config.map(AsRef::as_ref));
        let (plan, decision) = recovery::plan(own, &reports?, &request, successor)?;
        // A survivor that has yet to receive its invitation has no quorum, and could be made into a
        // second successor. It refuses if a peer says that the cluster has already been replaced.
        let is_abandoned =
            cx.links.peers().values().any(|(_, it)| it.your_cluster == Some(Absorption::Abandoned));
        if plan.cluster.is_some() && is_abandoned {
            return Err(RecoveryError::AlreadyRecovered.into());
        }
        let Some(approved) = request.approved else {
            cx.reply(id, CommandReply::RecoveryPlan(Box::new(plan)));
            return Ok(());
        };
        // The operator has accepted the losses of one particular plan. And a missing server that is
        // only cut off could go on acknowledging writes, which no node can rule out. Test:
        // `plan_is_refused_unless_it_is_confirmed_and_still_true`.
        if approved != plan.id {
            return Err(RecoveryError::PlanChanged.into());
        }
        if !plan.missing.is_subset(&request.stopped) {
            return Err(RecoveryError::NotStopped(Vec::from_iter(plan.missing).join(",")).into());
        }
        let needed = match &decision {
            Decision::Commit(_, logs) => {
                // Once the command is submitted, the logs stay frozen whatever its reply, because it
                // may have been applied. So a node that cannot submit it, such as one that has just
                // restarted, has to give up here. Otherwise the shards would be down for a whole
                // lease even if their servers returned. Test: `refused_recovery_leaves_nothing_frozen`.
                can_propose?;
                Freeze::Shards(logs.clone())
            }
            Decision::Replace(_) => Freeze::Cluster,
        };
        match decision {
            // These reports were made while the logs could still change. Freeze them and ask again.
            _ if freeze.as_ref() != Some(&needed) => {
                self.start_survey(cluster, Purpose { id, request, freeze: Some(needed) });
            }
            Decision::Commit(command, _) => self.on_command(cluster, id, Command::Change(*command)),
            Decision::Replace(snapshot) => {
                cx.reply(id, CommandReply::Replacing { version: snapshot.membership.version });
                // Following the successor stops this node, so it tells the others first. Any that
                // miss the message are invited when they next meet a member of the new cluster.
                broadcast(cx, &RecoveryMessage::Successor(snapshot.clone()));
                self.follow_successor(cluster, snapshot);
            }
        }
        Ok(())
    }
}

/// The steps of every survivor, including the one that plans.
impl ShardHost {
    /// Handles a message from a planning node, or an answer to this node's own survey.
    pub(super) fn on_recovery_message(
        &mut self,
        cluster: &mut Cluster,
        (link, peer): (LinkId, NodeId),
        message: RecoveryMessage,
    ) {
        match message {
            // This is the one message that may come from another cluster, so the snapshot is
            // checked instead of its sender.
            RecoveryMessage::Successor(snapshot) => self.follow_successor(cluster, snapshot),
            _ if !fellows(&self.common.view(cluster)).contains_key(&peer) => {}
            RecoveryMessage::Survey { number, freeze, wants_configuration } => {
                let report = self.report(cluster, peer, freeze, wants_configuration);
                let cx = &mut self.common.context(cluster);
                let Some(mut report) = report else {
                    return send(cx, link, RecoveryMessage::Busy(number));
                };
                for part in Vec::from_iter(std::mem::take(&mut report.replicas)).chunks(COPIES_MAX)
                {
                    send(cx, link, RecoveryMessage::Replicas(number, part.to_vec()));
                }
                send(cx, link, RecoveryMessage::Report(number, Box::new(report)));
            }
            RecoveryMessage::Thaw => self.thaw(cluster, peer),
            answer => {
                self.surveys.on_answer(peer, answer);
                self.run_recovery(cluster);
            }
        }
    }

    /// Stops the node if `snapshot` is that of its successor. The driver then persists the writes
    /// of [`recovery::enter_successor`], and starts it again in the new cluster.
    fn follow_successor(&mut self, cluster: &mut Cluster, snapshot: Box<Snapshot>) {
        if let Some(reason) = stop_for_successor(&self.common.view(cluster), snapshot) {
            cluster.handle_host(HostInput::Stop(reason), self);
        }
    }

    /// Freezes what `planner` asks for, and then describes this node. Returns `None` if the freeze
    /// is refused. The order matters: the logs must not grow after they have been described.
    fn report(
        &mut self,
        cluster: &mut Cluster,
        planner: NodeId,
        freeze: Option<Freeze>,
        wants_configuration: bool,
    ) -> Option<Survivor> {
        if let Some(freeze) = freeze {
            if !self.freezes.grant(self.now, planner, freeze) {
                return None;
            }
            self.apply_freezes(cluster);
        }
        self.open_unlisted_shards(cluster);
        let cx = &self.common.view(cluster);
        let shards = self.common.shards.iter().map(|(log, shard)| (log, shard.recovery_report()));
        let own = cx
            .raft
            .map(|it| (LogId::CONFIGURATION, ReplicaReport::new(it, SurvivingCopy::Unusable)));
        Some(Survivor {
            name: cx.name(),
            addresses: cx.options.addresses.clone(),
            abstains: cx.raft.is_some_and(Raft::abstains),
            has_backup: cx.node_config.backup.is_some(),
            peers: fellows(cx).into_keys().collect(),
            failed: self.imports.failed().collect(),
            configuration: wants_configuration.then(|| final_configuration(cx)).flatten(),
            replicas: shards.chain(own).collect(),
        })
    }

    fn thaw(&mut self, cluster: &mut Cluster, planner: NodeId) {
        self.freezes.release(planner);
        self.apply_freezes(cluster);
    }

    /// Freezes or thaws each local log, so that it agrees with the leases and the closed logs.
    fn apply_freezes(&mut self, cluster: &mut Cluster) {
        cluster
            .handle_host(HostInput::SetFrozen(self.freezes.contains(LogId::CONFIGURATION)), self);
        for log in Vec::from_iter(self.common.shards.logs()) {
            // Touching a shard wakes it, so only those whose state has to change are touched.
            let is_frozen = self.freezes.contains(log);
            if self
                .common
                .shards
                .shard(log)
                .is_some_and(|shard| shard.log().is_frozen() != is_frozen)
                && let Some(shard) = self.common.shards.touch(log)
            {
                shard.log_mut().set_frozen(is_frozen);
                shard.observe_log(self.now);
            }
        }
    }
}
