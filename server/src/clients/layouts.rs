//! Encodes the cluster layout and copy status once per change, for all native-protocol clients.

use bytes::{Bytes, BytesMut};
use quorate_core::client::{Layout, ToClient};
use quorate_io::client::wire;
use quorate_io::runtime::{Handle, Layout as Known};
use tokio::sync::watch;

/// The latest layout and copy status, as encoded frames.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Told {
    /// The layout. Empty until the node has joined a cluster.
    pub(super) layout: Bytes,
    /// The incomplete copies. Empty if there has never been one.
    pub(super) copies: Bytes,
}

/// Receives the latest frames. A slow receiver skips intermediate values.
pub(super) type Layouts = watch::Receiver<Told>;

/// Spawns a task that publishes layout changes until the node stops. If the port is `on_loopback`,
/// every client is local and also receives the loopback ports of other servers.
pub(super) fn follow(handle: Handle, on_loopback: bool) -> Layouts {
    let (tell, layouts) = watch::channel(Told::default());
    tokio::spawn(handle.follow(move |known| {
        // Encode outside `send_if_modified`, so that readers do not wait on its lock.
        let never = tell.borrow().copies.is_empty();
        let next = Told { layout: layout(known, on_loopback), copies: copies(known, never) };
        tell.send_if_modified(|told| {
            let is_new = *told != next;
            if is_new {
                *told = next;
            }
            is_new
        });
    }));
    layouts
}

fn layout(known: &Known, on_loopback: bool) -> Bytes {
    let mut frame = BytesMut::new();
    if let Some(document) = &known.configuration {
        let mut layout = Layout::of(document, &known.owners);
        if on_loopback {
            for server in &mut layout.servers {
                server.address = server.address.or(known.local_peers.client_address(server.node));
            }
        }
        wire::frame(&ToClient::Layout(layout), &mut frame);
    }
    frame.freeze()
}

/// Encodes the incomplete copies. If `never` is set, no list has been sent yet, so an empty one is
/// omitted.
fn copies(known: &Known, never: bool) -> Bytes {
    if known.copies.is_empty() && never {
        return Bytes::new();
    }
    let mut frame = BytesMut::new();
    wire::frame(&ToClient::Copies(known.copies.clone()), &mut frame);
    frame.freeze()
}
