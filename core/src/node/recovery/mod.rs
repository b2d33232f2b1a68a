//! Runs a [recovery], as the node that plans it and as a survivor.
//!
//! An approved plan takes two surveys. The first finds the logs that it concerns. The second freezes
//! them on every survivor and must lead to the same plan, so nothing is acknowledged after the comparison.

pub(super) mod freezes;
pub(super) mod surveys;

use std::collections::BTreeMap;

use quorate_cluster::HostInput;
use quorate_cluster::{Cluster, is_untrusted, unapplied_commands};
use rand_core::Rng as _;

use self::surveys::{Purpose, Reports};
use super::context::{Context, View};
use super::host::ShardHost;
use super::{Command, CommandReply, StopReason};
use crate::configuration::{self, Absorption, Configuration};
use crate::ids::{ClusterId, CommandId, LinkId, LogId, NodeId};
use crate::raft::{Raft, Snapshot};
use crate::recovery::{
    self, Decision, Freeze, RecoveryError, RecoveryMessage, RecoveryRequest, ReplicaReport,
    SurvivingCopy, Survivor,
};
use crate::wire::{COPIES_MAX, Packet};

/// The connected nodes of this cluster, including those that are no longer servers.
fn fellows(cx: &View) -> BTreeMap<NodeId, LinkId> {
    let peers = cx.links.peers().into_iter().filter(|(_, (link, info))| {
        info.cluster.is_some() && info.cluster == cx.identity.cluster && !is_untrusted(cx, *link)
    });
    peers.map(|(node, (link, _))| (node, link)).collect()
}

fn send(cx: &mut Context, link: LinkId, message: RecoveryMessage) {
    cx.send_packet(link, &Packet::Recovery(message));
}

fn broadcast(cx: &mut Context, message: &RecoveryMessage) {
    fellows(cx).into_values().for_each(|link| send(cx, link, message.clone()));
}

/// Sends this cluster's snapshot to a survivor that is still in the cluster which it has replaced. A
/// replacement that has reached one survivor thus reaches all, whichever of them crash meanwhile.
pub(super) fn invite_survivor(cx: &mut Context, id: LinkId) {
    if let (Some(config), Some(raft)) = (cx.cluster_config, cx.raft)
        && let (Some(predecessor), Some(link)) = (&config.predecessor, cx.links.all.get(&id))
        && link.info.as_ref().is_some_and(|info| info.cluster == Some(predecessor.cluster))
        && config.servers.contains_key(&link.peer)
    {
        send(cx, id, RecoveryMessage::Successor(Box::new(raft.snapshot().clone())));
    }
}

/// Whether `snapshot` is of a cluster that replaces this node's, and has a place for it.
fn is_own_successor(cx: &View, snapshot: &Snapshot) -> bool {
    let Ok(Some(next)) = quorate_codec::decode::<Option<Configuration>>(&snapshot.data) else {
        return false;
    };
    // If the old cluster has gone on since, this node may hold what the plan did not know of.
    next.predecessor.is_some_and(|it| {
        Some(it.cluster) == cx.identity.cluster && cx.config_version() <= it.version
    }) && next.servers.contains_key(&cx.id())
        && cx.cluster_config.is_none_or(|own| own.secret == next.secret)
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

/// The node that plans.
impl ShardHost {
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

    pub(super) fn run_recovery(&mut self, cluster: &mut Cluster) {
        if self.freezes.expire(self.now) {
            self.apply_freezes(cluster);
        }
        while let Some((purpose, reports)) = self.surveys.take_finished(&self.common.view(cluster))
        {
            let (id, is_frozen) = (purpose.id, purpose.freeze.is_some());
            if let Err(error) = self.on_surveyed(cluster, purpose, reports) {
                if is_frozen {
                    broadcast(&mut self.common.context(cluster), &RecoveryMessage::Thaw);
                    self.thaw(cluster, self.id);
                }
                self.common.context(cluster).reply(id, CommandReply::Failed(error.into()));
            }
        }
    }

    fn on_surveyed(
        &mut self,
        cluster: &mut Cluster,
        Purpose { id, request, freeze }: Purpose,
        reports: Reports,
    ) -> Result<(), RecoveryError> {
        let cx = &mut self.common.context(cluster);
        let successor =
            ClusterId(u128::from(cx.rng.next_u64()) << 64 | u128::from(cx.rng.next_u64()));
        let own = (cx.id(), cx.cluster_config.map(AsRef::as_ref));
        let (plan, decision) = recovery::plan(own, &reports?, &request, successor)?;
        let is_abandoned =
            cx.links.peers().values().any(|(_, it)| it.your_cluster == Some(Absorption::Abandoned));
        if plan.cluster.is_some() && is_abandoned {
            return Err(RecoveryError::AlreadyRecovered);
        }
        let Some(approved) = request.approved else {
            cx.reply(id, CommandReply::RecoveryPlan(Box::new(plan)));
            return Ok(());
        };
        if approved != plan.id {
            return Err(RecoveryError::PlanChanged);
        }
        if !plan.missing.is_subset(&request.stopped) {
            return Err(RecoveryError::NotStopped(Vec::from_iter(plan.missing).join(",")));
        }
        let needed = match &decision {
            Decision::Commit(_, logs) => Freeze::Shards(logs.clone()),
            Decision::Replace(_) => Freeze::Cluster,
        };
        match decision {
            _ if freeze.as_ref() != Some(&needed) => {
                self.start_survey(cluster, Purpose { id, request, freeze: Some(needed) });
            }
            Decision::Commit(command, _) => self.on_command(cluster, id, Command::Change(*command)),
            Decision::Replace(snapshot) => {
                cx.reply(id, CommandReply::Replacing { version: snapshot.membership.version });
                broadcast(cx, &RecoveryMessage::Successor(snapshot.clone()));
                self.follow_successor(cluster, snapshot);
            }
        }
        Ok(())
    }
}

/// Every survivor.
impl ShardHost {
    pub(super) fn on_recovery_message(
        &mut self,
        cluster: &mut Cluster,
        (link, peer): (LinkId, NodeId),
        message: RecoveryMessage,
    ) {
        match message {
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

    fn follow_successor(&mut self, cluster: &mut Cluster, snapshot: Box<Snapshot>) {
        if is_own_successor(&self.common.view(cluster), &snapshot) {
            cluster.handle_host(HostInput::Stop(StopReason::Recovered { snapshot }), self);
        }
    }

    /// Freezes what `planner` asks for, and then describes this node. `None` if the freeze is refused.
    fn report(
        &mut self,
        cluster: &mut Cluster,
        planner: NodeId,
        freeze: Option<Freeze>,
        wants_configuration: bool,
    ) -> Option<Survivor> {
        if let Some(freeze) = freeze {
            self.freezes.grant(self.now, planner, freeze).then_some(())?;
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
            addresses: cx.options.addresses,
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

    fn apply_freezes(&mut self, cluster: &mut Cluster) {
        cluster
            .handle_host(HostInput::SetFrozen(self.freezes.contains(LogId::CONFIGURATION)), self);
        for log in Vec::from_iter(self.common.shards.logs()) {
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
