//! The end of a cluster that has merged into another: its nodes stop in order to join that one.
//!
//! A node learns of the dissolution from its own log or, as a *straggler*, from a peer.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use super::action::Action;
use super::context::LifecycleContext;
use super::remote::absorption_of;
use crate::configuration::{Absorption, ConfigCommand, Configuration};
use crate::ids::{ClusterId, NodeId};
use crate::marks::sometimes;
use crate::time::Time;
use crate::{
    ArchivedShard, Replicas, State, StopReason, View, membership_is_committed, unapplied_commands,
};

/// How long the coordinator keeps running to replicate the dissolution to its members.
const LINGER: Duration = Duration::from_secs(2);

/// How many dissolved clusters a machine remembers, besides the last.
const EARLIER_CLUSTERS_MAX: usize = 15;

/// Delays this node's stop after it has applied its cluster's dissolution.
#[derive(Default, Debug)]
pub(super) struct Dissolution {
    /// Set once the cluster has dissolved: the deadline for this node to stop.
    stop_deadline: Option<Time>,
}

impl Dissolution {
    pub(super) fn stop_deadline(&self) -> Option<Time> {
        self.stop_deadline
    }

    /// Whether the cluster has dissolved, and the members have disconnected or the linger time is
    /// over.
    pub(super) fn is_stop_due(&self, cx: &View) -> bool {
        let Some(until) = self.stop_deadline else { return false };
        let members_gone = cx.raft.is_some_and(|raft| {
            let others = raft.membership().members().into_iter().filter(|n| *n != cx.id());
            raft.is_leader() && others.into_iter().all(|n| !cx.links.has_link(n))
        });
        cx.now >= until || members_gone
    }

    /// Schedules this node's stop after the dissolution was applied.
    pub(super) fn on_dissolved(&mut self, cx: &View) {
        if self.stop_deadline.is_none() {
            let leads = cx.raft.is_some_and(|raft| raft.is_leader());
            let linger = if leads { LINGER } else { Duration::ZERO };
            self.stop_deadline = Some(cx.now + linger);
        }
    }
}

/// The stop reason that follows from the dissolution in the applied configuration.
pub(super) fn stop_reason(cx: &View, replicas: &dyn Replicas) -> Option<StopReason> {
    let config = cx.cluster_config?;
    let dissolved = config.dissolved_into.as_ref()?;
    Some(StopReason::Dissolved {
        from: config.cluster,
        into: dissolved.into,
        addresses: dissolved.addresses.clone(),
        dissolved: dissolved_clusters(cx, config.cluster),
        importer_id: dissolved.imports_databases.then_some(cx.id()),
        archived: archived_shards(replicas, config),
    })
}

/// The clusters that are known to have dissolved, ending with `last`. Only `last` may have recorded
/// the earlier ones, and that record ends with it, although their stragglers still need it.
fn dissolved_clusters(cx: &View, last: ClusterId) -> Vec<ClusterId> {
    let own = &cx.identity.dissolved_from;
    let absorbed = cx.cluster_config.into_iter().flat_map(|config| &config.absorbed);
    let others = absorbed.filter(|(id, state)| **state == Absorption::Done && !own.contains(id));
    let earlier = Vec::from_iter(others.map(|(id, _)| id).chain(own).copied());
    [&earlier[earlier.len().saturating_sub(EARLIER_CLUSTERS_MAX)..], &[last]].concat()
}

/// The local copies that the dissolved configuration says to archive.
fn archived_shards(replicas: &dyn Replicas, config: &Configuration) -> Vec<ArchivedShard> {
    let archived = config.archived_shards().filter_map(|shard| {
        Some(ArchivedShard {
            database: shard.database_name.to_owned(),
            shard: shard.name.to_owned(),
            log: shard.shard.log,
            generation: replicas.replica(shard.shard.log)?.generation?,
        })
    });
    archived.collect()
}

/// Whether this node is the only member of every log and holds a copy of every shard.
pub(super) fn is_sole_member(cx: &View, replicas: &dyn Replicas, config: &Configuration) -> bool {
    let me = BTreeSet::from([cx.id()]);
    let alone = |raft: &crate::raft::Raft| {
        membership_is_committed(raft) && raft.membership().members() == me
    };
    let mut logs = config.shards().map(|shard| replicas.replica(shard.shard.log));
    config.sole_server().is_some_and(|(id, _)| id == cx.id())
        && cx.raft.is_some_and(alone)
        && logs.all(|local| local.is_some_and(|local| alone(local.log)))
}

/// Whether the configuration log contains an unapplied dissolution. After a restart, shards are
/// opened sealed until its outcome is known.
pub fn has_pending_dissolution(cx: &View) -> bool {
    let mut commands = unapplied_commands(cx).flatten();
    commands.any(|command| matches!(command, ConfigCommand::DissolveImporting { .. }))
}

/// Rechecks peers' reports that this cluster has dissolved. A report is ignored while this node
/// may still have databases to import.
pub(super) fn follow_dissolutions(cx: &LifecycleContext) -> Option<Action> {
    let peers = cx.links.peers();
    let reported = peers.iter().map(|(peer, (_, info))| (*peer, info.your_cluster));
    let ended = reported.filter(|(_, status)| !matches!(status, None | Some(Absorption::Offered)));
    ended.map(|(peer, _)| peer).find_map(|peer| follow_dissolution(cx, peer))
}

/// Makes a straggler follow when a peer in another cluster reports that this cluster has ended.
///
/// A reported dissolution rests on a committed entry, which is valid only if no database is
/// left behind. It therefore overrides an outdated local configuration, unless this cluster is
/// evidently still running. An abandoned cluster may still have databases, so its nodes follow
/// only if it has none, or if their log is damaged, so that they could never serve them again.
pub(crate) fn follow_dissolution(cx: &LifecycleContext, peer: NodeId) -> Option<Action> {
    let info = cx.links.info(peer)?;
    let (from, into) = cx.identity.cluster.zip(info.cluster)?;
    let is_damaged = cx.raft.as_ref().is_some_and(|raft| raft.abstains());
    let committed = match info.your_cluster {
        Some(Absorption::Done) if !is_live_with_databases(cx) => true,
        // A survivor keeps its identity and its copies, and is about to be sent the new configuration.
        Some(Absorption::Abandoned) if info.you_are_member => return None,
        Some(Absorption::Abandoned)
            if (is_damaged || !may_hold_databases(&cx.view())) && !may_be_absorbing(cx, into) =>
        {
            false
        }
        _ => return None,
    };
    let can_follow = !matches!(cx.state(), State::Leaving | State::Left | State::Founding);
    if may_discover_own_import(&cx.view()) {
        return None; // If this node holds the databases, its own log will report the dissolution.
    }
    if from != into && can_follow {
        sometimes!(StragglerFollows);
        return Some(follow_into(&cx.view(), (from, into), cx.links.address(peer), committed));
    }
    None
}

/// Stops this node so that it joins `into` at `address`, importing and archiving no copy.
pub(super) fn follow_into(
    cx: &View,
    (from, into): (ClusterId, ClusterId),
    address: Option<SocketAddr>,
    committed: bool,
) -> Action {
    let (addresses, importer_id, archived) = (Vec::from_iter(address), None, Vec::new());
    let dissolved = if committed { dissolved_clusters(cx, from) } else { Vec::new() };
    Action::Stop(StopReason::Dissolved { from, into, addresses, dissolved, importer_id, archived })
}

/// Whether this node should wait for its own log, which may say that it must import its
/// databases. A sole voter soon elects itself and applies the whole log.
fn may_discover_own_import(cx: &View) -> bool {
    let Some(raft) = cx.raft else { return false };
    let alone = raft.membership().voters() == BTreeSet::from([cx.id()]);
    alone && !raft.abstains() && !cx.is_coordinator()
}

/// Whether this cluster has or reserves a database. Unapplied entries count, because they may
/// be committed without this node's knowledge.
fn may_hold_databases(cx: &View) -> bool {
    let applied = cx.cluster_config.is_some_and(|c| c.database_count_with_reserved() > 0);
    use ConfigCommand::{CreateDatabase, Reserve};
    let adds = |command| matches!(command, None | Some(CreateDatabase { .. } | Reserve { .. }));
    applied || unapplied_commands(cx).any(adds)
}

/// Whether this cluster has a leader or had one recently.
fn had_recent_quorum(cx: &LifecycleContext) -> bool {
    cx.quorum_lost_for <= cx.options.timings.max_no_heartbeat
}

/// Whether this cluster is evidently running with databases, whatever a peer claims.
///
/// An old clone of a data directory, from a time when its server was the only voter, may have
/// dissolved under this cluster's id. A real straggler finds no leader, or one that has lost
/// its quorum and steps down. A sole voter cannot tell itself from such a clone, so it does not
/// count as running.
pub(super) fn is_live_with_databases(cx: &LifecycleContext) -> bool {
    let multi_voter = cx.raft.as_ref().is_some_and(|raft| raft.membership().voters().len() > 1);
    multi_voter && had_recent_quorum(cx) && may_hold_databases(&cx.view())
}

/// Whether `cluster` may be dissolving into this one.
fn may_be_absorbing(cx: &LifecycleContext, cluster: ClusterId) -> bool {
    absorption_of(&cx.view(), cluster) == Some(Absorption::Offered) && had_recent_quorum(cx)
}
