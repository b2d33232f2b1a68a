//! `quorate origins`: chooses the web pages that may use the HTTP API.

use clap::Subcommand;
use quorate_node::configuration::AllowedOrigins;
use quorate_service::api::admin::OriginsRequest;
use ureq::http::Method;

use super::commit_change;
use crate::api_client::Client;
use crate::args::Target;
use crate::exit::Failure;
use crate::output::{print, print_json};

const PATH: &str = "/admin/allowed-origins";

/// Subcommands of `quorate origins`.
#[derive(Subcommand, Debug)]
pub(crate) enum Origins {
    /// List the allowed origins
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Replace the allowed origins. Their pages need a token, so the cluster must have users
    #[command(
        after_help = "Example:\n  quorate origins set https://app.example.com http://localhost:5173"
    )]
    Set {
        /// Origins as a browser sends them, without a path; * for all
        #[arg(required_unless_present = "none")]
        origins: Vec<String>,
        /// Allow no origin
        #[arg(long, conflicts_with = "origins")]
        none: bool,
        #[command(flatten)]
        target: Target,
    },
}

pub(crate) fn run(args: &Origins) -> Result<(), Failure> {
    match args {
        Origins::List { json, target } => {
            let listed: OriginsRequest = Client::find(target)?.get(PATH)?;
            match Vec::from_iter(listed.origins.0) {
                origins if *json => print_json(&origins),
                origins if origins.is_empty() => print("no origins are allowed\n"),
                origins => print(&(origins.join("\n") + "\n")),
            }
        }
        Origins::Set { origins, target, .. } => {
            let version =
                set(&Client::find(target)?, AllowedOrigins(origins.iter().cloned().collect()))?;
            print(&format!("set the allowed origins (configuration version {version})\n"))
        }
    }
}

pub(super) fn set(client: &Client, origins: AllowedOrigins) -> Result<u64, Failure> {
    commit_change(client, Method::PUT, PATH, &OriginsRequest { origins })
}
