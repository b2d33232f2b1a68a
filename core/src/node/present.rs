//! Relays the cluster configuration to removed servers.
//!
//! Only members of the configuration log receive its entries, but a removed server may still vote
//! in shards or even lead them. It needs the current configuration to remove itself from those
//! shards, to send snapshots to newer servers, and to learn of dropped databases. Every connected
//! peer therefore sends it the configuration.

use std::sync::Arc;

use super::Node;
use super::context::view;
use crate::configuration::Configuration;
use crate::ids::LinkId;
use crate::marks::sometimes;
use crate::protocol::Protocol;
use crate::wire::{Info, Packet};

impl Node {
    /// Sends the configuration to a removed peer, once per version.
    pub(super) fn send_document(&mut self, id: LinkId) {
        let (Some(document), Some(cluster)) = (&self.document, self.identity.known_cluster())
        else {
            return;
        };
        let Some(link) = self.links.all.get_mut(&id).filter(|link| link.usable()) else { return };
        let was_here =
            |theirs: &Info| theirs.cluster == Some(cluster) && theirs.version < document.version;
        if document.servers.contains_key(&link.peer)
            || !link.info.as_ref().is_some_and(was_here)
            || link.document_sent >= document.version
        {
            return;
        }
        if !link.speaks(Protocol::DOCUMENT) {
            sometimes!(OlderReleaseSpared);
            return;
        }
        link.document_sent = document.version;
        let document = Box::new(Configuration::clone(document));
        self.send_packet(id, &Packet::Document(document));
    }

    pub(super) fn on_document(&mut self, document: Configuration) {
        let known = self.present().map(|known| known.version).unwrap_or_default();
        if Some(document.cluster) != self.identity.cluster
            || document.dissolved_into.is_some()
            || document.version <= known
            || document.servers.contains_key(&self.id())
        {
            return;
        }
        let document = Arc::new(document);
        self.told = Some(Arc::clone(&document));
        // The removed node may be an initial voter of a shard that it has not heard of yet.
        self.adopt_listed(&document);
        self.shards.hurry_duties(self.now);
    }

    /// The newest committed configuration that this node knows: the applied one, or a newer one
    /// relayed after the node's removal.
    #[must_use]
    pub fn present(&self) -> Option<&Arc<Configuration>> {
        view!(self).present()
    }
}
