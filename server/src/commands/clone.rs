//! `quorate db create --from-db`: has a node copy a live database.

use quorate_service::api::databases::CloneRequest;
use quorate_service::api::settings::SettingsJson;

use super::{new_database, print_warnings};
use crate::api_client::{Client, segment};
use crate::args::parse_database_name;
use crate::exit::Failure;

/// The node has its own limit for each step, so this only ends the wait for one that hangs.
const TIMEOUT_SECONDS: u64 = 86_400;

/// Creates `name` with the shards of `source`, and with its settings apart from `settings`.
/// Returns a description of the content.
pub(super) fn create(
    client: &Client,
    name: &str,
    settings: SettingsJson,
    source: &str,
    allow_stale: bool,
) -> Result<String, Failure> {
    let (source, None) = parse_database_name(source)? else {
        return Err(Failure::usage("--from-db takes a whole database, not a shard"));
    };
    let request = CloneRequest { from: source.to_owned(), settings, allow_stale };
    let sent = client.post_with_timeout(
        &format!("/db/{}/clone", segment(name)),
        &request,
        TIMEOUT_SECONDS,
    );
    let response = new_database::conclude(name, sent)?;
    print_warnings(&response.warnings);
    Ok(format!("from database {source} ({} bytes)", response.bytes))
}
