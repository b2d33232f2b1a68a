//! `quorate db create --from-db`: copies a live database, through temporary files.

use quorate_service::api::databases::{CreateRequest, DatabaseView};
use quorate_service::api::settings::SettingsJson;

use super::backup::fetch;
use super::backups::working_dir;
use super::database_file::DatabaseSource;
use super::{db, new_database};
use crate::api_client::Client;
use crate::args::parse_database_name;
use crate::exit::Failure;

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
    let view: DatabaseView = client.get(&format!("/db/{source}"))?;
    let request = CreateRequest { settings, like: Some(source.to_owned()), dry_run: false };
    db::check_creation(client, name, request.clone())?;
    let (dir, mut files, mut bytes) = (working_dir(None)?, new_database::Files::new(), 0);
    for shard in view.shards.keys() {
        let file = dir.path().join(format!("{shard}.sqlite"));
        let download = fetch(client, source, shard, &file, allow_stale)?;
        if download.may_lack_writes {
            eprintln!("warning: {name}/{shard} may lack the newest writes of {source}/{shard}");
        }
        bytes += download.bytes;
        quorate_sqlite::purge_deleted_rows(&file).map_err(|error| {
            Failure::Storage(format!("cannot clone {source}/{shard}: {error}; nothing was changed"))
        })?;
        files.insert(shard.clone(), DatabaseSource::open(&file)?.into_database()?);
    }
    drop(dir);
    new_database::create(client, name, request, files)?;
    Ok(format!("from database {source} ({bytes} bytes)"))
}
