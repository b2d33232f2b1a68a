//! Tracks which node a client is connected to, in order to report failovers.

use quorate_core::NodeId;
use quorate_io::client::ClusterView;

/// The node that the client was last seen connected to.
pub(crate) struct ServerTracker {
    node: Option<NodeId>,
    name: String,
    /// The loss of the connection has already been reported.
    disconnected: bool,
}

impl ServerTracker {
    pub(crate) fn new(view: &ClusterView) -> Self {
        Self {
            node: view.current_server,
            name: name(view).unwrap_or_default(),
            disconnected: false,
        }
    }

    /// Returns a one-line notice if the client has switched nodes, disconnected or reconnected.
    pub(crate) fn update(&mut self, view: &ClusterView) -> Option<String> {
        let Some(using) = view.current_server else {
            if self.disconnected {
                return None;
            }
            self.disconnected = true;
            let problems = view.connection_errors();
            let why = if problems.is_empty() { "" } else { ": " };
            let gone = if self.name.is_empty() { "the node" } else { &self.name };
            return Some(format!(
                "{gone} is unavailable; no other node is reachable yet{why}{problems}"
            ));
        };
        let disconnected = std::mem::take(&mut self.disconnected);
        let now = name(view).unwrap_or_else(|| using.short());
        let before = std::mem::replace(&mut self.name, now.clone());
        let same = self.node.replace(using) == Some(using);
        match (same, disconnected) {
            (true, false) => None,
            (true, true) => Some(format!("reconnected to {now}")),
            (false, _) if before.is_empty() => Some(format!("now using {now}")),
            (false, _) => Some(format!("{before} is unavailable; now using {now}")),
        }
    }
}

/// The name of the connected node.
pub(crate) fn name(view: &ClusterView) -> Option<String> {
    view.current_server.map(|using| view.layout.name_of(using))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_core::client::{Layout, LayoutServer};

    use super::*;

    fn view(using: Option<u8>) -> ClusterView {
        let server = |number: u8| LayoutServer {
            node: NodeId(u128::from(number)),
            name: format!("n{number}"),
            address: None,
            data_centers: Vec::new(),
            is_online: true,
        };
        let layout = Layout { servers: vec![server(1), server(2)], ..Layout::default() };
        let current_server = using.map(|number| NodeId(u128::from(number)));
        ClusterView { layout: Arc::new(layout), current_server, ..ClusterView::default() }
    }

    #[test]
    fn failover_is_reported_once_with_both_names() {
        let mut tracker = ServerTracker::new(&view(Some(1)));
        assert_eq!(tracker.update(&view(Some(1))), None);
        assert_eq!(
            tracker.update(&view(Some(2))).as_deref(),
            Some("n1 is unavailable; now using n2")
        );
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
        assert_eq!(
            tracker.update(&view(Some(2))).as_deref(),
            Some("n1 is unavailable; now using n2")
        );
    }
}
