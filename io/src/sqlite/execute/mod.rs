//! Runs client SQL under the authorizer and the resource limits.

pub(crate) mod application;
pub(crate) mod authorizer;
mod conflict;
pub(crate) mod counters;
pub(crate) mod describe;
pub(crate) mod executor;
pub(crate) mod extensions;
mod foreign_keys;
pub(crate) mod functions;
pub(crate) mod interactive;
mod journal;
pub(crate) mod pragmas;
pub(crate) mod query;
mod quota;
pub(crate) mod reader;
pub(crate) mod results;
pub(crate) mod savepoints;
pub(crate) mod schema_text;
pub(crate) mod settings;
pub(crate) mod statement;
pub(crate) mod temp_image;
pub(crate) mod temp_schema;
pub(crate) mod transaction;
pub(crate) mod visible_schema;
pub(crate) mod watch;
pub(crate) mod watchdog;
pub(crate) mod workspace;
