//! Encodes the cluster layout, its changes and the copy status for native clients.

use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use quorate_client::wire;
use quorate_node::client::{Layout, LayoutChanges, ToClient};
use quorate_node::configuration::{Configuration, ConfigurationQueries as _, ShardRef};
use quorate_node::{ClusterVersion, layout};
use quorate_runtime as runtime;
use quorate_runtime::Handle;
use tokio::sync::watch;

use crate::api::view::Visibility;
use crate::auth::Principal;
use crate::auth::changed_databases;
use crate::gateway::LoopbackPorts;

/// One version of the layout.
#[derive(Debug, Default)]
pub(super) struct LayoutVersion {
    current: runtime::Layout,
    loopback: LoopbackPorts,
    /// Built on first use, because often there is no client.
    without_shards: OnceLock<Layout>,
    /// The frame with every shard.
    whole: OnceLock<Bytes>,
}

impl LayoutVersion {
    /// Appends the frames that take a client from the version `sent` to this one. `understood` is the newest
    /// cluster version that it has announced.
    pub(super) fn write_since(
        &self,
        sent: &Self,
        (principal, understood): (&Principal, ClusterVersion),
        out: &mut BytesMut,
    ) {
        let is_current = understood >= ClusterVersion::SAFE_DEFAULTS;
        let for_client = |layout: Layout| match is_current {
            true => layout,
            false => Layout { cluster_version: None, ..layout },
        };
        let Some(config) = self.current.configuration.as_deref() else { return };
        let visible = principal.visibility(Some(config));
        let whole = || {
            let shards = config.shards().filter(|it| visible.includes(it.database_name));
            let mut frame = BytesMut::new();
            wire::frame(
                &ToClient::Layout(for_client(self.with_shards(config, shards))),
                &mut frame,
            );
            frame.freeze()
        };
        match changed_databases(principal, &sent.current, &self.current) {
            Some(databases) => {
                let layout =
                    self.with_shards(config, databases.iter().flat_map(|it| config.shards_of(it)));
                if !databases.is_empty() || sent.without_shards.get() != Some(&layout) {
                    let layout = for_client(layout);
                    wire::frame(&ToClient::LayoutChanges(LayoutChanges { databases, layout }), out);
                }
            }
            None if is_current && matches!(visible, Visibility::All) => {
                out.extend_from_slice(self.whole.get_or_init(whole))
            }
            None => out.extend_from_slice(&whole()),
        }
        let copies_of = |version: &Self| {
            let config = version.current.configuration.as_deref();
            let visible = principal.visibility(config);
            let mut copies = version.current.copies.clone();
            copies.retain(|(log, ..)| {
                config
                    .and_then(|it| it.shard_of(*log))
                    .is_some_and(|it| visible.includes(it.database_name))
            });
            copies
        };
        let copies = copies_of(self);
        if copies != copies_of(sent) {
            wire::frame(&ToClient::Copies(copies), out);
        }
    }

    fn with_shards<'a>(
        &self,
        config: &Configuration,
        shards: impl Iterator<Item = ShardRef<'a>>,
    ) -> Layout {
        let runtime::Layout { owners, local_peers, is_impaired, .. } = &self.current;
        let rest = self.without_shards.get_or_init(|| {
            let mut rest =
                Layout { is_sender_impaired: *is_impaired, ..layout::without_shards(config) };
            rest.cluster_version =
                Some(config.cluster_version).filter(|it| *it >= ClusterVersion::SAFE_DEFAULTS);
            let own = &self.loopback;
            if own.client.is_some() {
                for server in &mut rest.servers {
                    server.address = server.address.or(local_peers.client_address(server.node));
                    if server.name == own.server {
                        server.http = server.http.or(own.http);
                    }
                }
            }
            rest
        });
        let shards = shards.map(|it| layout::shard(it, owners.get(&it.shard.log).copied()));
        Layout { shards: shards.collect(), ..rest.clone() }
    }
}

/// Receives the latest version. A slow receiver skips intermediate ones.
pub(super) type LayoutReceiver = watch::Receiver<Arc<LayoutVersion>>;

/// Spawns a task that publishes layout changes until the node stops. If the client port is on
/// `loopback`, every client is local and also receives the loopback ports of this host's servers.
pub(super) fn spawn_publisher(handle: Handle, loopback: LoopbackPorts) -> LayoutReceiver {
    let (sender, layouts) = watch::channel(Arc::default());
    tokio::spawn(handle.follow_layout(move |current| {
        let (current, loopback) = (current.clone(), loopback.clone());
        let version = LayoutVersion { current, loopback, ..Default::default() };
        sender.send_replace(Arc::new(version));
    }));
    layouts
}
