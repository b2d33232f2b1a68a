//! Connects a command to the client ports of a cluster, by URL or through the data directory of a local node.

use std::path::PathBuf;

use clap::Args;
use quorate_client::{Client, Options};

use super::errors::connect_failure;
use crate::api_client::{add_credentials, local_node_options};
use crate::cli::{DATA_DEFAULT, Target, parse_database_name};
use crate::exit::Failure;

/// Flags that select the cluster and the credentials.
#[derive(Args, Debug)]
pub(crate) struct ConnectArgs {
    /// Cluster URL listing one or more servers: `quorate://HOST[:PORT],HOST/DB[/SHARD][?key=value]`
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// Data directory of a local node, from which its address and admin token are read
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = DATA_DEFAULT)]
    data: PathBuf,
    /// User token. Prefer the environment variable, which other local users cannot see
    #[arg(long, env = "QUORATE_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// File containing a user token or a node's admin token
    #[arg(long, env = "QUORATE_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Connect with TLS, trusting the CA certificates in this PEM file
    #[arg(long, env = "QUORATE_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
}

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
    args: &ConnectArgs,
) -> Result<ShellConnection, Failure> {
    let wanted = name.map(parse_database_name).transpose()?;
    let mut database = wanted.map(|(database, _)| database.to_owned());
    let mut shard = wanted.and_then(|(_, shard)| shard.map(str::to_owned));
    let (mut options, data) = match &args.url {
        Some(url) => {
            let url = name.map_or_else(|| url.clone(), |name| url_with_database(url, name));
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
