//! The document as others know it, for a server that is not in it any more.
//!
//! Only members of its log are told of the configuration. A server that was taken out may be needed by shards
//! all the same, and even lead them: without the present document it could not have them do without it, would
//! give no copy to those that were let in since, and would not hear that a database is gone. So whoever has a
//! link to it sends it the document.

use std::sync::Arc;

use super::Node;
use super::context::view;
use crate::configuration::Configuration;
use crate::ids::LinkId;
use crate::marks::sometimes;
use crate::protocol::Protocol;
use crate::wire::{Info, Packet};

impl Node {
    /// Sends the document to a peer that was in it and is not any more, once in each version.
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
        // It may be needed by a shard that it has not heard of yet, and have to begin its log.
        self.adopt_listed(&document);
        self.shards.hurry_duties(self.now);
    }

    /// The newest committed document that this node knows, and goes by: that of its own log, unless it is
    /// out and was told of a newer one.
    #[must_use]
    pub fn present(&self) -> Option<&Arc<Configuration>> {
        view!(self).present()
    }
}
