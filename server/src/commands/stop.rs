//! `quorate stop`: shuts down a node gracefully.

use clap::Args;

use crate::api::admin::{StopRequest, StopResponse};
use crate::api_client::Client;
use crate::cli::Target;
use crate::exit::Failure;
use crate::output::terminal::printable;

/// Arguments of `quorate stop`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate stop                       the node in ./quorate-data
  quorate stop --data /srv/quorate
  quorate stop --force               each node, to stop a whole cluster

The node first finishes the requests that it has accepted and transfers its leadership. A dynamic
server is removed from the cluster; a static server is marked AWAY and remains a member. To take
a server out for good, use `quorate server remove`.")]
pub(crate) struct Stop {
    /// Stop even if the cluster or a shard then has no quorum
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: &Stop) -> Result<(), Failure> {
    let client = Client::find(&args.target)?;
    let StopResponse { in_good_order, reason, notes } =
        client.post("/admin/stop", &StopRequest { force: args.force })?;
    notes.iter().for_each(|note| eprintln!("note: {}", printable(note)));
    let message = format!("the node at {} is no longer running: {reason}", client.label);
    if !in_good_order {
        return Err(Failure::LeaveUnconfirmed(message));
    }
    println!("{message}");
    Ok(())
}
