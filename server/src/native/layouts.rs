//! Encodes the cluster layout and copy status once per change, for all native-protocol clients.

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

/// Receives the latest frames. A slow receiver skips intermediate values.
pub(super) type LayoutReceiver = watch::Receiver<LayoutFrames>;

/// Spawns a task that publishes layout changes until the node stops. If the port is `on_loopback`,
/// every client is local and also receives the loopback ports of other servers.
pub(super) fn spawn_publisher(handle: Handle, on_loopback: bool) -> LayoutReceiver {
    let (sender, layouts) = watch::channel(LayoutFrames::default());
    tokio::spawn(handle.follow_layout(move |current| {
        // Encode outside `send_if_modified`, so that readers do not wait on its lock.
        let never_sent = sender.borrow().copies.is_empty();
        let next = LayoutFrames {
            layout: layout(current, on_loopback),
            copies: copies(current, never_sent),
        };
        sender.send_if_modified(|frames| std::mem::replace(frames, next.clone()) != next);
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
