//! `quorate backup`: downloads a copy of each shard to an SQLite file.

use std::io;
use std::io::{IsTerminal as _, Read as _, Write as _};
use std::path::{Path, PathBuf};

use clap::Args;
use indicatif::ProgressBar;
use quorate_node::StuckShard;
use quorate_service::api::view::StatusView;

use super::db::shard_names;
use super::partial_file::{self, already_exists};
use super::sync::PROGRESS_TEMPLATE;
use crate::api_client::{Client, Download};
use crate::args::{Target, parse_database_name};
use crate::exit::Failure;
use crate::output::terminal::progress_style;

/// Buffer size for writing a backup.
const BUFFER_BYTES: usize = 256 * 1024;

/// Arguments of `quorate backup`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate backup demo demo.sqlite
  quorate backup world/client_usa usa.sqlite
  quorate backup world world.sqlite          one file per shard, such as world-main.sqlite

The backup is an ordinary SQLite database: a snapshot at one entry of the shard's log. It includes
every write that was acknowledged before the command began. If the node cannot confirm that, for
example without a quorum, the command fails with exit code 4. Works through any node.")]
pub(crate) struct Backup {
    /// DB (all shards) or DB/SHARD
    database: String,
    /// Output file, which must not exist yet
    file: PathBuf,
    /// Take the node's copy even if it may lack acknowledged writes, and warn if so
    #[arg(long)]
    allow_stale: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: &Backup) -> Result<(), Failure> {
    let (database, shard) = parse_database_name(&args.database)?;
    let client = Client::find(&args.target)?;
    let shards: Vec<String> = match shard {
        Some(shard) => vec![shard.to_owned()],
        None => shard_names(&client, database)?,
    };
    // Check all names first, so that nothing is written if one already exists.
    let files: Vec<PathBuf> = match shards.as_slice() {
        [_] => vec![args.file.clone()],
        several => several.iter().map(|shard| shard_file_name(&args.file, shard)).collect(),
    };
    if let Some(taken) = files.iter().find(|file| file.exists()) {
        return Err(already_exists(taken));
    }
    for (shard, file) in shards.iter().zip(&files) {
        let context = |failure: Failure| failure.with_context(&format!("{database}/{shard}"));
        let Download { lsn, bytes, may_lack_writes, .. } =
            fetch(&client, database, shard, file, args.allow_stale).map_err(context)?;
        let file = file.display();
        // Ignore a closed standard output: the remaining shards must still be backed up.
        let _ =
            writeln!(io::stdout(), "{database}/{shard} as of entry {lsn}: {bytes} bytes in {file}");
        if may_lack_writes && let Some(stuck) = stuck_shard(&client, database, shard) {
            eprintln!("warning: {file} lacks any writes committed after entry {lsn}. {stuck}");
        } else if may_lack_writes {
            eprintln!(
                "warning: {file} may lack the newest writes: the node at {} could not confirm \
                 that its copy is up to date",
                client.label
            );
        }
    }
    Ok(())
}

/// Asks the node whether a shard is stuck. Only used for messages, so errors are ignored.
pub(crate) fn stuck_shard(client: &Client, database: &str, shard: &str) -> Option<StuckShard> {
    StuckShard::find(&client.get::<StatusView>("/status").ok()?.stuck, database, shard)
}

/// Inserts the shard name: `demo.sqlite` and shard `usa` give `demo-usa.sqlite`.
fn shard_file_name(file: &Path, shard: &str) -> PathBuf {
    let stem = file.file_stem().unwrap_or_default().to_string_lossy();
    let ext = file.extension().map(|ext| format!(".{}", ext.to_string_lossy()));
    file.with_file_name(format!("{stem}-{shard}{}", ext.unwrap_or_default()))
}

/// Downloads one shard to a temporary file, which is renamed to `file` once it is complete and
/// fsynced.
fn fetch(
    client: &Client,
    database: &str,
    shard: &str,
    file: &Path,
    allow_stale: bool,
) -> Result<Download<()>, Failure> {
    let path = format!("/db/{database}/backup?shard={shard}&allow_stale={allow_stale}");
    let download = client.download(&path)?;
    let Download { lsn, bytes: total, may_lack_writes, body } = download;
    let write_error =
        |error: io::Error| Failure::Refused(format!("cannot write {}: {error}", file.display()));
    let bar = if io::stderr().is_terminal() {
        ProgressBar::new(total).with_style(progress_style(PROGRESS_TEMPLATE))
    } else {
        ProgressBar::hidden()
    };
    let mut partial = partial_file::create(file).map_err(write_error)?;
    let (mut body, mut buffer, mut bytes) = (bar.wrap_read(body), vec![0; BUFFER_BYTES], 0);
    let read_error = loop {
        match body.read(&mut buffer) {
            Ok(0) => break None,
            Ok(read) => {
                partial.write_all(&buffer[..read]).map_err(write_error)?;
                bytes += read as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => break Some(error),
        }
    };
    bar.finish_and_clear();
    if read_error.is_some() || bytes != total {
        let why = read_error.map(|error| format!(": {error}")).unwrap_or_default();
        return Err(Failure::Refused(format!(
            "the backup from {} was truncated after {bytes} of {total} bytes{why}; the partial \
             file was deleted. A server also stops at a damaged page; try again or from another \
             server, and run `quorate verify`",
            client.label
        )));
    }
    partial_file::complete(partial, file)?;
    check_pages(client, file).map(|()| Download { lsn, bytes, may_lack_writes, body: () })
}

/// Fails if the downloaded `file` is corrupt. It is kept, because it may be the only copy.
fn check_pages(client: &Client, file: &Path) -> Result<(), Failure> {
    quorate_sqlite::check_file_pages(file).map_err(|fault| {
        Failure::Refused(format!(
            "{} was written but failed its check: {fault}. The copy at {} may be damaged; back up \
             from another server, and run `quorate verify`",
            file.display(),
            client.label
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_name_is_inserted_into_file_name() {
        for (file, expected) in [("a/demo.sqlite", "a/demo-usa.sqlite"), ("demo", "demo-usa")] {
            assert_eq!(shard_file_name(Path::new(file), "usa"), Path::new(expected));
        }
    }
}
