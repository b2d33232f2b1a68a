//! Connects the shell to a cluster, by URL or through the data directory of a local node.

use std::path::PathBuf;

use quorate_io::client::{Client, Options};

use super::Shell;
use super::errors::connect_failure;
use crate::api_client::{local_node_options, resolve_token};
use crate::cli::{Target, parse_database_name};
use crate::exit::Failure;

/// A connected client and the requested database.
pub(super) struct ShellConnection {
    pub(super) client: Client,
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
            let url = wanted.map_or_else(|| url.clone(), |_| url_with_database(url, args));
            let (options, of_url, shard_of_url) =
                Options::parse(&url).map_err(|error| connect_failure(&error))?;
            database.get_or_insert(of_url);
            shard = shard.or(shard_of_url);
            (options, None)
        }
        None => (local_node_options(&args.data)?, Some(args.data.clone())),
    };
    let target = Target {
        data: args.data.clone(),
        http: None,
        token: args.token.clone(),
        token_file: args.token_file.clone(),
        user: None,
        tls: false,
        tls_ca: None,
    };
    // A token in the URL takes precedence over the flags and the environment.
    if options.token.is_none() {
        options.token = resolve_token(&target, data.is_some())?;
        options.token_is_local &= args.token.is_none() && args.token_file.is_none();
    }
    if let Some(file) = &args.tls_ca {
        (options.tls, options.tls_ca) = (true, Some(file.clone()));
    }
    let name = database.as_deref().unwrap_or_default();
    let client = Client::connect_with(options, name, shard.as_deref()).await;
    let client = client.map_err(|error| connect_failure(&error))?;
    Ok(ShellConnection { client, database, shard, data })
}

/// Replaces the database in `url` with the one on the command line.
fn url_with_database(url: &str, args: &Shell) -> String {
    let database = args.database.as_deref().unwrap_or_default();
    let (rest, query) = match url.split_once('?') {
        Some((rest, query)) => (rest, format!("?{query}")),
        None => (url, String::new()),
    };
    let (scheme, rest) = match rest.split_once("://") {
        Some((scheme, rest)) => (format!("{scheme}://"), rest),
        None => (String::new(), rest),
    };
    let hosts = rest.split('/').next().unwrap_or_default();
    format!("{scheme}{hosts}/{database}{query}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(database: &str) -> Shell {
        Shell {
            database: Some(database.to_owned()),
            url: None,
            data: "none".into(),
            token: None,
            token_file: None,
            tls_ca: None,
            mode: crate::commands::shell::output::OutputMode::Table,
        }
    }

    #[test]
    fn database_argument_overrides_url() {
        let of = |url: &str| url_with_database(url, &shell("demo/usa"));
        assert_eq!(of("quorate://a,b:1"), "quorate://a,b:1/demo/usa");
        assert_eq!(of("quorate://a/other/x?token=t/t"), "quorate://a/demo/usa?token=t/t");
        // An invalid URL is left for the parser to reject.
        assert_eq!(of("a/other"), "a/demo/usa");
    }
}
