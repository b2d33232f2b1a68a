//! The paths that `quorate run --map` leads to a database.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use percent_encoding::{NON_ALPHANUMERIC, percent_decode, percent_encode};

use super::{links, stamp};

/// The environment variable with the [`Mapping`]s.
pub const MAP_VARIABLE: &str = "QUORATE_LIBRARY_MAP";

const PLACEHOLDER: &str =
    "This file has no data. `quorate run --map` leads its path to a cluster's database.\n";

/// A path that leads to a database, whatever happens to the file there.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mapping {
    /// The absolute path that a program opens to reach the database.
    pub path: PathBuf,
    /// `DB`, `DB/SHARD`, or the absolute path of a pointer file.
    pub target: PathBuf,
    /// Whether the path held an SQLite database when the program started. The operator was told that it is ignored.
    pub had_database: bool,
}

impl Mapping {
    /// Maps `path`, and writes a note to it unless the file there has content. Programs check that their database
    /// exists, and one that does not use the client library must fail instead of creating a local database.
    #[must_use]
    pub fn prepare(path: PathBuf, target: PathBuf) -> Self {
        // The program may have yet to create the directory. The library then writes the file.
        let _ = write_placeholder(&path);
        Self { had_database: is_database(&path), path, target }
    }

    /// The mappings in [`MAP_VARIABLE`].
    #[must_use]
    pub fn inherited() -> Vec<Self> {
        let decode =
            |text: &str| OsStr::from_bytes(&Vec::from_iter(percent_decode(text.as_bytes()))).into();
        let parse = |entry: &str| {
            let mut parts = entry.split('=');
            let (path, target) = (decode(parts.next()?), decode(parts.next()?));
            Some(Self { path, target, had_database: parts.next() == Some("true") })
        };
        std::env::var(MAP_VARIABLE).unwrap_or_default().split(':').filter_map(parse).collect()
    }

    /// The value of [`MAP_VARIABLE`] for `all`. The first mapping of a path counts.
    #[must_use]
    pub fn encode(all: &[Self]) -> String {
        let encode =
            |it: &Path| percent_encode(it.as_os_str().as_bytes(), NON_ALPHANUMERIC).to_string();
        let entry =
            |it: &Self| format!("{}={}={}", encode(&it.path), encode(&it.target), it.had_database);
        Vec::from_iter(all.iter().map(entry)).join(":")
    }

    /// Fails if the program has tried to change the database through the file at `path`, to which the mapped
    /// path leads.
    pub(super) fn check_file(&self, path: &Path) -> Result<(), String> {
        if path.metadata().is_ok_and(|file| file.len() == 0) {
            let advice =
                write_placeholder(path).map_or("delete the file", |()| "drop its tables instead");
            return Err(format!("{}; {advice}", super::EMPTIED));
        }
        if is_database(path) {
            let problem = "a database was copied over it, which does not change the cluster's. Load that \
                           with `quorate restore`, and delete the file";
            return if self.had_database { Ok(()) } else { Err(problem.to_owned()) };
        }
        // The mapping holds without the note.
        let _ = write_placeholder(path);
        match super::read_small(path) {
            Ok(text) if text.starts_with(PLACEHOLDER) => match stamp::check(path, &text) {
                Err(problem @ stamp::Problem::Replaced) => Err(problem.to_string()),
                Err(stamp::Problem::Copy) | Ok(()) => Ok(()),
            },
            _ => Ok(()),
        }
    }
}

fn is_database(path: &Path) -> bool {
    let mut header = [0; 15];
    let read = fs::File::open(path).and_then(|mut file| file.read_exact(&mut header));
    read.is_ok() && &header == b"SQLite format 3"
}

fn write_placeholder(path: &Path) -> io::Result<()> {
    if path.metadata().is_ok_and(|it| it.len() > 0) {
        return Ok(());
    }
    // Another process must not find the new file empty, so it gets its name last.
    let path = links(path).last().unwrap_or_else(|| path.to_owned());
    let temporary = path.with_added_extension(getrandom::u64().unwrap_or_default().to_string());
    let written = fs::File::create_new(&temporary)?.write_all(PLACEHOLDER.as_bytes());
    written
        .and_then(|()| fs::rename(&temporary, &path))
        .inspect_err(|_| _ = fs::remove_file(&temporary))?;
    let _ = stamp::check(&path, PLACEHOLDER);
    Ok(())
}
