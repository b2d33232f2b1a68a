//! Determines from the disks whether a cluster can still elect a leader.

use quorate_core::{ClusterId, NodeId};

use super::RunningNode;
use crate::checks::quorum::is_quorum;
use crate::disk::ShadowLog;
use crate::world::World;

/// Whether the running members can elect a leader of the configuration log.
pub(super) fn has_quorum(members: &[&RunningNode<'_>]) -> bool {
    let logs: Vec<(NodeId, &ShadowLog)> = members
        .iter()
        .filter(|m| !m.directory.abstains())
        .map(|m| (m.id, &m.directory.written_log))
        .collect();
    can_elect(&logs)
}

/// Whether any of these nodes can win an election under the membership in its own log, with the
/// votes of those whose logs are not more up to date.
pub(crate) fn can_elect(logs: &[(NodeId, &ShadowLog)]) -> bool {
    can_elect_one_of(logs, |_| true)
}

/// Like [`can_elect`], if only the nodes that satisfy `may_lead` campaign.
pub(super) fn can_elect_one_of(
    logs: &[(NodeId, &ShadowLog)],
    may_lead: impl Fn(NodeId) -> bool,
) -> bool {
    logs.iter().filter(|(candidate, _)| may_lead(*candidate)).any(|(candidate, log)| {
        let Some(membership) = log.membership() else { return false };
        let end = (log.last_term(), log.last_index());
        let votes = |id: NodeId| {
            logs.iter().any(|(voter, voter_log)| {
                *voter == id && (voter_log.last_term(), voter_log.last_index()) <= end
            })
        };
        membership.is_voter(*candidate) && is_quorum(membership, &votes)
    })
}

/// The cluster into which this one has dissolved, if it has.
pub(super) fn dissolved_into(world: &World, cluster: ClusterId) -> Option<ClusterId> {
    let config = world.checks.config_ledger(cluster)?.config()?;
    config.dissolved_into.as_ref().map(|to| to.into)
}
