//! Per-connection SQLite state for clients that do not have a SQLite connection of their own.
//!
//! All clients share an engine's connections, and consecutive requests may run on different
//! servers. A client that acts as one connection therefore keeps the [`ConnectionState`] itself,
//! sends it with each request and gets a [`StateChange`] back.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::application::Application;

/// The state that SQLite keeps per connection and that statements can observe.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ConnectionState {
    /// The value of `last_insert_rowid()`.
    pub last_insert_rowid: i64,
    /// The value of `changes()`.
    pub changes: i64,
    /// The value of `total_changes()`.
    pub total_changes: i64,
    /// The values of pragmas such as `query_only`, encoded by the engine. 0 means the defaults.
    pub settings: u32,
    /// The value of `PRAGMA foreign_keys`. `None` uses the database's setting.
    pub foreign_keys: Option<bool>,
    /// The committed temporary objects and their rows, as an [image](crate::temp). Empty if none exist.
    pub temp: Bytes,
    /// The functions and options of the client's application, if it has any.
    pub application: Option<Arc<Application>>,
}

/// What a request has done to the [`ConnectionState`] that it was sent with, even if it failed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StateChange {
    /// The value of [`ConnectionState::last_insert_rowid`] after the request.
    pub last_insert_rowid: i64,
    /// The value of [`ConnectionState::changes`] after the request.
    pub changes: i64,
    /// The value of [`ConnectionState::total_changes`] after the request.
    pub total_changes: i64,
    /// The value of [`ConnectionState::settings`] after the request.
    pub settings: u32,
    /// The new [`ConnectionState::temp`], if it differs.
    pub temp: Option<Bytes>,
    /// Whether the open transaction violates a deferred foreign key, so that `COMMIT` would fail.
    pub deferred_violation: bool,
    /// Whether a single-request transaction failed in a statement whose earlier changes SQLite would
    /// have kept (`OR FAIL`). It was rolled back all the same.
    pub failed_with_changes: bool,
}

impl ConnectionState {
    /// The change that gives a client these counters and settings.
    #[must_use]
    pub fn report(&self) -> StateChange {
        let Self { last_insert_rowid, changes, total_changes, settings, .. } = *self;
        StateChange {
            last_insert_rowid,
            changes,
            total_changes,
            settings,
            ..StateChange::default()
        }
    }

    /// Adopts what a response has reported.
    pub fn apply(&mut self, change: &StateChange) {
        self.last_insert_rowid = change.last_insert_rowid;
        self.changes = change.changes;
        self.total_changes = change.total_changes;
        self.settings = change.settings;
        if let Some(temp) = &change.temp {
            self.temp = temp.clone();
        }
    }
}
