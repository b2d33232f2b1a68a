//! Transactions whose effects exceed one log entry.

use super::*;

const NOTES: &str = "CREATE TABLE notes(id INTEGER PRIMARY KEY, body TEXT)";

/// `INSERT INTO {table} SELECT {columns}` for `i` from 1 to `count`.
pub(super) fn fill(table: &str, columns: &str, count: u32) -> String {
    format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})
         INSERT INTO {table} SELECT {columns} FROM n"
    )
}

/// Copies whose log entries hold 20,000 bytes.
pub(super) fn spooling(statements: &[&str]) -> Copies {
    let mut copies = Copies::with(statements);
    copies.limits =
        SqlLimits { effect_bytes: 20_000, spool_bytes: 1 << 30, time_ms: 600_000, ..copies.limits };
    copies
}

impl Copies {
    /// Commits the owner's spooled transaction, and applies it to the follower in chunks.
    #[track_caller]
    pub(super) fn replicate_chunks(&mut self, executed: ExecuteResult) {
        assert!(executed.outcomes[0].result.is_ok(), "{:?}", executed.outcomes);
        assert!(executed.spooled > 0, "the effects fit in one entry");
        let at = at(self.log.len() as u64 + 1);
        let (mut chunk, mut effects) = (executed.effects, Vec::new());
        while !chunk.is_empty() {
            effects.extend_from_slice(&chunk);
            self.follower.apply_chunk(&Effect { at, effects: chunk }).unwrap();
            chunk = self.owner.read_spool(65_537).unwrap();
        }
        self.owner.commit(at, &[]).unwrap();
        self.follower.commit(at, &[]).unwrap();
        self.log.push(Effect { at, effects: effects.into() });
        self.assert_same();
    }

    #[track_caller]
    pub(super) fn run_large(&mut self, statements: &[&str]) {
        let executed = self.execute(statements);
        self.replicate_chunks(executed);
    }

    /// The number of unlinked files that this process has open in the copies' directory.
    #[cfg(target_os = "linux")]
    pub(super) fn spool_files(&self) -> usize {
        let open = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        open.filter_map(|fd| std::fs::read_link(fd.path()).ok())
            .filter(|path| path.starts_with(self.dir.path()))
            .filter(|path| path.to_string_lossy().ends_with("(deleted)"))
            .count()
    }
}

#[test]
fn bulk_changes_and_table_rebuilds_replicate() {
    let mut copies = spooling(&[NOTES, "CREATE VIRTUAL TABLE boxes USING rtree(id,x0,x1,y0,y1)"]);
    copies.run_large(&[&fill("notes", "i, hex(randomblob(50))", 4_000)]);
    copies.run_large(&[&fill("boxes", "i, i, i + 2, i % 50, i % 50 + 2", 300)]);
    copies.swap();
    copies.run_large(&["UPDATE notes SET body = body || 'x'"]);
    copies.run_large(&["CREATE TABLE duplicate AS SELECT * FROM notes"]);
    copies.run_large(&[
        "CREATE TABLE next(id INTEGER PRIMARY KEY AUTOINCREMENT, body TEXT CHECK (body <> ''))",
        "INSERT INTO next SELECT * FROM notes",
        "DROP TABLE notes",
        "ALTER TABLE next RENAME TO notes",
    ]);
    copies.swap();
    copies.run_large(&["DELETE FROM duplicate"]);
    copies.run(&["CREATE VIRTUAL TABLE ft USING fts5(body)"]);
    copies.run_large(&["INSERT INTO ft SELECT body FROM notes WHERE id < 500"]);
    assert_eq!(query(&copies.follower, "SELECT sum(length(body)) FROM notes"), [[int(404_000)]]);
    #[cfg(target_os = "linux")]
    assert_eq!(copies.spool_files(), 0);
    copies.finish();
}

#[test]
fn value_of_100_megabytes_is_inserted_and_updated() {
    let mut copies = spooling(&["CREATE TABLE t(a, b)"]);
    let blob = Value::Blob(vec![7; 100_000_000]);
    let insert = Statement::with("INSERT INTO t VALUES(1, ?)", [blob]);
    let executed = copies.owner.execute(&[Work::new(vec![insert])], &copies.limits);
    copies.replicate_chunks(executed.unwrap());
    copies.log[1].effects.clear();
    copies.begin();
    assert_eq!(copies.try_step(&["UPDATE t SET b = zeroblob(100000001)"]).outcome.error(), None);
    let executed = copies.owner.finish().unwrap();
    copies.replicate_chunks(executed);
    assert_eq!(query(&copies.follower, "SELECT length(b) FROM t"), [[int(100_000_001)]]);
}

#[test]
fn savepoints_truncate_the_spool() {
    let mut copies = spooling(&[NOTES]);
    let rows = fill("notes", "NULL, hex(randomblob(500))", 400);
    let failing = fill("notes", "iif(i < 400, NULL, 1), hex(randomblob(500))", 400);
    copies.begin();
    let undone = ["SAVEPOINT a", "CREATE TABLE u AS SELECT * FROM notes", &rows, "ROLLBACK TO a"];
    assert_eq!(copies.try_step(&[&rows]).outcome.error(), None);
    assert_eq!(copies.try_step(&undone).outcome.error(), None);
    assert_eq!(copies.try_step(&[&failing]).outcome.result.unwrap_err().kind, Constraint);
    assert_eq!(copies.try_step(&[&rows]).outcome.error(), None);
    #[cfg(target_os = "linux")]
    assert_eq!(copies.spool_files(), 1);
    let executed = copies.owner.finish().unwrap();
    copies.replicate_chunks(executed);

    // Effects that shrink below the size of an entry are an ordinary entry again.
    copies.begin();
    let small = ["DELETE FROM notes WHERE id = 1", "SAVEPOINT a", &rows, "ROLLBACK TO a"];
    assert_eq!(copies.try_step(&small).outcome.error(), None);
    let executed = copies.owner.finish().unwrap();
    assert_eq!(executed.spooled, 0);
    copies.replicate(executed.effects);
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM notes"), [[int(799)]]);
    copies.finish();
}

#[test]
fn spooled_transaction_is_normalized() {
    let mut copies = spooling(&["CREATE TABLE t(a TEXT, n, s AS (json_object('k', a)) STORED)"]);
    // The update replaces the stored values, which depended on the subtype of the inserted ones.
    copies.run_large(&[&fill("t(a, n)", "json('[1]'), i", 3_000), "UPDATE t SET n = -n"]);
    copies.run_large(&["DELETE FROM t WHERE n < -10"]);
    assert_eq!(query(&copies.owner, "SELECT DISTINCT s FROM t"), [[text(r#"{"k":"[1]"}"#)]]);
    copies.finish();
}

#[test]
fn chunks_detect_different_stored_values() {
    let mut copies = spooling(&["CREATE TABLE t(a, s AS (a + 1) STORED)"]);
    copies.run_large(&[&fill("t(a)", "i", 5_000)]);
    open_checksumming(copies.follower.path())
        .execute_batch(
            "PRAGMA writable_schema = ON;
             UPDATE sqlite_schema SET sql = replace(sql, 'a + 1', 'a + 2') WHERE name = 't';
             PRAGMA writable_schema = RESET; UPDATE t SET a = a WHERE a = 7",
        )
        .unwrap();
    let effects = copies.execute(&["DELETE FROM t"]).effects;
    let applied = copies.follower.apply_chunk(&Effect { at: at(9), effects });
    assert!(matches!(applied, Err(Fault::Conflict { .. })), "{applied:?}");
}

#[test]
fn failed_transaction_leaves_neither_spool_nor_wal() {
    let mut copies = spooling(&[NOTES]);
    copies.limits.spool_bytes = 40_000_000;
    let endless = fill("notes", "i, zeroblob(100000)", u32::MAX);
    let outcomes = copies
        .batch(&[transaction(&["INSERT INTO notes VALUES(0, '')"]), transaction(&[&endless])]);
    assert_eq!(outcomes.len(), 1, "the large transaction waits for a batch of its own");
    copies.rejects(&[&endless], TooLarge, "--max-transaction-size");
    #[cfg(target_os = "linux")]
    assert_eq!(copies.spool_files(), 0);
    assert_eq!(with_suffix(copies.owner.path(), "-wal").metadata().unwrap().len(), 0);
    copies.begin();
    assert_eq!(copies.try_step(&[&fill("notes", "i, zeroblob(1000)", 100)]).outcome.error(), None);
    copies.owner.rollback().unwrap();
    #[cfg(target_os = "linux")]
    assert_eq!(copies.spool_files(), 0);
    copies.finish();
}

#[test]
fn memory_does_not_grow_with_the_number_of_statements() {
    let mut copies = spooling(&["CREATE TABLE t(a)"]);
    copies.limits.memory_bytes = 16_000_000;
    copies.begin();
    for _ in 0..5_000 {
        assert_eq!(copies.try_step(&["INSERT INTO t VALUES(1)"]).outcome.error(), None);
    }
    let executed = copies.owner.finish().unwrap();
    copies.replicate_chunks(executed);
}
