//! `quorate backups recipients`: shows or sets the keys of the cluster's continuous backup.

use clap::Args;
use quorate_backup_store::recipient_keys;
use quorate_service::api::backup::RecipientsRequest;
use quorate_service::api::view::StatusView;
use ureq::http::Method;

use crate::api_client::Client;
use crate::args::Target;
use crate::commands::commit_change;
use crate::exit::Failure;
use crate::output::print;

/// Arguments of `quorate backups recipients`.
#[derive(Args, Debug)]
pub(crate) struct Recipients {
    /// The age public keys (age1...) that replace the current ones [default: show the current ones]
    #[arg(value_name = "KEY")]
    keys: Vec<String>,
    /// Stop encrypting the backup
    #[arg(long, conflicts_with = "keys")]
    none: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) fn run(args: &Recipients) -> Result<(), Failure> {
    // A private key that is passed by mistake must not leave this machine.
    recipient_keys(&args.keys).map_err(|error| Failure::Usage(error.to_string()))?;
    let client = Client::find(&args.target)?;
    if args.keys.is_empty() && !args.none {
        let keys = client.get::<StatusView>("/status")?.backup_recipients;
        let list = if keys.is_empty() {
            "no keys: the backup is not encrypted".to_owned()
        } else {
            keys.join("\n")
        };
        return print(&(list + "\n"));
    }
    let version = set(&client, args.keys.clone())?;
    let outcome = if args.none { "not encrypted" } else { "encrypted to these keys" };
    print(&format!(
        "new objects of the backup are {outcome} (configuration version {version}). Keep any \
         previous private key until the older objects are pruned, and make --backup-recipient \
         match on every server\n"
    ))
}

/// Sets the keys, and returns the new configuration version.
pub(crate) fn set(client: &Client, recipients: Vec<String>) -> Result<u64, Failure> {
    commit_change(
        client,
        Method::PUT,
        "/admin/backup-recipients",
        &RecipientsRequest { recipients },
    )
}
