//! Arguments of the interactive commands, `shell` and `playground`.

use std::path::PathBuf;

use clap::Args;

use super::DATA_DEFAULT;
use crate::commands::playground::Script;
use crate::commands::shell::OutputMode;

/// Arguments of `quorate shell`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate shell demo                              connect to the node in ./quorate-data
  quorate shell --url quorate://db1,db2/demo      connect to any server; token in QUORATE_TOKEN
  quorate shell demo < tables.sql                 run a script, stopping at the first error
  echo 'SELECT * FROM t;' | quorate shell demo --mode csv

If its node fails, the shell fails over to another; each statement is applied exactly once. With
--data it uses the node's admin token, which the cluster's nodes on this machine accept. To fail
over to other machines, use a user's token and open their client ports (quorate start --client).")]
pub(crate) struct Shell {
    /// DB or DB/SHARD [default: the only database, shard main]
    pub(crate) database: Option<String>,
    /// Cluster URL listing one or more servers: `quorate://HOST[:PORT],HOST/DB[/SHARD][?key=value]`
    #[arg(long, value_name = "URL")]
    pub(crate) url: Option<String>,
    /// Data directory of a local node, from which its address and admin token are read
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = DATA_DEFAULT)]
    pub(crate) data: PathBuf,
    /// User token. Prefer the environment variable, which other local users cannot see
    #[arg(long, env = "QUORATE_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    pub(crate) token: Option<String>,
    /// File containing a user token or a node's admin token
    #[arg(long, env = "QUORATE_TOKEN_FILE", value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Connect with TLS, trusting the CA certificates in this PEM file
    #[arg(long, env = "QUORATE_TLS_CA", value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Output format for results
    #[arg(long, value_enum, default_value_t = OutputMode::Table)]
    pub(crate) mode: OutputMode,
}

/// Arguments of `quorate playground`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate playground
  quorate playground --nodes 5
  quorate playground --script 'kill 2; wait 3; start 2; freeze 1 4; wait 6; quit'

All traffic stays on this machine. Keys: 1 to 9 select a node, k kills it, f freezes or resumes it,
s restarts it, t stops it gracefully, q quits. Commands for --script: kill N, stop N, start N,
freeze N [SECONDS], thaw N, wait SECONDS, quit. The exit code is 0 if no write failed or was lost,
and 4 if some writes were rejected because there was no quorum.")]
pub(crate) struct Playground {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    pub(crate) nodes: u8,
    /// Directory for the nodes' data, kept on exit; must be new or empty [default: a temporary
    /// directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Run these `;`-separated commands and print events, instead of the interactive screen
    #[arg(long, value_name = "COMMANDS")]
    pub(crate) script: Option<Script>,
}
