//! Snapshot transfer and archiving of copy files.

use std::path::PathBuf;

use bytes::Bytes;
use quorate_engine::{Engine as _, Fault, SqlLimits};
use quorate_raft::ids::{Generation, LogId};
use quorate_transfer::{ChunkData, ChunkHash, ChunkLayout};
use tempfile::TempDir;

use super::{BACKUPS_MAX, CopyFiles, EvictionPolicy, IncomingFile, OutgoingFile, SnapshotSource};
use quorate_sqlite::SqliteEngine;
use quorate_sqlite::testing::{at, transaction};

const LOG: LogId = LogId(7);
const LIVE: Generation = Generation(1);
const CHUNK: u32 = 4096;

fn name() -> (String, String) {
    ("demo".to_owned(), "main".to_owned())
}

/// A server's files with one copy.
struct Server {
    dir: TempDir,
    files: CopyFiles,
    engine: SqliteEngine,
}

impl Server {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let files = CopyFiles::new(dir.path());
        let engine = files.create(LOG, LIVE).unwrap();
        let mut server = Self { dir, files, engine };
        server.run(1, "CREATE TABLE t (k INTEGER PRIMARY KEY, v BLOB)");
        server
    }

    fn run(&mut self, index: u64, sql: &str) {
        let result = self.engine.execute(&[transaction(&[sql])], &SqlLimits::default()).unwrap();
        assert!(result.outcomes[0].result.is_ok(), "{:?}", result.outcomes);
        self.engine.commit(at(index), &[]).unwrap();
    }

    fn fill(&mut self, index: u64, rows: u64) {
        let sql = format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
                 INSERT INTO t(v) SELECT randomblob(1000) FROM n"
        );
        self.run(index, &sql);
    }

    fn serve(&self) -> (SnapshotSource, ChunkLayout) {
        let source =
            SnapshotSource::pin(&self.files, LOG, LIVE, 1, EvictionPolicy::Evict, || true).unwrap();
        assert!(source.is_pinned(), "the copy is pinned, since it has no other readers");
        let layout = ChunkLayout { bytes: source.bytes(), chunk: CHUNK };
        (source, layout)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.files.shard(LOG).join(name)
    }
}

/// Transfers `chunks`, and returns how many of them the receiver already had.
fn fetch(
    (source, layout): (&SnapshotSource, ChunkLayout),
    (incoming, known): (&mut IncomingFile, &[ChunkHash]),
    chunks: std::ops::Range<u32>,
    compress: bool,
) -> usize {
    let mut reused = 0;
    for chunk in chunks {
        let (offset, len) = layout.chunk_range(chunk);
        let known = known.get(chunk as usize).copied();
        let (hash, data) = source.read(offset, len, known, compress).unwrap();
        match data {
            ChunkData::Unchanged => reused += 1,
            data => incoming.write(offset, len, hash, &data).unwrap(),
        }
    }
    reused
}

#[test]
fn transfer_reproduces_the_copy_and_the_old_one_is_archived() {
    for compress in [false, true] {
        let (mut donor, mut receiver) = (Server::new(), Server::new());
        donor.fill(2, 300);
        receiver.fill(2, 10);
        let (source, layout) = donor.serve();
        assert!(layout.chunks() > 70);
        // The donor keeps writing, which does not affect the transferred content.
        donor.fill(3, 10);
        let (mut incoming, known) = IncomingFile::begin(&receiver.files, LOG, layout).unwrap();
        assert!(known.is_empty());
        fetch((&source, layout), (&mut incoming, &known), 0..layout.chunks(), compress);
        incoming.finish(layout.bytes, at(2), Generation(2)).unwrap();
        // Both generations exist until the caller declares one live.
        assert!(receiver.path("1").exists() && receiver.path("2").exists());
        assert!(!receiver.path("incoming").exists());
        let mut copy = receiver.files.open(LOG, Generation(2)).unwrap();
        assert_eq!(copy.position(), source.position());
        assert_eq!(copy.position(), at(2));
        drop(source);
        assert!(!donor.path("outgoing-1").exists());
        receiver.files.archive_old_generations(LOG, Some(Generation(2)), false, &name()).unwrap();
        assert!(!receiver.path("1").exists());
        let backups = receiver.dir.path().join("backup/databases/demo");
        let archives: Vec<_> = std::fs::read_dir(&backups).unwrap().collect();
        assert_eq!(archives.len(), 1);
        let archives = archives[0].as_ref().unwrap().path();
        assert!(archives.display().to_string().ends_with("-main-1"), "{archives:?}");
        let mut old = SqliteEngine::open(&archives.join("copy.sqlite")).unwrap();
        assert_eq!(old.content_hash().unwrap(), receiver.engine.content_hash().unwrap());
        // The received copy is writable.
        copy.execute(&[transaction(&["DELETE FROM t"])], &SqlLimits::default()).unwrap();
        copy.commit(at(4), &[]).unwrap();
    }
}

#[test]
fn partial_transfer_resumes_from_a_newer_snapshot() {
    let (mut donor, receiver) = (Server::new(), Server::new());
    donor.fill(2, 300);
    let (source, layout) = donor.serve();
    let (mut incoming, known) = IncomingFile::begin(&receiver.files, LOG, layout).unwrap();
    fetch((&source, layout), (&mut incoming, &known), 0..50, false);
    drop((incoming, source));
    // Appending rows leaves the earlier pages unchanged, except for the first and a few others.
    donor.fill(3, 20);
    let (source, layout) = donor.serve();
    let (mut incoming, known) = IncomingFile::begin(&receiver.files, LOG, layout).unwrap();
    assert_eq!(known.len(), 50);
    let reused = fetch((&source, layout), (&mut incoming, &known), 0..layout.chunks(), false);
    assert!(reused >= 45, "{reused} of 50 were kept");
    incoming.finish(layout.bytes, at(3), Generation(2)).unwrap();
    let mut copy = receiver.files.open(LOG, Generation(2)).unwrap();
    assert_eq!(copy.content_hash().unwrap(), donor.engine.content_hash().unwrap());
}

#[test]
fn pinned_copy_is_spilled_when_its_wal_grows() {
    let (mut donor, receiver) = (Server::new(), Server::new());
    for index in 2..6 {
        donor.fill(index, 3000);
    }
    let (mut source, layout) = donor.serve();
    source.set_wal_growth_max(1 << 20);
    assert!(!source.limit_wal_growth().unwrap() && source.is_pinned(), "nothing was written yet");
    let (mut incoming, known) = IncomingFile::begin(&receiver.files, LOG, layout).unwrap();
    fetch((&source, layout), (&mut incoming, &known), 0..10, false);
    assert!(!donor.path("outgoing-1").exists(), "nothing is spilled yet");
    for index in 6..11 {
        donor.fill(index, 300);
        donor.engine.sync().unwrap();
    }
    // The spill proceeds in steps, and chunks can be read in between.
    assert!(source.limit_wal_growth().unwrap() && source.is_pinned());
    fetch((&source, layout), (&mut incoming, &known), 10..20, false);
    while source.limit_wal_growth().unwrap() {}
    assert!(!source.is_pinned() && donor.path("outgoing-1/copy.sqlite").exists());
    assert_eq!((source.bytes(), source.position()), (layout.bytes, at(5)));
    fetch((&source, layout), (&mut incoming, &known), 20..layout.chunks(), false);
    incoming.finish(layout.bytes, at(5), Generation(2)).unwrap();
    drop(source);
    assert!(!donor.path("outgoing-1").exists());
}

#[test]
fn corrupt_chunk_is_rejected() {
    let (mut donor, receiver) = (Server::new(), Server::new());
    donor.fill(2, 20);
    let (source, layout) = donor.serve();
    let (mut incoming, _) = IncomingFile::begin(&receiver.files, LOG, layout).unwrap();
    let (hash, data) = source.read(0, CHUNK, None, false).unwrap();
    let ChunkData::Plain(bytes) = data else { panic!("expected an uncompressed chunk") };
    let mut wrong = bytes.to_vec();
    wrong[100] ^= 1;
    let bad = [
        ChunkData::Plain(Bytes::from(wrong)),
        ChunkData::Plain(bytes.slice(1..)),
        ChunkData::Compressed(Bytes::from_static(b"not packed")),
        ChunkData::Compressed(Bytes::from(zstd::bulk::compress(&vec![0; 1 << 20], 1).unwrap())),
        ChunkData::Unchanged,
    ];
    for data in bad {
        let result = incoming.write(0, CHUNK, hash, &data);
        assert!(matches!(result, Err(Fault::Corrupt(_))), "{result:?}");
    }
    incoming.write(0, CHUNK, hash, &ChunkData::Plain(bytes)).unwrap();
}

#[test]
fn file_with_the_wrong_length_or_position_is_not_installed() {
    let (mut donor, receiver) = (Server::new(), Server::new());
    donor.fill(2, 20);
    let (source, layout) = donor.serve();
    let chunks = layout.chunks();
    for (last, bytes, position) in
        [(chunks - 1, layout.bytes, at(2)), (chunks, layout.bytes, at(3)), (chunks, 1, at(2))]
    {
        let (mut incoming, known) = IncomingFile::begin(&receiver.files, LOG, layout).unwrap();
        assert!(known.is_empty(), "a rejected file is not resumed");
        fetch((&source, layout), (&mut incoming, &known), 0..last, false);
        let result = incoming.finish(bytes, position, Generation(2));
        assert!(matches!(result, Err(Fault::Corrupt(_))), "{result:?}");
        assert!(receiver.path("1").exists() && !receiver.path("2").exists());
    }
}

#[test]
fn startup_removes_outgoing_snapshots_and_keeps_incoming_files() {
    let (mut donor, receiver) = (Server::new(), Server::new());
    donor.fill(2, 20);
    let source = OutgoingFile::take(&donor.files, LOG, LIVE, 1, || true).unwrap();
    let layout = ChunkLayout { bytes: source.bytes(), chunk: CHUNK };
    std::mem::forget(source);
    assert!(donor.path("outgoing-1").exists());
    let (incoming, _) = IncomingFile::begin(&receiver.files, LOG, layout).unwrap();
    drop(incoming);
    donor.files.remove_temporary_files().unwrap();
    receiver.files.remove_temporary_files().unwrap();
    assert!(!donor.path("outgoing-1").exists() && donor.path("1").exists());
    assert!(receiver.path("incoming").exists());
    receiver.files.archive_old_generations(LOG, Some(LIVE), true, &name()).unwrap();
    assert!(receiver.path("incoming").exists());
    receiver.files.archive_old_generations(LOG, Some(LIVE), false, &name()).unwrap();
    assert!(!receiver.path("incoming").exists() && receiver.path("1").exists());
}

#[test]
fn archives_are_limited_and_the_oldest_are_removed() {
    let server = Server::new();
    drop(server.engine);
    let files = server.files;
    // A shard whose name starts with the other's has its own archives.
    let longer = ("demo".to_owned(), "main-eu".to_owned());
    files.archive_old_generations(LOG, None, false, &longer).unwrap();
    for generation in 2..9 {
        drop(files.create(LOG, Generation(generation)).unwrap());
        files.archive_old_generations(LOG, Some(Generation(generation)), false, &name()).unwrap();
    }
    let other = ("demo".to_owned(), "../main".to_owned());
    files.archive_old_generations(LOG, None, false, &other).unwrap();
    assert!(!files.shard(LOG).exists());
    let backups = server.dir.path().join("backup/databases/demo");
    let archives = super::list(&backups).unwrap();
    let tails: Vec<&str> =
        archives.iter().map(|path| super::name_of(path).split_once('-').unwrap().1).collect();
    assert_eq!(archives.len(), BACKUPS_MAX + 2, "{archives:?}");
    for generation in [5, 6, 7] {
        let tail = format!("main-{generation}");
        assert!(tails.contains(&tail.as_str()), "{tails:?}");
    }
    assert!(tails.contains(&"___main-8"), "{tails:?}");
    assert!(tails.contains(&"main-eu-1"), "{tails:?}");
}

#[test]
fn opening_a_missing_copy_does_not_create_it() {
    let server = Server::new();
    let result = server.files.open(LOG, Generation(2)).err();
    assert!(matches!(result, Some(Fault::Missing(_))), "{result:?}");
    assert!(!server.path("2").exists());
}
