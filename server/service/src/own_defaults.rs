//! Tells the operator which of a node's cluster-wide settings have no effect.
//!
//! A cluster takes them from the server that bootstraps it. Those of any other node are not used.

use std::time::Duration;

use quorate_node::LogId;
use quorate_node::configuration::{Configuration, Defaults};
use quorate_runtime::Handle;
use tracing::warn;

/// How often a node that has no cluster yet is checked for one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The cluster-wide settings that this node was started with.
#[derive(Clone, Debug)]
pub(crate) struct OwnDefaults {
    pub(crate) values: Defaults,
    /// Whether `--db-config` was given, so that even a default value may be the operator's choice.
    pub(crate) has_file: bool,
    /// Whether `--new-node-strategy` was given, which does apply to this server.
    pub(crate) has_registration: bool,
}

impl OwnDefaults {
    /// The warning about the settings that differ from those of `config`, if any do.
    pub(crate) fn warning(&self, config: &Configuration) -> Option<String> {
        let (own, used, unset) = (&self.values, &config.defaults, Defaults::default());
        let mut ignored = Vec::new();
        // The number matters only until the first database is created.
        if own.expect > 0
            && own.expect != used.expect.max(1)
            && config.last_log == LogId::CONFIGURATION
        {
            ignored.push(format!("--expect (the cluster has {})", used.expect.max(1)));
        }
        if self.has_file
            && !self.has_registration
            && own.new_node_strategy != used.new_node_strategy
        {
            ignored.push(format!("newNodeStrategy (the cluster has {:?})", used.new_node_strategy));
        }
        if (self.has_file || own.auto_remove != unset.auto_remove)
            && own.auto_remove != used.auto_remove
        {
            ignored
                .push(format!("autoRemoveOfflineServers (the cluster has {:?})", used.auto_remove));
        }
        (!ignored.is_empty()).then(|| {
            format!(
                "SETTINGS: this node's values are ignored, because the first server of a cluster sets \
                 them: {}. Use the same on every node",
                ignored.join(", ")
            )
        })
    }

    /// Logs the warning once the node has a cluster.
    pub(crate) async fn log_when_joined(self, handle: Handle) {
        while !handle.has_stopped() {
            if let (Some(config), true) = handle.configuration_and_currency() {
                return self.warning(&config).into_iter().for_each(|warning| warn!("{warning}"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
