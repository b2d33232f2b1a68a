//! Takes reads away from a server whose storage hangs.
//!
//! A thread that waits for a disk cannot be interrupted, so its read is run a second time on
//! another copy. That is safe because a read changes nothing. It is done only after the verdict
//! that this server is impaired: if all servers are slow, it would only add work.
//!
//! Test: `hung_read_impairs_its_server_and_runs_on_another_copy`.

use std::time::Duration;

use super::{PendingSql, SqlContext, SqlLocation, SqlRequester, SqlRouter, is_online};
use crate::context::Context;
use crate::ids::NodeId;
use crate::marks::sometimes;
use crate::shard::RequestId;
use crate::sql::RequestError;

/// How long a read may go without progress. A shard probes its running requests every 500 ms, so
/// this is two probes and half an interval to spare.
const STUCK_AFTER: Duration = Duration::from_millis(1_250);

impl SqlRouter {
    /// Redirects the local reads that make no progress. Call while this server is impaired.
    pub(crate) fn redirect_stuck_reads(&mut self, cx: &mut SqlContext) {
        let stuck = self.pending.iter().filter(|(_, it)| {
            it.location == Some(SqlLocation::Local)
                && it.termination.is_none()
                && cx.now.since(it.progressed) >= STUCK_AFTER
        });
        let moves = stuck.filter_map(|(id, it)| Some((*id, it.requester, it.other_copy(cx)?)));
        for (id, requester, target) in Vec::from_iter(moves) {
            sometimes!(StuckReadRedirected);
            match requester {
                // The peer routes its own request. The named server is a hint, which the peer tries
                // next although that server may not be the owner.
                SqlRequester::Peer { .. } => {
                    self.fail(cx, id, RequestError::NotOwner { owner: Some(target) })
                }
                _ => self.restart_at(cx, id, target),
            }
        }
    }

    /// Dispatches a request under a new id, because the local copy may yet answer the old one.
    fn restart_at(&mut self, cx: &mut SqlContext, old: RequestId, target: NodeId) {
        let Some(pending) = self.pending.remove(&old) else { return };
        debug_assert!(pending.op.is_read_only(), "only a read may run in two places at once");
        self.last_id += 1;
        let id = RequestId(self.last_id);
        self.waiting.remove(&(pending.deadline, old));
        self.waiting.insert((pending.deadline, id));
        self.pending.insert(id, PendingSql { location: None, owner_hint: Some(target), ..pending });
        self.dispatch(cx, id);
    }
}

impl PendingSql {
    /// A healthy server that can run this request, if it is a read that needs no open snapshot. The
    /// owner is preferred, and is the only choice for a linearizable read.
    fn other_copy(&self, cx: &Context) -> Option<NodeId> {
        let (level, shard) = (self.op.consistency()?, cx.listed_shard(self.log)?);
        let is_healthy = |node: &NodeId| {
            is_online(shard, *node) && cx.peer(*node).is_answering && cx.impairment(*node).is_none()
        };
        let owner = cx.shards.leader(self.log).filter(is_healthy);
        if owner.is_some() || !level.can_use_any_copy() {
            return owner;
        }
        shard.servers().map(|(node, _)| node).find(is_healthy)
    }
}
