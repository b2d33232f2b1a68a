//! `quorate upgrade`: shows and finalizes a rolling upgrade.

use clap::Subcommand;
use quorate_service::api::version::{VersionRequest, VersionView};
use ureq::http::Method;

use super::commit_change;
use crate::api_client::Client;
use crate::args::Target;
use crate::exit::Failure;
use crate::output::terminal::confirm;
use crate::output::{print, print_json, table};

const PATH: &str = "/admin/version";

/// Subcommands of `quorate upgrade`.
#[derive(Subcommand, Debug)]
#[command(after_help = "\
To upgrade, restart the servers with the next release, one at a time. Each can go back to the \
previous release until the upgrade is finalized.")]
pub(crate) enum Upgrade {
    /// Show the cluster version and each server's release
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Enable the features of the new release, after which no server can go back
    Finalize {
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        target: Target,
    },
}

pub(crate) fn run(args: &Upgrade) -> Result<(), Failure> {
    let (Upgrade::Status { target, .. } | Upgrade::Finalize { target, .. }) = args;
    let client = Client::find(target)?;
    let view: VersionView = client.get(PATH)?;
    match (args, view.pending) {
        (Upgrade::Status { json: true, .. }, _) => print_json(&view),
        (Upgrade::Status { .. }, _) => print(&describe(&view)),
        (Upgrade::Finalize { .. }, None) => print(&format!(
            "cluster version {} is the newest that any server supports\n",
            view.cluster_version
        )),
        (Upgrade::Finalize { yes, .. }, Some(cluster_version)) => {
            if !yes {
                let question = format!(
                    "raise the cluster version to {cluster_version}, after which no server can go back?"
                );
                confirm(&question, "pass --yes to finalize the upgrade")?;
            }
            commit_change(&client, Method::PUT, PATH, &VersionRequest { cluster_version })?;
            print(&format!("the cluster version is now {cluster_version}\n"))
        }
    }
}

fn describe(view: &VersionView) -> String {
    let mut servers = table(&["SERVER", "STATUS", "RELEASE", "CLUSTER VERSIONS"]);
    for server in &view.servers {
        let versions = server.versions.map(|versions| versions.to_string());
        let status = if server.away { "DOWN" } else { "ONLINE" };
        let [release, versions] =
            [&server.release, &versions].map(|it| it.as_deref().unwrap_or("-"));
        servers.add_row([server.name.as_str(), status, release, versions]);
    }
    let progress = match view.pending {
        None => "no upgrade is in progress".to_owned(),
        Some(next) if view.remaining.is_empty() => {
            format!("run `quorate upgrade finalize` to raise it to {next}")
        }
        Some(next) => {
            format!("version {next} needs the new release on {}", view.remaining.join(", "))
        }
    };
    let away = Vec::from_iter(view.servers.iter().filter(|it| it.away).map(|it| it.name.as_str()));
    let warning = match away.is_empty() {
        true => String::new(),
        false => format!("down: {}; restart no other server until all are back\n", away.join(", ")),
    };
    format!("{servers}\ncluster version {}; {progress}\n{warning}", view.cluster_version)
}
