//! The flags with which every command finds its cluster.

use std::env;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::BoolishValueParser;
use quorate_service::advice::SERVICE_DATA;
use quorate_service::node::DATA_DEFAULT;

use crate::exit::Failure;

/// The environment of the service in `packaging/quorate.service`.
pub(crate) const SERVICE_SETTINGS: &str = "/etc/quorate.env";
const HEADING: &str = "Connection";

/// Flags that select the cluster and the credentials.
// clap does not read the variables of `--url` and `--data`, because either flag overrides both.
#[derive(Args, Debug, Clone, Default)]
pub(crate) struct Target {
    /// The cluster, `quorate://HOST[:PORT],...`, or one node, `http[s]://HOST:PORT` [env:
    /// QUORATE_URL]
    #[arg(long, value_name = "URL", help_heading = HEADING)]
    pub(crate) url: Option<String>,
    /// Data directory of a node on this machine, which has its address and admin token [env:
    /// QUORATE_DATA] [default: ./quorate-data, or else /var/lib/quorate]
    #[arg(long, value_name = "DIR", help_heading = HEADING)]
    pub(crate) data: Option<PathBuf>,
    /// User token. Prefer the variable, which other local users cannot see
    #[arg(long, env = "QUORATE_TOKEN", hide_env_values = true, help_heading = HEADING)]
    pub(crate) token: Option<String>,
    /// File that contains a token
    #[arg(long, env = "QUORATE_TOKEN_FILE", value_name = "FILE", help_heading = HEADING)]
    pub(crate) token_file: Option<PathBuf>,
    /// Use this user's password, from QUORATE_PASSWORD or a prompt. Only the HTTP port accepts it
    #[arg(id = "as_user", long = "user", env = "QUORATE_USER", value_name = "NAME",
        help_heading = HEADING)]
    pub(crate) user: Option<String>,
    /// Use TLS, and trust the system's authorities
    #[arg(long, env = "QUORATE_TLS", help_heading = HEADING)]
    pub(crate) tls: bool,
    /// Use TLS, and trust the authorities in this PEM file
    #[arg(long, env = "QUORATE_TLS_CA", value_name = "FILE", help_heading = HEADING)]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Allow tokens, passwords and data to cross a network without TLS
    #[arg(long, env = "QUORATE_ALLOW_PLAINTEXT", value_parser = BoolishValueParser::new(),
        help_heading = HEADING)]
    pub(crate) allow_plaintext: bool,
    /// Where to connect, if the host in `url` is only the name in that server's certificate.
    #[arg(skip)]
    pub(crate) address: Option<SocketAddr>,
}

impl Target {
    /// Targets the node running on `data`, using its admin token.
    pub(crate) fn for_data_dir(data: &Path) -> Self {
        Self { data: Some(data.to_owned()), ..Self::default() }
    }

    /// The URL, unless the node is found through [`Self::data_dir`].
    pub(crate) fn url(&self) -> Option<String> {
        if self.url.is_some() || self.data.is_some() {
            return self.url.clone();
        }
        env::var("QUORATE_URL").ok().filter(|url| !url.is_empty())
    }

    /// The URL, if it lists client ports.
    pub(crate) fn cluster_url(&self) -> Option<String> {
        self.url().filter(|url| url.starts_with("quorate://"))
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.data.clone().unwrap_or_else(default_data_dir)
    }

    /// For commands that change the very node that they reach.
    ///
    /// # Errors
    /// [`Failure::Usage`] if the target leaves the choice of the node open.
    pub(crate) fn one_node(&self) -> Result<&Self, Failure> {
        match self.cluster_url() {
            None => Ok(self),
            Some(_) => Err(Failure::usage(
                "this command acts on one node, but a quorate:// URL stands for any of them; name \
                 the node with --data DIR or --url http[s]://HOST:PORT",
            )),
        }
    }
}

/// The directory of an existing node, for a command without `--data`.
pub(crate) fn default_data_dir() -> PathBuf {
    let existing = [DATA_DEFAULT, SERVICE_DATA].into_iter().find(|dir| Path::new(dir).exists());
    let inherited = env::var_os("QUORATE_DATA").filter(|dir| !dir.is_empty());
    inherited.unwrap_or_else(|| existing.unwrap_or(DATA_DEFAULT).into()).into()
}
