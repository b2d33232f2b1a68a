//! The response of `/admin/activity`.

use std::net::IpAddr;

use quorate_node::activity::ActivityState;
use serde::{Deserialize, Serialize};

/// The response of `/admin/activity`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ActivityList {
    /// The running statements and open transactions, oldest first.
    pub activity: Vec<ActivityView>,
    /// The servers that did not respond, and whose work is therefore missing.
    pub unanswered: Vec<String>,
}

/// A running statement or an open transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ActivityView {
    /// The name of the server that runs it, a colon, and its number there.
    pub id: String,
    pub user: String,
    /// The address of its client, or of the proxy in between.
    pub client: Option<IpAddr>,
    pub database: String,
    pub shard: String,
    /// Whether it is an interactive transaction.
    pub transaction: bool,
    pub age_ms: u64,
    pub state: ActivityState,
    pub holds_lock: bool,
    /// The start of its current SQL, or of the last if it is idle.
    pub sql: String,
}
