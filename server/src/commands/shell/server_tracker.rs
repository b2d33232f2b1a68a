//! Tracks which node a client is connected to, in order to report failovers.

use quorate_client::ClusterView;
use quorate_node::NodeId;

/// The node that the client was last seen connected to.
pub(crate) struct ServerTracker {
    node: Option<NodeId>,
    name: String,
    /// The loss of the connection has already been reported.
    disconnected: bool,
}

impl ServerTracker {
    pub(crate) fn new(view: &ClusterView) -> Self {
        let name = name(view).unwrap_or_default();
        Self { node: view.current_server, name, disconnected: false }
    }

    /// Returns a one-line notice if the client has switched nodes, disconnected or reconnected.
    pub(crate) fn update(&mut self, view: &ClusterView) -> Option<String> {
        let Some(node) = view.current_server else {
            if self.disconnected {
                return None;
            }
            self.disconnected = true;
            let problems = view.connection_errors();
            let separator = if problems.is_empty() { "" } else { ": " };
            let lost_node = if self.name.is_empty() { "the node" } else { &self.name };
            return Some(format!(
                "{lost_node} is unavailable; no other node is reachable yet{separator}{problems}"
            ));
        };
        let disconnected = std::mem::take(&mut self.disconnected);
        let current = name(view).unwrap_or_else(|| node.short());
        let previous = std::mem::replace(&mut self.name, current.clone());
        let same = self.node.replace(node) == Some(node);
        match (same, disconnected) {
            (true, false) => None,
            (true, true) => Some(format!("reconnected to {current}")),
            (false, _) if previous.is_empty() => Some(format!("now using {current}")),
            (false, _) => Some(format!("{previous} is unavailable; now using {current}")),
        }
    }
}

/// The name of the connected node.
pub(crate) fn name(view: &ClusterView) -> Option<String> {
    view.current_server.map(|node| view.layout.name_of(node))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::test_support;

    fn view(server: Option<u128>) -> ClusterView {
        let layout = Arc::new(test_support::layout(2, 0, 1, &[]));
        ClusterView { layout, current_server: server.map(NodeId), ..ClusterView::default() }
    }

    #[test]
    fn failover_is_reported_once_with_both_names() {
        let mut tracker = ServerTracker::new(&view(Some(1)));
        assert_eq!(tracker.update(&view(Some(1))), None);
        assert_eq!(tracker.update(&view(Some(2))).unwrap(), "n1 is unavailable; now using n2");
        assert_eq!(tracker.update(&view(Some(2))), None);
    }

    #[test]
    fn disconnect_and_reconnect_are_reported_once() {
        let mut tracker = ServerTracker::new(&view(Some(1)));
        let notice = tracker.update(&view(None)).unwrap();
        assert!(notice.starts_with("n1 is unavailable; no other"), "{notice}");
        assert_eq!(tracker.update(&view(None)), None);
        assert_eq!(tracker.update(&view(Some(1))).as_deref(), Some("reconnected to n1"));
        assert!(tracker.update(&view(None)).is_some());
        assert_eq!(tracker.update(&view(Some(2))).unwrap(), "n1 is unavailable; now using n2");
    }
}
