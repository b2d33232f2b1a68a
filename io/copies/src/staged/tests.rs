//! Restoring external files: accepted content is preserved, and rejected files leave nothing
//! behind.

use bytes::Bytes;
use quorate_engine::{Engine as _, MetadataRecord, SqlLimits};
use quorate_raft::ids::{Index, LogId};
use quorate_transfer::{ChunkData, ChunkLayout};
use tempfile::TempDir;

use super::*;
use crate::{IncomingFile, OutgoingFile};
use quorate_sqlite::testing::open_plain;
use quorate_sqlite::testing::transaction;

const LOG: LogId = LogId(7);
const STAGE: StageId = StageId { term: Term(3), number: 2 };

fn at(index: u64) -> Position {
    Position { index: Index(index), term: Term(3) }
}

fn server() -> (TempDir, CopyFiles) {
    let dir = TempDir::new().unwrap();
    let files = CopyFiles::new(dir.path());
    drop(files.create(LOG, Generation(1)).unwrap());
    (dir, files)
}

/// The bytes of a plain database created by `sql`.
fn database(sql: &str) -> Vec<u8> {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("made.sqlite");
    let conn = open_plain(&path);
    conn.execute_batch(sql).unwrap();
    conn.close().unwrap();
    std::fs::read(&path).unwrap()
}

fn upload(files: &CopyFiles, content: &[u8]) -> UploadFile {
    let mut file = UploadFile::begin(files, LOG, 9).unwrap();
    content.chunks(1000).for_each(|piece| file.write(piece).unwrap());
    file
}

fn refusal(content: &[u8]) -> String {
    let (dir, files) = server();
    let mut file = upload(&files, content);
    let message = file.check().expect_err("the file is rejected").to_string();
    drop(file);
    let entries = std::fs::read_dir(dir.path().join("shards/7")).unwrap();
    assert_eq!(entries.count(), 1, "the upload is removed");
    message
}

const ROWS: &str = "CREATE TABLE t (k TEXT PRIMARY KEY, v);
    CREATE INDEX i ON t(v);
    CREATE VIRTUAL TABLE \"a full text\" USING fts5(x);
    INSERT INTO \"a full text\" VALUES ('some words');
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500)
      INSERT INTO t SELECT 'key ' || i, randomblob(100) FROM n;
    PRAGMA user_version = 12;";

/// The rows of `t` as a single string.
fn rows(path: &Path) -> String {
    let conn = open_plain(path);
    let sql = "SELECT group_concat(rowid || k || hex(v)) FROM t";
    conn.query_row(sql, [], |row| row.get(0)).unwrap()
}

#[test]
fn plain_database_becomes_a_writable_copy() {
    for wal in ["", "PRAGMA journal_mode = WAL;"] {
        let content = database(&format!("{wal}{ROWS}"));
        let ((_dir, files), (_peer_dir, peer)) = (server(), server());
        let mut file = upload(&files, &content);
        file.check().unwrap();
        files.stage_upload(LOG, STAGE, 9).unwrap();
        // The other server receives the file in chunks.
        let outgoing = OutgoingFile::from_upload(&files, LOG, 9).unwrap();
        let layout = ChunkLayout { bytes: outgoing.bytes(), chunk: 4096 };
        let (mut incoming, _) = IncomingFile::begin_stage(&peer, LOG, STAGE, layout).unwrap();
        for chunk in 0..layout.chunks() {
            let (offset, len) = layout.chunk_range(chunk);
            let (hash, data) = outgoing.read(offset, len, None, true).unwrap();
            assert_ne!(data, ChunkData::Unchanged);
            incoming.write(offset, len, hash, &data).unwrap();
        }
        incoming.finish_stage(layout.bytes, STAGE).unwrap();
        drop((outgoing, file));
        let mut hashes = Vec::new();
        for files in [&files, &peer] {
            // After a crash before the log record, the installation is repeated.
            for _ in 0..3 {
                files.install_staged(LOG, STAGE, (at(40), &[]), Generation(2)).unwrap();
            }
            files.unstage(LOG, StageSelector::One(STAGE)).unwrap();
            let mut engine = files.open(LOG, Generation(2)).unwrap();
            assert_eq!(engine.position(), at(40));
            assert_eq!(rows(engine.path()), rows_in(&content));
            let batch = [transaction(&["INSERT INTO t VALUES ('new', 1)"])];
            let result = engine.execute(&batch, &SqlLimits::default()).unwrap();
            assert!(result.outcomes[0].result.is_ok(), "{:?}", result.outcomes);
            engine.commit(at(41), &[]).unwrap();
            hashes.push(engine.content_hash().unwrap());
            let names = list(&files.shard(LOG)).unwrap();
            assert_eq!(names.len(), 2, "{names:?}");
        }
        assert_eq!(hashes[0], hashes[1]);
    }
}

/// The rows in a file's content, read with plain SQLite.
fn rows_in(content: &[u8]) -> String {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("read.sqlite");
    std::fs::write(&path, content).unwrap();
    rows(&path)
}

#[test]
fn backup_of_a_copy_is_restored_with_its_settings() {
    let (dir, files) = server();
    let mut engine = files.open(LOG, Generation(1)).unwrap();
    let setup = [
        "PRAGMA default_foreign_keys = OFF",
        "CREATE TABLE t (k, v)",
        "INSERT INTO t VALUES (1, 2)",
    ];
    let result = engine.execute(&[transaction(&setup)], &SqlLimits::default()).unwrap();
    assert!(result.outcomes[0].result.is_ok(), "{:?}", result.outcomes);
    let record = MetadataRecord { key: 7, value: Bytes::from_static(b"of another log") };
    engine.commit(at(5), &[record]).unwrap();
    let before = engine.content_hash().unwrap();
    let saved = dir.path().join("saved.sqlite");
    quorate_sqlite::snapshot_to(engine.path(), &saved, |_| true).unwrap();
    let mut file = upload(&files, &std::fs::read(saved).unwrap());
    file.check().unwrap();
    files.stage_upload(LOG, STAGE, 9).unwrap();
    let records = [MetadataRecord { key: 0, value: b"a name"[..].into() }];
    for _ in 0..2 {
        files.install_staged(LOG, STAGE, (at(90), &records), Generation(2)).unwrap();
    }
    let mut restored = files.open(LOG, Generation(2)).unwrap();
    let after = restored.content_hash().unwrap();
    assert_eq!((after.at, after.hash), (at(90), before.hash));
    assert_eq!(restored.metadata(), Ok(records.to_vec()), "the other log's records are dropped");
}

#[test]
fn invalid_database_file_is_rejected_with_the_reason() {
    assert!(refusal(b"").contains("not a SQLite database"));
    assert!(refusal(&[7; 5000]).contains("not a SQLite database"));
    let good = database(ROWS);
    assert!(refusal(&good[..good.len() / 2]).contains("corrupt"));
    let mut torn = good.clone();
    let middle = torn.len() / 2 / 4096 * 4096;
    torn[middle..middle + 4096].fill(0xa5);
    assert!(refusal(&torn).contains("corrupt"));
    let mut newer = good;
    (newer[18], newer[19]) = (3, 3);
    let message = refusal(&newer);
    assert!(message.contains("newer version") && message.contains("format 3"), "{message}");
}

#[test]
fn unsupported_schema_is_rejected_with_the_reason() {
    let cases = [
        ("CREATE TABLE _Quorate_x (a)", "_Quorate_x"),
        ("CREATE TABLE h (rowid, oid, _rowid_)", "table h"),
        (
            "PRAGMA writable_schema = ON; INSERT INTO sqlite_schema
             VALUES ('table', 'v', 'v', 0, 'CREATE VIRTUAL TABLE v USING vec0(e float[2])')",
            "vector indexes (vec0)",
        ),
        (
            "CREATE TABLE t (e); CREATE INDEX i ON t(abs(e)); INSERT INTO t VALUES (1);
             PRAGMA writable_schema = ON;
             UPDATE sqlite_schema SET sql = replace(sql, 'abs', 'libsql_vector_idx')",
            "cannot be evaluated: vector: unexpected value type",
        ),
        ("PRAGMA encoding = 'UTF-16le'; CREATE TABLE t (a)", "UTF-16le"),
        ("CREATE TABLE _quorate_meta (a)", "is not a valid Quorate internal table"),
        ("CREATE VIEW _quorate_meta AS SELECT 1 AS id, 2 AS format", "_quorate_meta"),
        ("CREATE TABLE _quorate_notes (a)", "_quorate_notes is not a valid Quorate internal table"),
        ("CREATE TABLE c (x REFERENCES _quorate_notes)", "refers to _quorate_notes"),
        (
            "CREATE VIEW _quorate_notes AS SELECT 1 AS key",
            "_quorate_notes is not a valid Quorate internal table",
        ),
        (
            "CREATE TABLE _quorate_meta (id, format); INSERT INTO _quorate_meta VALUES (1, 5)",
            "format 5, but this version supports format 4",
        ),
    ];
    let latin = "PRAGMA writable_schema = ON; INSERT INTO sqlite_schema VALUES('view', 'v', 'v', 0,
        CAST(CAST('CREATE VIEW v AS SELECT 1 AS \"caf' AS BLOB) || x'e9' || CAST('\"' AS BLOB) AS TEXT))";
    for (sql, piece) in cases.into_iter().chain([(latin, "view v: its CREATE statement")]) {
        let message = refusal(&database(sql));
        assert!(message.contains(piece), "{sql}: {message}");
    }
}

#[test]
fn stages_survive_startup_and_are_removed_by_id_or_term() {
    let (_dir, files) = server();
    let stages = [(2, 1), (3, 1), (3, 2), (10, 1)];
    let stages = stages.map(|(term, number)| StageId { term: Term(term), number });
    let mut file = upload(&files, &database(ROWS));
    file.check().unwrap();
    stages.iter().for_each(|stage| files.stage_upload(LOG, *stage, 9).unwrap());
    files.remove_temporary_files().unwrap();
    let name = ("demo".into(), "main".into());
    files.archive_old_generations(LOG, Some(Generation(1)), false, &name).unwrap();
    let exist = || stages.map(|stage| files.staged(LOG, stage).exists());
    assert_eq!(exist(), [true; 4]);
    assert!(OutgoingFile::from_upload(&files, LOG, 9).is_err(), "startup removes uploads");
    files.unstage(LOG, StageSelector::One(stages[1])).unwrap();
    assert_eq!(exist(), [true, false, true, true]);
    files.unstage(LOG, StageSelector::Before(Term(4))).unwrap();
    assert_eq!(exist(), [false, false, false, true]);
    let missing = files.install_staged(LOG, stages[0], (at(3), &[]), Generation(2));
    assert!(matches!(missing, Err(Fault::Missing(_))), "{missing:?}");
}

#[test]
fn files_that_do_not_fit_are_rejected_and_leave_nothing() {
    let (dir, files) = server();
    let free = |bytes| crate::disk_space::FREE.set(bytes);
    let entries = || {
        let names = list(&dir.path().join("shards/7")).unwrap();
        names.iter().map(|path| name_of(path).to_owned()).collect::<Vec<_>>()
    };
    let content = database(ROWS);
    let mut complete = upload(&files, &content);
    complete.check().unwrap();
    free(Some(0));
    // An upload in progress is removed at once, although its handle is still open.
    let mut file = UploadFile::begin(&files, LOG, 10).unwrap();
    assert!(matches!(file.write(&content[..1000]), Err(Fault::Full(_))));
    assert_eq!(entries(), ["1", "upload-9"]);
    drop(file);
    // Staging a file and taking a snapshot fail too.
    assert!(matches!(files.stage_upload(LOG, STAGE, 9), Err(Fault::Full(_))));
    let snapshot = OutgoingFile::take(&files, LOG, Generation(1), 3, || true);
    assert!(matches!(snapshot, Err(Fault::Full(_))), "{snapshot:?}");
    assert_eq!(entries(), ["1", "upload-9"]);
    free(None);
    files.stage_upload(LOG, STAGE, 9).unwrap();
    assert_eq!(entries(), ["1", "staged-3-2", "upload-9"]);
}
