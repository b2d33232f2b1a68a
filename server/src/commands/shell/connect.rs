//! Connects a command to the client ports of a cluster, by URL or through the data directory of a local node.

use std::path::PathBuf;

use quorate_client::{Client, Options};

use crate::api_client::NativeTarget;
use crate::api_client::connect_failure;
use crate::args::{Target, parse_database_name};
use crate::exit::Failure;

/// A connected client and the requested database.
pub(crate) struct ShellConnection {
    pub(crate) client: Client,
    /// The options with which `client` was created.
    pub(crate) options: Options,
    /// `None` if no database was specified.
    pub(crate) database: Option<String>,
    pub(crate) shard: Option<String>,
    /// The local node's data directory, if the shell connected through it.
    pub(crate) data: Option<PathBuf>,
}

/// Connects to `name`, which is `DB` or `DB/SHARD`, or else to the database in the URL.
///
/// # Errors
/// Invalid arguments, rejected credentials, or no reachable server.
pub(crate) async fn connect(
    name: Option<&str>,
    target: &Target,
) -> Result<ShellConnection, Failure> {
    let wanted = name.map(parse_database_name).transpose()?;
    let NativeTarget { options, mut database, mut shard } = NativeTarget::find(target)?;
    if let Some(wanted) = wanted {
        (database, shard) = (Some(wanted.0.to_owned()), wanted.1.map(str::to_owned));
    }
    let data = target.url().is_none().then(|| target.data_dir());
    let name = database.as_deref().unwrap_or_default();
    let client = Client::connect_with(options.clone(), name, shard.as_deref()).await;
    let client = client.map_err(|error| connect_failure(&error))?;
    Ok(ShellConnection { client, options, database, shard, data })
}
