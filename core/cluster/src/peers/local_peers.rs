//! Exchanges the [`LocalPeers`] table with the members that run on the same host.

use crate::api::{Event, Output};
use crate::cluster::Cluster;
use crate::context::view;
use crate::host::Host;
use crate::ids::{LinkId, NodeId};
use crate::local_peers::LocalPeers;
use crate::wire::Packet;

impl Cluster {
    /// The peer on link `id`, if it runs on this host and belongs to this cluster.
    fn local_peer(&self, id: LinkId) -> Option<NodeId> {
        let link = self.links.all.get(&id).filter(|link| link.same_host)?;
        let same_cluster = link.info.as_ref()?.cluster? == self.identity.known_cluster()?;
        same_cluster.then_some(link.peer)
    }

    /// Sends the table if the peer lacks it. Must follow this node's `PeerInfo` on the link.
    pub(crate) fn send_local_peers(&mut self, id: LinkId) {
        if self.local_peers.is_empty()
            || !self.local_peer(id).is_some_and(|peer| view!(self).is_server(peer))
        {
            return;
        }
        if let Some(link) = self.links.all.get_mut(&id).filter(|link| !link.local_peers_sent) {
            link.local_peers_sent = true;
            self.send_packet(id, &Packet::LocalPeers(self.local_peers.clone()));
        }
    }

    pub(crate) fn on_local_peers(&mut self, host: &mut dyn Host, id: LinkId, peers: LocalPeers) {
        if self.local_peer(id).is_some()
            && self.local_peers.merge(peers, self.cluster_config.as_deref())
        {
            self.out.push_back(Output::Event(Event::LocalPeers(self.local_peers.clone())));
            self.links.all.values_mut().for_each(|link| link.local_peers_sent = false);
            self.send_infos(host);
        }
    }
}
