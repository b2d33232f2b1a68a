//! Connects the shell to a cluster, by URL or through the data directory of a local node.

use std::path::PathBuf;

use quorate_io::client::{Client, Options};

use super::Shell;
use super::errors::connect_failure;
use crate::api_client::{add_credentials, local_node_options};
use crate::cli::{Target, parse_database_name};
use crate::exit::Failure;

/// A connected client and the requested database.
pub(super) struct ShellConnection {
    pub(super) client: Client,
    /// The options with which `client` was created.
    pub(super) options: Options,
    /// `None` if no database was specified.
    pub(super) database: Option<String>,
    pub(super) shard: Option<String>,
    /// The local node's data directory, if the shell connected through it.
    pub(super) data: Option<PathBuf>,
}

/// Connects as specified by the shell's arguments.
///
/// # Errors
/// Invalid arguments, rejected credentials, or no reachable server.
pub(super) async fn connect(args: &Shell) -> Result<ShellConnection, Failure> {
    let wanted = args.database.as_deref().map(parse_database_name).transpose()?;
    let mut database = wanted.map(|(database, _)| database.to_owned());
    let mut shard = wanted.and_then(|(_, shard)| shard.map(str::to_owned));
    let (mut options, data) = match &args.url {
        Some(url) => {
            let url = args
                .database
                .as_ref()
                .map_or_else(|| url.clone(), |name| url_with_database(url, name));
            let (options, url_database, url_shard) =
                Options::parse(&url).map_err(|error| connect_failure(&error))?;
            database.get_or_insert(url_database);
            shard = shard.or(url_shard);
            (options, None)
        }
        None => (local_node_options(&args.data)?, Some(args.data.clone())),
    };
    let (token, token_file) = (args.token.clone(), args.token_file.clone());
    let tls_ca = args.tls_ca.clone();
    let target = Target { token, token_file, tls_ca, ..Target::for_data_dir(&args.data) };
    add_credentials(&mut options, &target, data.is_some())?;
    let name = database.as_deref().unwrap_or_default();
    let client = Client::connect_with(options.clone(), name, shard.as_deref()).await;
    let client = client.map_err(|error| connect_failure(&error))?;
    Ok(ShellConnection { client, options, database, shard, data })
}

/// Replaces the database in `url` with the one on the command line.
fn url_with_database(url: &str, database: &str) -> String {
    let (rest, query) = url.split_at(url.find('?').unwrap_or(url.len()));
    let (scheme, rest) = rest.split_at(rest.find("://").map_or(0, |pos| pos + "://".len()));
    let hosts = rest.split('/').next().unwrap_or_default();
    format!("{scheme}{hosts}/{database}{query}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_argument_overrides_url() {
        let rewrite = |url: &str| url_with_database(url, "demo/usa");
        assert_eq!(rewrite("quorate://a,b:1"), "quorate://a,b:1/demo/usa");
        assert_eq!(rewrite("quorate://a/other/x?token=t/t"), "quorate://a/demo/usa?token=t/t");
        // An invalid URL is left for the parser to reject.
        assert_eq!(rewrite("a/other"), "a/demo/usa");
    }
}
