//! A throwaway node for tests, which can neither join another node nor be joined.

use std::net::Ipv4Addr;
use std::time::Duration;

use quorate_config::Secret;
use quorate_log_store::is_data_dir;
use quorate_node::configuration::{Rejection, check_server_name};
use tempfile::TempDir;

use super::Settings;
use crate::Error;
use crate::auth::admin_token::random_hex;
use crate::listener::Listen;

impl Settings {
    /// The database that a standalone node creates. `None` for any other node.
    #[must_use]
    pub fn standalone_database(&self) -> Option<&str> {
        self.standalone.then(|| self.default_database.as_deref().unwrap_or("test"))
    }
}

/// Completes the settings of a standalone node. Returns its data directory if that is temporary.
pub(super) fn isolate(settings: &mut Settings) -> Result<Option<TempDir>, Error> {
    refuse_cluster_settings(settings)?;
    // Databases and servers have names of one form.
    if let Some(name) =
        settings.default_database.as_ref().filter(|it| check_server_name(it).is_err())
    {
        let rejection = Rejection::BadDatabaseName { name: format!("{name:.80}") };
        return Err(Error::Settings(format!("--default-database: {rejection}")));
    }
    // Keeps the node from reading or creating the user's password file. Its links get a random key.
    settings.password = Some(Secret::new(random_hex().map_err(Error::refused)?));
    (settings.bind, settings.port) = (Some(Ipv4Addr::LOCALHOST.into()), Some(0));
    settings.http.get_or_insert(Listen::Port(0));
    settings.client.get_or_insert(Listen::Port(0));
    settings.timeouts.client.shutdown_delay.get_or_insert(Duration::ZERO);
    let Some(data) = &settings.data else {
        let directory = TempDir::with_prefix("quorate-").map_err(|error| {
            Error::Storage(format!("cannot create a temporary data directory: {error}"))
        })?;
        settings.data = Some(directory.path().to_owned());
        return Ok(Some(directory));
    };
    // It may be a real node's, which a test must not write to.
    if is_data_dir(data) {
        return Err(Error::Settings(format!(
            "--standalone needs a new data directory, but {} belongs to a node. Name another with \
             --data, or omit --data and QUORATE_DATA to get a temporary one",
            data.display()
        )));
    }
    Ok(None)
}

fn refuse_cluster_settings(settings: &Settings) -> Result<(), Error> {
    let is_given = |list: &[String]| list.iter().any(|value| !value.trim().is_empty());
    let given = [
        ("--join", is_given(&settings.join)),
        ("--discover", is_given(&settings.discover)),
        ("--expect", settings.expect.is_some_and(|servers| servers > 1)),
        ("--password-file", settings.password_file.is_some() || settings.password.is_some()),
        ("--config", settings.config.is_some()),
        ("--bind", settings.bind.is_some()),
        ("--port", settings.port.is_some()),
        ("--advertise", settings.membership.advertise.is_some()),
        ("--role", settings.membership.role == Some(super::Role::Replica)),
    ];
    match given.into_iter().find(|(_, is_given)| *is_given) {
        Some((flag, _)) => Err(Error::Settings(format!(
            "a standalone node forms no cluster; remove {flag} or its variable"
        ))),
        None => Ok(()),
    }
}
