//! Encodes the cluster layout and copy status at most once per change, for all native clients.

use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use quorate_client::wire;
use quorate_core::client::{Layout, ToClient};
use quorate_io::runtime;
use quorate_io::runtime::Handle;
use tokio::sync::watch;

use crate::auth::{Principal, Visibility};

/// The latest layout and copy status, as encoded frames.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct LayoutFrames {
    /// The layout. Empty until the node has joined a cluster.
    pub(super) layout: Bytes,
    /// The incomplete copies. Empty if there has never been one.
    pub(super) copies: Bytes,
}

/// One version of the layout.
#[derive(Debug, Default)]
pub(super) struct LayoutVersion {
    current: runtime::Layout,
    on_loopback: bool,
    /// Whether this or an earlier version has listed an incomplete copy.
    has_listed_copies: bool,
    /// Built on first use, because they list every shard and often there is no client.
    layout: OnceLock<Option<Layout>>,
    frames: OnceLock<LayoutFrames>,
}

impl LayoutVersion {
    /// The frames that `principal` may see.
    pub(super) fn frames_for(&self, principal: &Principal) -> LayoutFrames {
        match principal.visibility(self.current.configuration.as_deref()) {
            Visibility::All => self.frames.get_or_init(|| self.encode(&Visibility::All)).clone(),
            visible => self.encode(&visible),
        }
    }

    fn encode(&self, visible: &Visibility<'_>) -> LayoutFrames {
        let (mut frames, mut copies) = (LayoutFrames::default(), self.current.copies.clone());
        let whole = self.layout.get_or_init(|| layout(&self.current, self.on_loopback));
        let shards = whole.iter().flat_map(|whole| &whole.shards);
        let shards = Vec::from_iter(shards.filter(|it| visible.includes(&it.database)).cloned());
        if !matches!(visible, Visibility::All) {
            copies.retain(|(log, ..)| shards.iter().any(|shard| shard.log == *log));
        }
        if let Some(whole) = whole {
            let servers = whole.servers.clone();
            frames.layout = frame(&ToClient::Layout(Layout { servers, shards, ..*whole }));
        }
        // An empty list only needs to be sent to replace another.
        if self.has_listed_copies {
            frames.copies = frame(&ToClient::Copies(copies));
        }
        frames
    }
}

/// Receives the latest version. A slow receiver skips intermediate ones.
pub(super) type LayoutReceiver = watch::Receiver<Arc<LayoutVersion>>;

/// Spawns a task that publishes layout changes until the node stops. If the port is `on_loopback`,
/// every client is local and also receives the loopback ports of other servers.
pub(super) fn spawn_publisher(handle: Handle, on_loopback: bool) -> LayoutReceiver {
    let (sender, layouts) = watch::channel(Arc::default());
    let mut has_listed_copies = false;
    tokio::spawn(handle.follow_layout(move |current| {
        has_listed_copies |= !current.copies.is_empty();
        let (current, (layout, frames)) = (current.clone(), Default::default());
        sender.send_replace(Arc::new(LayoutVersion {
            current,
            on_loopback,
            has_listed_copies,
            layout,
            frames,
        }));
    }));
    layouts
}

fn layout(current: &runtime::Layout, on_loopback: bool) -> Option<Layout> {
    let owner_of = |log| current.owners.get(&log).copied();
    let mut layout = quorate_core::layout::from_config(current.configuration.as_ref()?, owner_of);
    layout.is_sender_impaired = current.is_impaired;
    if on_loopback {
        for server in &mut layout.servers {
            server.address = server.address.or(current.local_peers.client_address(server.node));
        }
    }
    Some(layout)
}

fn frame(message: &ToClient) -> Bytes {
    let mut frame = BytesMut::new();
    wire::frame(message, &mut frame);
    frame.freeze()
}
