//! Relays the cluster configuration to removed servers.
//!
//! Only members of the configuration log receive its entries, but a removed server may still vote
//! in shards or even lead them. It needs the current configuration to remove itself from those
//! shards, to send snapshots to newer servers, and to learn of dropped databases. Every connected
//! peer therefore sends it the configuration.

use std::sync::Arc;

use crate::configuration::Configuration;
use crate::ids::LinkId;
use crate::wire::{Packet, PeerInfo};
use crate::{Cluster, Notice};

impl Cluster {
    /// Sends the configuration to a removed peer, once per version.
    pub(crate) fn relay_config(&mut self, id: LinkId) {
        let Some(config) = &self.node.cluster_config else { return };
        let Some(cluster) = self.node.identity.known_cluster() else { return };
        let Some(link) = self.node.links.all.get_mut(&id) else { return };
        let is_behind =
            |info: &PeerInfo| info.cluster == Some(cluster) && info.version < config.version;
        if !link.usable()
            || config.servers.contains_key(&link.peer)
            || !link.info.as_ref().is_some_and(is_behind)
            || link.config_sent >= config.version
        {
            return;
        }
        link.config_sent = config.version;
        let config = Box::new(Configuration::clone(config));
        self.node.send_packet(id, &Packet::RelayedConfig(config));
    }

    pub(crate) fn on_relayed_config(&mut self, config: Configuration) {
        let known = self.node.view().latest_config().map(|known| known.version).unwrap_or_default();
        if Some(config.cluster) != self.node.identity.cluster
            || config.dissolved_into.is_some()
            || config.version <= known
            || config.servers.contains_key(&self.id())
            || !self.node.host_rules.can_read(&config)
        {
            return;
        }
        let config = Arc::new(config);
        self.node.relayed_config = Some(Arc::clone(&config));
        self.node.notify(Notice::ConfigRelayed(config));
    }
}
