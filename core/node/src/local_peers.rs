//! Exchanges the [`LocalPeers`] table with the members that run on the same machine.

use std::collections::BTreeSet;

use super::context::Context;
use super::{Event, LocalPeers};
use crate::ids::{LinkId, NodeId};
use crate::wire::Packet;

/// The table, and the links whose peers have been sent its current version.
#[derive(Debug)]
pub(super) struct LocalPeerExchange {
    table: LocalPeers,
    sent: BTreeSet<LinkId>,
}

impl LocalPeerExchange {
    pub(super) fn new(table: LocalPeers) -> Self {
        Self { table, sent: BTreeSet::new() }
    }

    pub(super) fn table(&self) -> &LocalPeers {
        &self.table
    }

    /// Sends the table if the peer lacks it. The peer must have been sent this node's status,
    /// because it ignores a table from a node that it does not know to be in its cluster.
    pub(super) fn send(&mut self, cx: &mut Context, link: LinkId) {
        if !self.table.is_empty()
            && local_peer(cx, link).is_some_and(|peer| cx.is_server(peer))
            && self.sent.insert(link)
        {
            cx.send_packet(link, &Packet::LocalPeers(self.table.clone()));
        }
    }

    /// Takes what is new in a peer's table, and passes it on.
    pub(super) fn on_table(&mut self, cx: &mut Context, link: LinkId, table: LocalPeers) {
        if local_peer(cx, link).is_some()
            && self.table.merge(table, cx.cluster_config.map(AsRef::as_ref))
        {
            cx.emit(Event::LocalPeers(self.table.clone()));
            self.sent.clear();
            cx.links_within_cluster().into_iter().for_each(|link| self.send(cx, link));
        }
    }

    pub(super) fn link_down(&mut self, link: LinkId) {
        self.sent.remove(&link);
    }
}

/// The peer on `link`, if it runs on this machine and belongs to this cluster.
fn local_peer(cx: &Context, link: LinkId) -> Option<NodeId> {
    let link = cx.links.all.get(&link).filter(|link| link.same_host)?;
    let same_cluster = link.info.as_ref()?.cluster? == cx.identity.known_cluster()?;
    same_cluster.then_some(link.peer)
}
