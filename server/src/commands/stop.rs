//! `quorate stop`: shuts down a node gracefully.

use clap::Args;
use quorate_service::api::admin::{Change, DrainRequest, StopRequest, StopResponse};
use quorate_service::api::view::StatusView;
use quorate_service::escape::printable;
use ureq::http::Method;

use super::server::{POLL_INTERVAL, drain};
use crate::api_client::Client;
use crate::args::Target;
use crate::exit::Failure;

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

--leave runs `quorate server drain` and then, unless that would end a quorum, `quorate server
remove`. If it is interrupted, run it again.")]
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

/// Drains and removes the node's server, and waits until the node has stopped.
fn leave(client: &Client) -> Result<(), Failure> {
    let StatusView { node, name, .. } = client.get("/status")?;
    drain(client, &node)?;
    // The answer to a drain names the quorums that the removal would end. Ask again, because the
    // drain may have taken long.
    let path = format!("/admin/servers/{node}/drain");
    let Change { warnings, .. } =
        client.change(Method::PUT, &path, &DrainRequest { draining: true })?;
    if let Some(loss) = warnings.first() {
        return Err(Failure::Refused(format!(
            "{name} is drained, but was neither removed nor stopped: {loss}. Then run this command \
             again. To remove it anyway, run `quorate server remove {name} --force`"
        )));
    }
    let _: Change = client.change(Method::DELETE, &format!("/admin/servers/{node}"), &())?;
    while client.get::<StatusView>("/status").is_ok() {
        std::thread::sleep(POLL_INTERVAL);
    }
    println!("{name} has left the cluster and is no longer running");
    Ok(())
}
