//! Exchanges the [`LocalPeers`] table with the members that run on the same host.

use crate::ids::{LinkId, NodeId};
use crate::wire::Packet;
use crate::{Cluster, Event, LocalPeers, Replicas};

impl Cluster {
    /// The peer on link `id`, if it runs on this host and belongs to this cluster.
    fn local_peer(&self, id: LinkId) -> Option<NodeId> {
        let link = self.node.links.all.get(&id).filter(|link| link.same_host)?;
        let same_cluster = link.info.as_ref()?.cluster? == self.node.identity.known_cluster()?;
        same_cluster.then_some(link.peer)
    }

    /// Sends the table if the peer lacks it. Must follow this node's `PeerInfo` on the link.
    pub(crate) fn send_local_peers(&mut self, id: LinkId) {
        if self.local_peers.is_empty()
            || !self.local_peer(id).is_some_and(|peer| self.node.view().is_server(peer))
        {
            return;
        }
        if let Some(link) = self.node.links.all.get_mut(&id).filter(|link| !link.local_peers_sent) {
            link.local_peers_sent = true;
            self.node.send_packet(id, &Packet::LocalPeers(self.local_peers.clone()));
        }
    }

    pub(crate) fn on_local_peers(&mut self, host: &dyn Replicas, id: LinkId, peers: LocalPeers) {
        if self.local_peer(id).is_some()
            && self.local_peers.merge(peers, self.node.cluster_config.as_deref())
        {
            self.node.emit(Event::LocalPeers(self.local_peers.clone()));
            self.node.links.all.values_mut().for_each(|link| link.local_peers_sent = false);
            self.send_infos(host);
        }
    }
}
