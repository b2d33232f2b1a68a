//! Serializes the layout to JSON once per change and broadcasts it to `/events` subscribers.

use std::sync::Arc;

use quorate_core::configuration::Configuration;
use quorate_io::runtime::{Handle, Layout};
use tokio::sync::{broadcast, watch};

use crate::view::LayoutView;

/// Number of changes a subscriber may lag behind before it skips to the latest.
const CHANGES_MAX: usize = 64;

/// One version of the layout.
#[derive(Debug)]
pub(super) struct Told {
    /// The cluster configuration that the layout is derived from.
    pub(super) configuration: Arc<Configuration>,
    /// The serialized layout.
    pub(super) json: String,
}

/// The latest layout and a channel of its changes.
#[derive(Debug)]
pub(super) struct News {
    newest: watch::Receiver<Option<Arc<Told>>>,
    changes: broadcast::Sender<Arc<Told>>,
}

impl News {
    /// Spawns a task that publishes layout changes until the node stops.
    pub(super) fn follow(handle: Handle) -> Self {
        let (tell, newest) = watch::channel(None);
        let (changes, _) = broadcast::channel(CHANGES_MAX);
        let all = changes.clone();
        tokio::spawn(handle.follow(move |layout| {
            let Some(told) = told(layout) else { return };
            tell.send_replace(Some(Arc::clone(&told)));
            // It is fine if there are no subscribers.
            let _ = all.send(told);
        }));
        Self { newest, changes }
    }

    /// Subscribes to future changes.
    pub(super) fn changes(&self) -> broadcast::Receiver<Arc<Told>> {
        self.changes.subscribe()
    }

    /// The latest layout. `None` until the node has joined a cluster.
    pub(super) fn newest(&self) -> Option<Arc<Told>> {
        self.newest.borrow().clone()
    }
}

fn told(layout: &Layout) -> Option<Arc<Told>> {
    let configuration = Arc::clone(layout.configuration.as_ref()?);
    let view = LayoutView::of(&configuration, layout);
    // Serializing a view cannot fail.
    let json = serde_json::to_string(&view).unwrap_or_default();
    Some(Arc::new(Told { configuration, json }))
}
