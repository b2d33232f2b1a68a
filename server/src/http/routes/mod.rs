//! The request handlers, one module per resource.

pub(crate) mod activity;
pub(crate) mod admin;
pub(crate) mod barrier;
pub(crate) mod changes;
pub(crate) mod console;
pub(crate) mod copies;
pub(crate) mod databases;
pub(crate) mod events;
pub(crate) mod import;
pub(crate) mod keys;
pub(crate) mod metrics;
pub(crate) mod openapi;
pub(crate) mod overview;
pub(crate) mod preview;
pub(crate) mod readiness;
pub(crate) mod recover;
mod remote_copy;
pub(crate) mod restoration;
pub(crate) mod restore;
pub(crate) mod session;
pub(crate) mod snapshot;
pub(crate) mod sql;
pub(crate) mod status;
pub(crate) mod stop;
pub(crate) mod usage;
pub(crate) mod users;
pub(crate) mod verify;
