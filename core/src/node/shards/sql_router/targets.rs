//! Chooses the peer to which a request is forwarded.

use super::{PendingSql, SqlLocation, SqlRequester, is_online};
use crate::configuration::Ailment;
use crate::ids::{LinkId, NodeId};
use crate::node::context::Context;
use crate::sql::Consistency;

/// The next hop of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Route {
    pub link: LinkId,
    /// Whether the peer is to pass the request on, because this node cannot reach its target.
    pub is_relayed: bool,
}

impl Route {
    /// The link to `node`, even if it has stopped answering.
    pub(super) fn direct(cx: &Context, node: NodeId) -> Option<Self> {
        Some(Self { link: cx.links.usable(node)?, is_relayed: false })
    }

    /// The way to `node`, through another server if that has a better link.
    fn to(cx: &Context, node: NodeId) -> Option<Self> {
        Self::relayed(cx, node).or_else(|| Self::direct(cx, node))
    }

    fn relayed(cx: &Context, node: NodeId) -> Option<Self> {
        Some(Self { link: cx.links.usable(cx.links.relay_to(node)?)?, is_relayed: true })
    }

    /// The link to the first of `nodes` that answers, or else to the first that is connected.
    fn first_of(cx: &Context, nodes: impl Iterator<Item = NodeId>) -> Option<Self> {
        let connected = nodes.filter(|node| cx.links.usable(*node).is_some());
        Self::direct(cx, connected.min_by_key(|node| !cx.links.is_answering(*node))?)
    }
}

/// Whether `peer` is shutting down. It then refuses new transactions, and soon all reads.
fn is_leaving(cx: &Context, peer: NodeId) -> bool {
    cx.links.info(peer).is_some_and(|info| info.leaving)
}

impl PendingSql {
    /// The way to the holder of the request's snapshot or result, to the presumed owner, or to any
    /// online copy for a read that allows it.
    pub(super) fn route(&self, cx: &Context) -> Option<Route> {
        if let Some(holder) = self.op.holder() {
            return Route::to(cx, holder);
        }
        let shard = cx.listed_shard(self.log)?;
        if self.op.can_use_any_copy() {
            let servers = shard.servers().map(|(node, _)| node);
            let mut copies: Vec<NodeId> =
                servers.filter(|it| !self.unusable.contains(it) && is_online(shard, *it)).collect();
            copies.sort_by_key(|node| (is_leaving(cx, *node), cx.impairment(*node).is_some()));
            let named = self.owner_hint.into_iter().chain(self.better_copy(cx));
            return Route::first_of(cx, named.chain(copies));
        }
        let owner = self.owner_hint.or(cx.shards.leader(self.log)).filter(|node| *node != cx.id());
        // A master with an unusable copy may still be the leader, and can report the problem.
        let masters = || shard.masters().map(|(node, _)| node);
        // A copy keeps its vote until a master has taken it over, whatever its role has become. The other
        // copies may therefore have a quorum without any master. A node that follows the log would hear from
        // their owner, so it leaves them out and can report a lost quorum sooner.
        let follows_log =
            cx.shards.shard(self.log).is_some_and(|it| it.log().membership().contains(cx.id()))
                && shard.shard.copies.contains_key(&cx.id());
        let others = shard.servers().filter(|_| !follows_log);
        // An owner that this node does not hear is probably one that only a relay reaches.
        let guess = || {
            let relayed = masters().find_map(|node| Route::relayed(cx, node));
            let mut nodes = Vec::from_iter(
                shard.candidates().into_iter().chain(masters()).chain(others.map(|(node, _)| node)),
            );
            nodes.sort_by_key(|node| self.wrong_guesses.iter().position(|it| it == node));
            relayed.or_else(|| Route::first_of(cx, nodes.into_iter()))
        };
        owner.and_then(|owner| Route::to(cx, owner)).or_else(guess)
    }

    /// Notes that the peer which has the request knows no owner.
    pub(super) fn record_wrong_guess(&mut self, cx: &Context) {
        let Some(SqlLocation::Remote(link)) = self.location else { return };
        let Some((link, own)) = cx.links.all.get(&link).zip(cx.cluster_config) else { return };
        if link.info.as_ref().is_some_and(|info| info.version > own.version) {
            self.wrong_guesses.retain(|node| *node != link.peer);
            self.wrong_guesses.push(link.peer);
        }
    }

    /// For a read that any copy may serve: a peer that should do so instead of this node, because
    /// this node's disk is impaired, or because only the peer may be able to reach the owner.
    pub(super) fn better_copy(&self, cx: &Context) -> Option<NodeId> {
        let is_own = matches!(self.requester, SqlRequester::Local { .. });
        let level = self.op.consistency().filter(|level| is_own && level.can_use_any_copy())?;
        let is_slow = cx.impairment(cx.id()).is_some_and(|it| it.ailment == Ailment::Storage);
        let lacks_owner = level != Consistency::Local && cx.shards.leader(self.log).is_none();
        let shard = (is_slow || lacks_owner).then(|| cx.listed_shard(self.log))??;
        let relays = shard.masters().filter_map(|(node, _)| cx.links.relay_to(node));
        let relays: Vec<NodeId> = relays.filter(|_| lacks_owner).collect();
        let others =
            shard.servers().map(|(node, _)| node).filter(|_| is_slow || !relays.is_empty());
        let is_impaired = |node: &NodeId| cx.impairment(*node).is_some();
        let usable = relays.iter().copied().chain(others).filter(|node| {
            is_online(shard, *node)
                && cx.links.is_answering(*node)
                && !is_leaving(cx, *node)
                && (!is_impaired(node) || relays.contains(node))
                && !self.unusable.contains(node)
        });
        usable.min_by_key(is_impaired)
    }

    /// For a request that a peer has sent to be passed on: the server that should run it, unless
    /// that is this one or is unknown.
    pub(super) fn relay_target(&self, cx: &Context) -> Option<NodeId> {
        let may_relay = matches!(self.requester, SqlRequester::Peer { may_relay: true, .. });
        let target = may_relay.then(|| self.op.holder().or_else(|| cx.shards.leader(self.log)))?;
        target.filter(|node| *node != cx.id())
    }
}
