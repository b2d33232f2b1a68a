//! Determines from the disks whether a log can still elect a leader.

use quorate_node::NodeId;

use crate::checks::quorum::is_quorum;
use crate::disk::ShadowLog;

/// Whether any of these nodes can win an election under the membership in its own log, with the
/// votes of those whose logs are not more up to date.
pub(crate) fn can_elect(logs: &[(NodeId, &ShadowLog)]) -> bool {
    logs.iter().any(|(candidate, log)| {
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
