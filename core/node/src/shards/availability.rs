//! Finds the server to ask about a shard, and explains why there is none.
//!
//! SQL requests and operator commands both have to reach a shard's owner, also from a server that
//! has no copy of it. These functions go by the shard reports, and use the placement in the
//! configuration only if no report names the voters. Their answers are estimates: they choose a
//! route or an error message, and never permit anything.

use std::collections::BTreeSet;

use crate::context::Context;
use crate::ids::{LogId, NodeId};
use crate::raft::{Membership, Quorum};
use crate::sql::RequestError;
use crate::time::Time;

/// The peer that should get a request for the owner of `log`. `hint` is from the last redirect,
/// which may be ahead of the reports.
///
/// If no owner is known, this returns a voter. The request wakes that voter's replica, so that the
/// election does not wait for the shard's turn to wake. If no voter has reported, it returns a
/// server on which the shard is placed.
///
/// The server's role in the configuration does not matter, because an owner keeps leading until a
/// successor can take over. Test:
/// `owner_that_has_become_a_replica_serves_all_servers_while_its_successor_is_down`.
pub(crate) fn server_to_ask(cx: &Context, log: LogId, hint: Option<NodeId>) -> Option<NodeId> {
    let has_route =
        |it: &NodeId| cx.links.usable(*it).is_some() || cx.links.relay_to(*it).is_some();
    let known = hint.into_iter().chain(cx.shards.leader(log)).find(has_route);
    known.or_else(|| cx.shards.reports.owner(cx, log).filter(has_route)).or_else(|| {
        let voters = voters_or_copies(cx, log).into_iter().filter(has_route);
        voters.min_by_key(|it| (!cx.peer(*it).is_answering, cx.peer(*it).is_damaged))
    })
}

fn voters_or_copies(cx: &Context, log: LogId) -> BTreeSet<NodeId> {
    let voters = cx.shards.reports.voters(cx, log);
    voters.map_or_else(|| BTreeSet::from_iter(cx.placed_on(log)), Membership::voters)
}

/// Whether the connected servers form a quorum of the shard's log. If no report names the voters, a
/// link to any server on which the shard is placed counts, because that might be the only voter.
///
/// A server with a damaged log is connected but does not vote. Counting it would leave each write to
/// time out with an unknown outcome. Test: `write_fails_early_if_the_quorum_needs_a_damaged_voter`.
pub(crate) fn reaches_quorum(cx: &Context, log: LogId) -> bool {
    let can_vote = |node| cx.peer(node).is_connected && !cx.peer(node).is_damaged;
    match cx.shards.reports.voters(cx, log) {
        Some(voters) => Quorum::of(voters).is_met(can_vote),
        None => cx.placed_on(log).into_iter().any(|it| cx.links.usable(it).is_some()),
    }
}

/// Whether a request should give up, because the quorum has been out of reach for longer than an
/// election takes. `since` is when the request first found it so, and is updated.
///
/// The delay keeps a brief interruption, such as a quick restart, from reaching the client. Test:
/// `write_without_a_reachable_quorum_fails_early`.
pub(crate) fn has_lost_quorum(cx: &Context, log: LogId, since: &mut Option<Time>) -> bool {
    if reaches_quorum(cx, log) {
        *since = None;
        return false;
    }
    // An election can take one timeout to begin, and another to end.
    cx.now.since(*since.get_or_insert(cx.now)) >= cx.options.timings.election_max * 2
}

/// The error for a request that found no server to run it. It names the unreachable and
/// damaged voters, or is a plain timeout if there are none.
pub(crate) fn unavailability_error(cx: &Context, log: LogId) -> RequestError {
    let voters = voters_or_copies(cx, log);
    let is_missing = |it: &NodeId| !cx.peer(*it).is_reachable || cx.peer(*it).is_damaged;
    let missing = Vec::from_iter(voters.iter().copied().filter(is_missing));
    if missing.is_empty() {
        return RequestError::TimedOut;
    }
    RequestError::NoQuorum { missing, needed: voters.len() / 2 + 1, voters: voters.len() }
}
