//! Damages and edits the database file of a stopped node.
//!
//! This implements the page checksum independently of the server, from its documented format. Plain
//! SQLite deletes the WAL, so the server then accepts any page whose own checksum is valid.

use std::fs;
use std::path::{Path, PathBuf};

use rusqlite::Connection;

use crate::node::Node;

/// The treatment of a damaged page's checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Checksum {
    /// It no longer matches, as after a fault of the disk.
    Stale,
    /// It matches the damaged content, as after a fault of memory or a bug.
    Valid,
}

impl Node {
    /// The file of the newest generation of the most recently created shard.
    pub fn newest_copy(&self) -> PathBuf {
        let number = |path: &PathBuf| path.file_name()?.to_str()?.parse::<u64>().ok();
        let newest_in = |dir| crate::list_dir(dir).into_iter().max_by_key(number).expect("a copy");
        newest_in(newest_in(self.data.join("shards"))).join("copy.sqlite")
    }
}

/// Checkpoints the copy at `path`, and replaces one occurrence of `from` in it with `to`, which has
/// the same length. `choose` gets the offsets of all occurrences, in order, and returns one.
pub fn damage_copy(
    path: &Path,
    (from, to): (&[u8], &[u8]),
    choose: impl FnOnce(&[usize]) -> usize,
    checksum: Checksum,
) {
    run_and_checkpoint(path, "");
    let mut bytes = fs::read(path).expect("a copy");
    let windows = bytes.windows(from.len()).enumerate();
    let offsets: Vec<usize> = windows.filter(|(_, it)| *it == from).map(|(at, _)| at).collect();
    assert!(!offsets.is_empty(), "{} does not contain {from:?}", path.display());
    let at = choose(&offsets);
    bytes[at..at + from.len()].copy_from_slice(to);
    if checksum == Checksum::Valid {
        seal(&mut bytes);
    }
    fs::write(path, bytes).expect("written");
}

/// Runs `sql` on the copy at `path` with plain SQLite, and gives every page a valid checksum. The
/// copy then differs from the others without being damaged.
pub fn edit_copy(path: impl AsRef<Path>, sql: &str) {
    run_and_checkpoint(path.as_ref(), sql);
    let mut bytes = fs::read(&path).expect("a copy");
    seal(&mut bytes);
    fs::write(path, bytes).expect("written");
}

/// Creates a database with page checksums at `path`, and runs `sql` on it.
pub fn create_copy(path: &Path, sql: &str) {
    run_and_checkpoint(path, "PRAGMA page_size = 4096; PRAGMA user_version = 0; VACUUM");
    let mut page = fs::read(path).expect("one page");
    // The reserved bytes of each page, and the start of the first page's empty cell content area.
    page[20] = 4;
    page[105..107].copy_from_slice(&4092_u16.to_be_bytes());
    fs::write(path, page).expect("written");
    edit_copy(path, sql);
}

fn run_and_checkpoint(path: &Path, sql: &str) {
    let conn = Connection::open(path).expect("a database");
    conn.execute_batch(sql).expect("the statements succeed");
    let busy = conn.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get::<_, i64>(0));
    assert_eq!(busy, Ok(0), "{} is in use", path.display());
}

fn seal(file: &mut [u8]) {
    let page_bytes = match u16::from_be_bytes([file[16], file[17]]) {
        1 => 65_536,
        bytes => usize::from(bytes),
    };
    for (number, page) in (1..).zip(file.chunks_mut(page_bytes)) {
        let (content, sum) = page.split_last_chunk_mut().expect("a whole page");
        *sum = crc32c::crc32c_append(number, content).to_le_bytes();
    }
}
