//! `quorate stop`: shuts down a node gracefully.

use clap::Args;
use serde_json::json;

use crate::api::admin::StopResponse;
use crate::api_client::Client;
use crate::cli::Target;
use crate::exit::Failure;

/// Arguments of `quorate stop`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate stop                       the node in ./quorate-data
  quorate stop --data /srv/quorate

The node first finishes the requests that it has accepted and transfers its leadership. A dynamic
server is removed from the cluster; a static server is marked AWAY and remains a member.")]
pub(crate) struct Stop {
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: &Stop) -> Result<(), Failure> {
    let client = Client::find(&args.target)?;
    let StopResponse { in_good_order, reason } = client.post("/admin/stop", &json!({}))?;
    let message = format!("the node at {} is no longer running: {reason}", client.label);
    if !in_good_order {
        return Err(Failure::LeaveUnconfirmed(message));
    }
    println!("{message}");
    Ok(())
}
