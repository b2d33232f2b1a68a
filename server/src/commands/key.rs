//! `quorate key`: manages the public keys that verify signed tokens.

use std::path::PathBuf;

use clap::Subcommand;
use quorate_service::api::users::{KeyRequest, KeyView};
use quorate_service::auth::{format_public_key, parse_public_key};
use ureq::http::Method;

use super::commit_change;
use super::db::read_text_file;
use crate::api_client::{Client, segment};
use crate::args::Target;
use crate::exit::Failure;
use crate::output::{print, print_json, table};

/// Subcommands of `quorate key`.
#[derive(Subcommand, Debug)]
#[command(after_help = "\
An application that has the private key can issue a JSON Web Token for each of its tenants, without \
a stored user. To rotate a key, add the new one, switch the application to it, and drop the old \
one. To revoke the tokens of one database, run `quorate db revoke-tokens`.")]
pub(crate) enum Key {
    /// Accept the tokens that a key has signed
    #[command(after_help = "\
Example:
  openssl genpkey -algorithm ed25519 -out private.pem
  openssl pkey -in private.pem -pubout -out public.pem
  quorate key add app public.pem")]
    Add {
        /// Key name: 1 to 64 letters, digits, '-' and '_'
        name: String,
        /// An Ed25519 public key, in PEM format or URL-safe base64
        file: PathBuf,
        #[command(flatten)]
        target: Target,
    },
    /// List the keys
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Drop a key, which revokes all tokens that it has signed
    #[command(after_help = "Example:\n  quorate key drop app")]
    Drop {
        /// Key name
        name: String,
        #[command(flatten)]
        target: Target,
    },
}

pub(crate) fn run(args: &Key) -> Result<(), Failure> {
    let (method, name, request, target, done) = match args {
        Key::Add { name, file, target } => {
            // Parsed here, so that a private key never leaves this machine.
            let key = parse_public_key(&read_text_file(file)?)
                .map_err(|problem| Failure::Usage(format!("{}: {problem}", file.display())))?;
            let request = KeyRequest { key: format_public_key(key) };
            (Method::PUT, name, Some(request), target, format!("added key {name}"))
        }
        Key::Drop { name, target } => {
            let done = format!("dropped key {name} and revoked its tokens");
            (Method::DELETE, name, None, target, done)
        }
        Key::List { json, target } => {
            let keys: Vec<KeyView> = Client::find(target)?.get("/admin/keys")?;
            return if *json { print_json(&keys) } else { print(&format_keys(&keys)) };
        }
    };
    let path = format!("/admin/keys/{}", segment(name));
    let version = commit_change(&Client::find(target)?, method, &path, &request)?;
    println!("{done} (configuration version {version})");
    Ok(())
}

fn format_keys(keys: &[KeyView]) -> String {
    if keys.is_empty() {
        return "no keys; add one with `quorate key add NAME FILE`\n".to_owned();
    }
    let mut table = table(&["KEY", "PUBLIC KEY"]);
    table.add_rows(keys.iter().map(|key| [&key.name, &key.key]));
    format!("{table}\n")
}
