//! Chooses the peer to which a request is forwarded.
//!
//! A request for the owner or for a holder has one target. If the link to it does not work, one
//! other server that reaches it acts as a *relay*. A read that any copy may serve is not relayed,
//! and goes to the most suitable connected copy instead.
//!
//! These choices affect only how soon a request is answered. The server that receives it decides
//! whether it may run it.

use super::{PendingSql, SqlRequester, availability, is_online};
use crate::configuration::Ailment;
use crate::context::Context;
use crate::ids::{LinkId, NodeId};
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
        let relay = cx.links.relay_to(node);
        Some(Self { link: cx.links.usable(relay.unwrap_or(node))?, is_relayed: relay.is_some() })
    }
}

impl PendingSql {
    /// The way to the holder of the request's snapshot or result, to the owner, or to any
    /// online copy for a read that allows it.
    pub(super) fn route(&self, cx: &Context) -> Option<Route> {
        if let Some(holder) = self.op.holder() {
            return Route::to(cx, holder);
        }
        if !self.op.can_use_any_copy() {
            return Route::to(cx, availability::server_to_ask(cx, self.log, self.owner_hint)?);
        }
        // The order of preference is the server of the last redirect, a better copy than the local
        // one, and then the other copies, with impaired and stopping servers last. The first of
        // these that is answering gets the read, or else the first that is connected.
        let mut copies = Vec::from_iter(self.online_copies(cx));
        copies
            .sort_by_key(|node| (cx.peer(*node).is_shutting_down, cx.impairment(*node).is_some()));
        let nodes = self.owner_hint.into_iter().chain(self.better_copy(cx)).chain(copies);
        let connected = nodes.filter(|node| cx.links.usable(*node).is_some());
        Route::direct(cx, connected.min_by_key(|node| !cx.peer(*node).is_answering)?)
    }

    /// The servers whose copies are online, and have not failed this request.
    fn online_copies(&self, cx: &Context) -> impl Iterator<Item = NodeId> {
        cx.listed_shard(self.log).into_iter().flat_map(move |shard| {
            let servers = shard.servers().map(|(node, _)| node);
            servers.filter(move |it| !self.unusable.contains(it) && is_online(shard, *it))
        })
    }

    /// For a read that any copy may serve: a peer that should do so instead of this node, because
    /// this node's disk is impaired, or because only a relay reaches the owner.
    pub(super) fn better_copy(&self, cx: &Context) -> Option<NodeId> {
        let is_own = matches!(self.requester, SqlRequester::Local { .. });
        let level = self.op.consistency().filter(|level| is_own && level.can_use_any_copy())?;
        let is_slow = cx.impairment(cx.id()).is_some_and(|it| it.ailment == Ailment::Storage);
        // Without a link to the owner, the local copy receives no entries and cannot ask how far it
        // has to be. A read above the local level would wait for it in vain, whereas the relay is
        // in contact with the owner.
        let lacks_owner = level != Consistency::Local && cx.shards.leader(self.log).is_none();
        let owner = lacks_owner.then(|| cx.shards.reports.owner(cx, self.log)).flatten();
        let relay = owner.and_then(|owner| cx.links.relay_to(owner));
        if !is_slow && relay.is_none() {
            return None;
        }
        let copies = self.online_copies(cx);
        let is_impaired = |node| cx.impairment(node).is_some();
        let usable = copies.filter(|&it| cx.peer(it).is_answering && !cx.peer(it).is_shutting_down);
        // An impaired peer is normally no improvement. The relay is an exception, because it may be
        // the only server with a current copy that this node reaches. A healthy peer still comes
        // first. Test: `server_on_probation_serves_reads_for_one_that_cannot_reach_the_owner`.
        let useful = usable.filter(|&it| !is_impaired(it) || relay == Some(it));
        useful.min_by_key(|&it| (is_impaired(it), relay != Some(it)))
    }

    /// For a request that a peer has sent to be passed on: the server that should run it, unless
    /// that is this one or is unknown.
    pub(super) fn relay_target(&self, cx: &Context) -> Option<NodeId> {
        if !matches!(self.requester, SqlRequester::Peer { may_relay: true, .. }) {
            return None;
        }
        let target = self.op.holder().or_else(|| cx.shards.reports.owner(cx, self.log));
        target.filter(|node| *node != cx.id())
    }
}
