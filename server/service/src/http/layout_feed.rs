//! Broadcasts layout changes to `/events` subscribers, and serializes a whole layout at most once.

use crate::auth::changed_databases;
use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use quorate_node::configuration::Configuration;
use quorate_runtime::{Handle, Layout};
use tokio::sync::{broadcast, watch};

use crate::api::view::LayoutView;
use crate::api::view::Visibility;
use crate::auth::Principal;

/// Number of changes a subscriber may lag behind before it skips to the latest.
const CHANGES_MAX: usize = 64;

/// One version of the layout.
#[derive(Debug)]
pub(crate) struct LayoutUpdate {
    /// The cluster configuration that the layout is derived from.
    pub(crate) configuration: Arc<Configuration>,
    layout: Layout,
    view: OnceLock<LayoutView>,
    json: OnceLock<String>,
}

impl LayoutUpdate {
    /// The layout as `principal` may see it. The whole layout is built and serialized on first use,
    /// because it lists every shard and often has no subscriber.
    pub(crate) fn json_for(&self, principal: &Principal) -> Cow<'_, str> {
        let view = self.view.get_or_init(|| LayoutView::of(&self.configuration, &self.layout));
        // Serializing a view cannot fail.
        let json = |view: &LayoutView| serde_json::to_string(view).unwrap_or_default();
        match principal.visibility(Some(&self.configuration)) {
            Visibility::All => self.json.get_or_init(|| json(view)).as_str().into(),
            visible => json(&view.restricted_to(&visible)).into(),
        }
    }

    /// The changes since `sent` as `principal` may see them, unless it needs the whole layout.
    pub(crate) fn changes_for(&self, principal: &Principal, sent: &Self) -> Option<String> {
        let databases = changed_databases(principal, &sent.layout, &self.layout)?;
        let view = LayoutView::of_changes(&self.configuration, &self.layout, databases);
        serde_json::to_string(&view.restricted_to(&principal.visibility(Some(&self.configuration))))
            .ok()
    }
}

/// The latest layout and a channel of its changes.
#[derive(Debug)]
pub(crate) struct LayoutFeed {
    newest: watch::Receiver<Option<Arc<LayoutUpdate>>>,
    changes: broadcast::Sender<Arc<LayoutUpdate>>,
}

impl LayoutFeed {
    /// Spawns a task that publishes layout changes until the node stops.
    pub(crate) fn spawn(handle: Handle) -> Self {
        let (newest_tx, newest) = watch::channel(None);
        let (changes, _) = broadcast::channel(CHANGES_MAX);
        let changes_tx = changes.clone();
        tokio::spawn(handle.follow_layout(move |layout| {
            let Some(update) = update(layout) else { return };
            newest_tx.send_replace(Some(Arc::clone(&update)));
            // It is fine if there are no subscribers.
            let _ = changes_tx.send(update);
        }));
        Self { newest, changes }
    }

    /// Subscribes to future changes.
    pub(crate) fn changes(&self) -> broadcast::Receiver<Arc<LayoutUpdate>> {
        self.changes.subscribe()
    }

    /// The latest layout. `None` until the node has joined a cluster.
    pub(crate) fn newest(&self) -> Option<Arc<LayoutUpdate>> {
        self.newest.borrow().clone()
    }
}

fn update(layout: &Layout) -> Option<Arc<LayoutUpdate>> {
    let configuration = Arc::clone(layout.configuration.as_ref()?);
    let (view, json) = Default::default();
    Some(Arc::new(LayoutUpdate { configuration, layout: layout.clone(), view, json }))
}
