//! The response of `/admin/activity`.

use std::net::IpAddr;

use quorate_core::activity::ActivityState;
use serde::{Deserialize, Serialize};

/// The response of `/admin/activity`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ActivityList {
    /// The running statements and open transactions, oldest first.
    pub(crate) activity: Vec<ActivityView>,
    /// The servers that did not respond, and whose work is therefore missing.
    pub(crate) unanswered: Vec<String>,
}

/// A running statement or an open transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ActivityView {
    /// The name of the server that runs it, a colon, and its number there.
    pub(crate) id: String,
    pub(crate) user: String,
    /// The address of its client, or of the proxy in between.
    pub(crate) client: Option<IpAddr>,
    pub(crate) database: String,
    pub(crate) shard: String,
    /// Whether it is an interactive transaction.
    pub(crate) transaction: bool,
    pub(crate) age_ms: u64,
    pub(crate) state: ActivityState,
    pub(crate) holds_lock: bool,
    /// The start of its current SQL, or of the last if it is idle.
    pub(crate) sql: String,
}
