//! The end of a cluster that has merged into another: its nodes stop in order to join that one.
//!
//! A node cannot change its cluster. It stops with [`StopReason::Dissolved`], and the driver
//! archives its directory and starts a new node, which joins the surviving cluster.
//!
//! Most nodes learn of the dissolution from their own log. A *straggler* is one that was down or
//! cut off at the time. Its former peers have new identities by then, so its log will never have a
//! leader again. It learns from a member of the surviving cluster, which reports its record of the
//! straggler's cluster in `PeerInfo::your_cluster`.
//! Test: `a_straggler_of_a_dissolved_cluster_follows_it`.
//!
//! Following such a report sets the node's copies aside on the word of another cluster. The rules
//! in [`follow_dissolution`] keep a node from doing so while those copies may still be needed.

use std::collections::BTreeSet;
use std::time::Duration;

use super::remote::absorption_of;
use super::{Action, LifecycleContext};
use crate::configuration::{Absorption, ConfigCommand};
use crate::ids::{ClusterId, NodeId};
use crate::marks::sometimes;
use crate::raft::Raft;
use crate::time::Time;
use crate::{ArchivedShard, State, StopReason, View, unapplied_commands};

/// How long the coordinator keeps running to replicate the dissolution to its members.
const LINGER: Duration = Duration::from_secs(2);

/// How many dissolved clusters a machine remembers, besides the last.
const EARLIER_CLUSTERS_MAX: usize = 15;

/// When a node that has just applied the dissolution stops at the latest. A follower stops at once.
/// The leader lingers, because its followers have yet to learn that the entry is committed.
pub(super) fn stop_deadline(cx: &View) -> Time {
    if cx.raft.is_some_and(Raft::is_leader) { cx.now + LINGER } else { cx.now }
}

/// Whether this node is the leader and all other members have disconnected, so it need not linger.
pub(super) fn are_members_gone(cx: &LifecycleContext) -> bool {
    let is_gone = |node: &NodeId| *node == cx.id() || !cx.links.has_link(*node);
    cx.raft
        .as_ref()
        .is_some_and(|it| it.is_leader() && it.membership().members().iter().all(is_gone))
}

/// The stop reason that follows from the dissolution in the applied configuration.
pub(crate) fn stop_reason(cx: &LifecycleContext) -> Option<StopReason> {
    let config = cx.cluster_config.as_ref()?;
    let dissolved = config.dissolved_into.as_ref()?;
    let archived = config.archived_shards().filter_map(|shard| {
        let (database, log) = (shard.database_name.to_owned(), shard.shard.log);
        let generation = cx.replicas.replica(log)?.generation?;
        Some(ArchivedShard { database, shard: shard.name.to_owned(), log, generation })
    });
    Some(StopReason::Dissolved {
        from: config.cluster,
        into: dissolved.into,
        addresses: dissolved.addresses.clone(),
        dissolved: dissolved_clusters(cx, config.cluster),
        importer_id: dissolved.imports_databases.then_some(cx.id()),
        archived: archived.collect(),
    })
}

/// The clusters that are known to have dissolved, ending with `last`. The new node passes them to
/// the cluster that it joins or bootstraps, which records them for their stragglers.
///
/// The list includes this machine's own earlier clusters, and those that `last` has absorbed. Only
/// `last` may have recorded them, and that record ends with it.
/// Tests: `straggler_follows_although_its_successor_has_dissolved_too`,
/// `straggler_follows_two_merges_although_its_former_peers_are_gone`.
fn dissolved_clusters(cx: &LifecycleContext, last: ClusterId) -> Vec<ClusterId> {
    let own = &cx.identity.dissolved_from;
    let absorbed = cx.cluster_config.iter().flat_map(|config| &config.absorbed);
    let others = absorbed.filter(|(id, state)| **state == Absorption::Done && !own.contains(id));
    let earlier = Vec::from_iter(others.map(|(id, _)| id).chain(own).copied());
    [&earlier[earlier.len().saturating_sub(EARLIER_CLUSTERS_MAX)..], &[last]].concat()
}

/// Makes a straggler follow or stop when `peer`, in another cluster, reports that this one has ended.
pub(crate) fn follow_dissolution(cx: &LifecycleContext, peer: NodeId) -> Option<Action> {
    let info = cx.links.info(peer)?;
    let (from, into) = cx.identity.cluster.zip(info.cluster)?;
    let is_damaged = cx.raft.as_ref().is_some_and(Raft::abstains);
    let has_ended = match info.your_cluster? {
        Absorption::Offered => false,
        // The record rests on a committed dissolution, which is valid only if no database is left
        // behind. It therefore overrides an outdated local configuration, unless this cluster is
        // evidently still running.
        Absorption::Done => !is_live_with_databases(cx),
        // The peer's cluster was recovered from this one, which has agreed to nothing.
        //
        // - A node that the new cluster lists keeps its identity and its copies, and is about to be
        //   sent the new configuration.
        // - Databases here may have writes that the recovery lacks, and must acknowledge no more. The
        //   node stops and leaves them to an operator, unless its log is damaged, so that it could
        //   never serve them again. Test: `old_members_with_databases_stop_beside_a_recovered_cluster`.
        // - If this cluster has made an offer to the new one, that may be dissolving into it.
        Absorption::Abandoned if info.you_are_member => false,
        Absorption::Abandoned if !is_damaged && may_hold_databases(cx) => {
            return Some(Action::Stop(StopReason::Replaced { by: into }));
        }
        Absorption::Abandoned => {
            absorption_of(cx, into) != Some(Absorption::Offered) || !had_recent_quorum(cx)
        }
    };
    // A sole voter may be the importer, restarted before applying its own dissolution. Following
    // the report would leave the importer's databases behind. A sole voter soon elects itself and
    // applies the whole log, which says whether an import is due.
    let is_sole_voter = |raft: &Raft| raft.membership().voters() == BTreeSet::from([cx.id()]);
    let awaits_own_log = || {
        cx.raft.as_ref().is_some_and(is_sole_voter) && !is_damaged && !cx.view().is_coordinator()
    };
    let can_follow = !matches!(cx.state(), State::Leaving | State::Left | State::Founding);
    if !has_ended || from == into || !can_follow || awaits_own_log() {
        return None;
    }
    sometimes!(StragglerFollows);
    // An abandoned cluster may still be running, so it must not be passed on as dissolved.
    let is_dissolved = info.your_cluster == Some(Absorption::Done);
    let dissolved = if is_dissolved { dissolved_clusters(cx, from) } else { Vec::new() };
    let addresses = Vec::from_iter(cx.links.address(peer));
    let (importer_id, archived) = (None, Vec::new());
    let reason = StopReason::Dissolved { from, into, addresses, dissolved, importer_id, archived };
    Some(Action::Stop(reason))
}

/// Whether this cluster has or reserves a database. Unapplied entries count, because they may be
/// committed without this node's knowledge. So do those that this release cannot decode.
fn may_hold_databases(cx: &LifecycleContext) -> bool {
    use ConfigCommand::{BeginLoad, CreateDatabase, Reserve};
    let adds = |command| {
        matches!(command, None | Some(CreateDatabase { .. } | BeginLoad { .. } | Reserve { .. }))
    };
    cx.cluster_config.as_ref().is_some_and(|config| config.database_count_with_reserved() > 0)
        || unapplied_commands(&cx.view()).any(adds)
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
    multi_voter && had_recent_quorum(cx) && may_hold_databases(cx)
}
