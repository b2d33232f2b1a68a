//! Encodes the cluster layout and copy status at most once per change, for all native clients.

use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use quorate_core::client::{Layout, ToClient};
use quorate_io::client::wire;
use quorate_io::runtime;
use quorate_io::runtime::Handle;
use tokio::sync::watch;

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
    frames: OnceLock<LayoutFrames>,
}

impl LayoutVersion {
    /// Encodes the frames on first use. They list every shard, and often there is no client.
    pub(super) fn frames(&self) -> &LayoutFrames {
        self.frames.get_or_init(|| LayoutFrames {
            layout: layout(&self.current, self.on_loopback),
            copies: copies(&self.current, !self.has_listed_copies),
        })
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
        let (current, frames) = (current.clone(), OnceLock::new());
        sender.send_replace(Arc::new(LayoutVersion {
            current,
            on_loopback,
            has_listed_copies,
            frames,
        }));
    }));
    layouts
}

fn layout(current: &runtime::Layout, on_loopback: bool) -> Bytes {
    let mut frame = BytesMut::new();
    if let Some(config) = &current.configuration {
        let mut layout = Layout::from_config(config, &current.owners);
        if on_loopback {
            for server in &mut layout.servers {
                server.address = server.address.or(current.local_peers.client_address(server.node));
            }
        }
        wire::frame(&ToClient::Layout(layout), &mut frame);
    }
    frame.freeze()
}

/// Encodes the incomplete copies. If `never_sent` is set, no list has been sent yet, so an empty
/// one is omitted.
fn copies(current: &runtime::Layout, never_sent: bool) -> Bytes {
    if current.copies.is_empty() && never_sent {
        return Bytes::new();
    }
    let mut frame = BytesMut::new();
    wire::frame(&ToClient::Copies(current.copies.clone()), &mut frame);
    frame.freeze()
}
