//! The subcommands, one module each with its arguments, and the helpers that they share.

pub(crate) mod activity;
pub(crate) mod backup;
pub(crate) mod backups;
pub(crate) mod changes;
mod clone;
mod database_file;
pub(crate) mod db;
mod db_config;
pub(crate) mod export;
pub(crate) mod import;
mod input;
pub(crate) mod key;
mod logging;
pub(crate) mod merge;
mod new_database;
pub(crate) mod new_identity;
pub(crate) mod origins;
mod partial_file;
pub(crate) mod playground;
mod position_file;
pub(crate) mod proxy;
pub(crate) mod recover;
pub(crate) mod restore;
pub(crate) mod restore_cluster;
mod row_format;
pub(crate) mod run;
pub(crate) mod script;
pub(crate) mod server;
pub(crate) mod shell;
mod signals;
pub(crate) mod sql;
pub(crate) mod start;
pub(crate) mod status;
pub(crate) mod stop;
pub(crate) mod sync;
pub(crate) mod upgrade;
mod usage;
pub(crate) mod user;
pub(crate) mod verify;

use quorate_service::api::admin::Change;
use quorate_service::escape::printable;
use serde::Serialize;
use ureq::http::Method;

use crate::api_client::Client;
use crate::exit::Failure;

fn print_warnings(warnings: &[String]) {
    warnings.iter().for_each(|warning| eprintln!("warning: {}", printable(warning)));
}

/// Warns about servers on which a committed change has not taken effect yet.
fn warn_if_pending(servers: &[String]) {
    if !servers.is_empty() {
        eprintln!(
            "warning: the change is committed but not yet usable on {}; do not repeat it. Check \
             `quorate status --all`",
            servers.join(", ")
        );
    }
}

/// Commits a change, prints its warnings, and returns the new version of the cluster configuration.
fn commit_change(
    client: &Client,
    method: Method,
    path: &str,
    request: &impl Serialize,
) -> Result<u64, Failure> {
    let Change { version, pending, warnings, .. } = client.change(method, path, request)?;
    print_warnings(&warnings);
    warn_if_pending(&pending);
    Ok(version)
}
