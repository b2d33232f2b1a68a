//! An import reproduces the source at a new position and leaves the source unchanged.

use quorate_configuration::ImportOrigin;
use quorate_engine::{Engine as _, Reader as _, SqlLimits, Work};
use quorate_raft::Entry;
use quorate_raft::ids::{ClusterId, Term};
use quorate_raft::storage::{HardState, StorageOp};
use quorate_sql::Value;
use tempfile::TempDir;

use super::*;
use crate::disk_space;
use quorate_log_store::{DataDir, Options, Predecessor};
use quorate_sqlite::SqliteEngine;

const OLD: LogId = LogId(3);
const NEW: LogId = LogId(9);
const AT: Position = Position { index: Index(1), term: Term(1) };

fn sql(text: &str) -> Work {
    quorate_sqlite::testing::transaction(&[text])
}

/// A verification mark entry, as `core` encodes it.
fn mark() -> bytes::Bytes {
    let mark = bytes::Bytes::from_static(&[0b111, 1, 0b11, 0, 0, 0, 0]);
    assert!(is_mark(&mark), "the encoding of marks has changed");
    mark
}

/// A data directory with a previous identity whose copy has `rows` rows, and whose log has
/// `entries` entries followed by `marks` verification marks.
fn previous_node(rows: i64, entries: u64, marks: u64) -> (TempDir, NodeId, NodeId) {
    let dir = TempDir::new().unwrap();
    let data = DataDir::lock(dir.path()).unwrap();
    let (store, recovered) = data.open(Options::default(), |_| {}).unwrap();
    let node_id = recovered.identity.node;
    let data = store.close();
    let entry = |index| {
        let content = bytes::Bytes::from_static(b"content");
        let payload = Payload::Data(if index > entries { mark() } else { content });
        Entry { index: Index(index), term: Term(2), payload }
    };
    let state = HardState { term: Term(2), vote: None, commit: Index(entries + marks) };
    data.append_offline(&[
        StorageOp::Append { log: OLD, entries: (1..=entries + marks).map(entry).collect() },
        StorageOp::HardState { log: OLD, state },
        StorageOp::Copy { log: OLD, generation: Generation(4), trust: Default::default() },
    ])
    .unwrap();
    let files = CopyFiles::new(dir.path());
    let mut engine = files.create(OLD, Generation(4)).unwrap();
    let mut batch = vec![sql("CREATE TABLE t (k INTEGER PRIMARY KEY)")];
    batch.extend((0..rows).map(|k| sql(&format!("INSERT INTO t VALUES ({k})"))));
    engine.execute(&batch, &SqlLimits::default()).unwrap();
    engine.commit(Position { index: Index(5), term: Term(2) }, &[]).unwrap();
    drop(engine);
    let predecessor = Predecessor {
        node_id,
        name: "solo".to_owned(),
        dissolved_clusters: vec![ClusterId(6), ClusterId(7)],
        imports_into: Some(ClusterId(8)),
    };
    let (node, archive) = data.new_identity_after(&predecessor).unwrap();
    assert!(archive.is_some());
    (dir, node_id, node)
}

fn origin(node: NodeId) -> ImportOrigin {
    ImportOrigin { cluster: ClusterId(7), node, log: OLD, recovered: None }
}

fn import(files: &CopyFiles, origin: ImportOrigin) -> Result<(), Fault> {
    files.import(&PreviousNodeCache::default(), (NEW, Generation(1)), origin, (AT, &[]))
}

fn rows(engine: &SqliteEngine) -> Value {
    let mut reader = engine.reader().unwrap();
    let (_, outcome) = reader.query(&sql("SELECT count(*) FROM t"), &SqlLimits::default()).unwrap();
    outcome.result.unwrap()[0].rows[0][0].clone()
}

#[test]
fn import_creates_a_copy_at_the_new_position_and_is_idempotent() {
    let (dir, old_node, node) = previous_node(100, 5, 0);
    let files = CopyFiles::new(dir.path());
    for _ in 0..2 {
        import(&files, origin(old_node)).unwrap();
        let mut engine = files.open(NEW, Generation(1)).unwrap();
        assert_eq!(engine.position(), AT);
        assert_eq!(rows(&engine), Value::Integer(100));
        engine.execute(&[sql("DELETE FROM t")], &SqlLimits::default()).unwrap();
        engine.commit(Position { index: Index(2), term: Term(2) }, &[]).unwrap();
    }
    let archive = log_store::find_archive(dir.path(), old_node).unwrap().unwrap();
    let old = CopyFiles::new(&archive).open(OLD, Generation(4)).unwrap();
    assert_eq!(rows(&old), Value::Integer(100), "the source is unchanged");
    assert_ne!(old_node, node);
}

#[test]
fn copy_whose_log_ends_with_marks_is_imported() {
    for marks in [1, 3] {
        let (dir, old_node, _) = previous_node(7, 5, marks);
        let files = CopyFiles::new(dir.path());
        import(&files, origin(old_node)).unwrap();
        assert_eq!(rows(&files.open(NEW, Generation(1)).unwrap()), Value::Integer(7));
    }
}

#[test]
fn copy_that_is_behind_its_log_is_rejected() {
    let (dir, old_node, _) = previous_node(3, 6, 0);
    let files = CopyFiles::new(dir.path());
    let failure = import(&files, origin(old_node)).unwrap_err();
    assert!(matches!(&failure, Fault::Corrupt(text) if text.contains("entry 5")), "{failure}");
    assert!(!files.copy(NEW, Generation(1)).exists());
}

#[test]
fn missing_source_is_reported() {
    let (dir, old_node, _) = previous_node(3, 5, 0);
    let files = CopyFiles::new(dir.path());
    let previous = PreviousNodeCache::default();
    let unknown_node = files.import(&previous, (NEW, Generation(1)), origin(NodeId(1)), (AT, &[]));
    assert!(matches!(unknown_node, Err(Fault::Missing(_))), "{unknown_node:?}");
    let unknown = ImportOrigin { log: LogId(77), ..origin(old_node) };
    let unknown_log = files.import(&previous, (NEW, Generation(1)), unknown, (AT, &[]));
    assert!(matches!(unknown_log, Err(Fault::Missing(_))), "{unknown_log:?}");
}

#[test]
fn import_without_disk_space_fails_and_leaves_nothing() {
    let (dir, old_node, _) = previous_node(3, 5, 0);
    let files = CopyFiles::new(dir.path());
    disk_space::FREE.set(Some(0));
    let failure = import(&files, origin(old_node));
    assert!(matches!(failure, Err(Fault::Full(_))), "{failure:?}");
    assert_eq!(std::fs::read_dir(files.shard(NEW)).unwrap().count(), 0);
    disk_space::FREE.set(None);
    import(&files, origin(old_node)).unwrap();
}

#[test]
fn space_check_covers_all_copies_together() {
    let dir = TempDir::new().unwrap();
    let files = CopyFiles::new(dir.path());
    let copies = [(OLD, Generation(1)), (NEW, Generation(2))];
    let mut bytes = 0;
    for (log, generation) in copies {
        let mut engine = files.create(log, generation).unwrap();
        let table = sql("CREATE TABLE t AS SELECT randomblob(100000) AS b");
        engine.execute(&[table], &SqlLimits::default()).unwrap();
        engine.commit(AT, &[]).unwrap();
        drop(engine);
        bytes += files.copy(log, generation).metadata().unwrap().len();
        bytes += std::fs::metadata(files.shard(log).join(format!("{generation}/{FILE}-wal")))
            .map_or(0, |metadata| metadata.len());
    }
    assert!(bytes > 200_000, "{bytes}");
    let reserve = 256 * 1024 * 1024;
    disk_space::FREE.set(Some(reserve + bytes - 1));
    let failure = files.check_import_space(&copies);
    disk_space::FREE.set(Some(reserve + bytes));
    let accepted = files.check_import_space(&copies);
    disk_space::FREE.set(None);
    assert!(matches!(failure, Err(Fault::Full(_))), "{failure:?}");
    assert_eq!(accepted, Ok(()));
}
