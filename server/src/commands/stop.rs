//! `quorate stop`: shuts down a node gracefully.

use std::time::Duration;

use clap::Args;
use ureq::http::Method;

use super::commit_change;
use crate::api::admin::{StopRequest, StopResponse};
use crate::api::view::StatusView;
use crate::api_client::Client;
use crate::cli::Target;
use crate::exit::Failure;
use crate::output::terminal::printable;

/// How often `--leave` asks the node for its progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `quorate stop`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate stop                       the node on this machine
  quorate stop --data /srv/quorate
  quorate stop --force               each node, to stop a whole cluster
  quorate stop --leave               take the server out of the cluster for good

The node first finishes the requests that it has accepted and transfers its leadership. A dynamic
server is removed from the cluster; a static server is marked AWAY and remains a member.

With --leave, the copies of databases that have `copies` first move to other servers. That continues
if the command is interrupted; to cancel it, restart the node.")]
pub(crate) struct Stop {
    /// Stop even if the cluster or a shard then has no quorum
    #[arg(long)]
    force: bool,
    /// Move the server's copies elsewhere, remove it from the cluster, and then stop
    #[arg(long, conflicts_with = "force")]
    leave: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: &Stop) -> Result<(), Failure> {
    let client = Client::find(args.target.one_node()?)?;
    if args.leave {
        return leave(&client);
    }
    let StopResponse { graceful, reason, notes } =
        client.post("/admin/stop", &StopRequest { force: args.force })?;
    notes.iter().for_each(|note| eprintln!("note: {}", printable(note)));
    let message = format!("the node at {} is no longer running: {reason}", client.label);
    if !graceful {
        return Err(Failure::LeaveUnconfirmed(message));
    }
    println!("{message}");
    Ok(())
}

/// Starts the server's departure, and reports its progress until the node has stopped.
fn leave(client: &Client) -> Result<(), Failure> {
    let StatusView { node, name, .. } = client.get("/status")?;
    let since = commit_change(client, Method::POST, &format!("/admin/servers/{node}/leave"), &())?;
    let mut remaining = None;
    while let Ok(status) = client.get::<StatusView>("/status") {
        let own = status.servers.iter().find(|server| server.id == node);
        let left = own.map_or(Some(0), |server| server.leaving);
        if status.version >= since && left.is_none() {
            return Err(Failure::Refused(format!(
                "{name} has restarted, and is no longer leaving"
            )));
        }
        if left != remaining
            && let Some(count @ 1..) = left
        {
            eprintln!("{name} is leaving: copies left to move: {count}");
        }
        remaining = left;
        std::thread::sleep(POLL_INTERVAL);
    }
    // The last copies may have moved since the last answer, so only another server can tell.
    match remaining {
        Some(0) => println!("{name} has left the cluster and is no longer running"),
        _ => println!(
            "{name} is no longer running; `quorate status` on another server shows whether it has left"
        ),
    }
    Ok(())
}
