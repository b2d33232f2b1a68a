//! The change feed: what it captures, and what it keeps.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;

use quorate_engine::feed::{
    Bookmark, Change, ColumnOrigin, Cursor, Event, FeedError, FeedOrder, FeedSettings, RowChange,
    SchemaChange, SnapshotCursor, Start,
};
use quorate_raft::ids::{ClusterId, ConfigVersion, DatabaseId, LogId};
use quorate_sql::{Op, Reply, ShardId, Statements};

use super::large::{fill, spooling};
use super::workspaces::Concurrent;
use super::*;

const T: &str = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)";

/// The owner's transaction for the settings of a configuration version.
pub(super) fn order(version: u64, settings: Option<FeedSettings>) -> Work {
    let shard = ShardId { cluster: ClusterId(1), database: DatabaseId(1), log: LogId(1) };
    Work::following(Arc::new(FeedOrder {
        shard,
        predecessor: None,
        version: ConfigVersion(version),
        settings,
    }))
}

/// The events that `copy` has after `cursor`.
fn read_events(cursor: &mut Cursor, copy: &SqliteEngine) -> Result<Vec<Event>, FeedError> {
    let (mut reader, mut events) = (copy.reader().unwrap(), Vec::new());
    loop {
        let query = Work::of(&cursor.read(), Statements::default(), None);
        let (at, outcome) = reader.query(&query, &default_limits()).unwrap();
        events.extend(cursor.on_reply(Reply::Done { at, rows: outcome.result.unwrap() })?);
        if cursor.caught_up_at().is_some() {
            return Ok(events.concat());
        }
    }
}

#[derive(Default, Debug)]
struct MirroredTable {
    columns: Vec<String>,
    /// By whether the key is the rowid, and by its text.
    rows: BTreeMap<(bool, String), Vec<Value>>,
}

/// Tables that are built from a snapshot and from the events after it.
#[derive(Debug)]
pub(super) struct Mirror {
    cursor: Cursor,
    tables: BTreeMap<String, MirroredTable>,
}

/// A [`Mirror`] that is being filled.
pub(super) struct Snapshot {
    cursor: SnapshotCursor,
    items_max: NonZeroU32,
    mirror: Option<Mirror>,
}

impl Snapshot {
    pub(super) fn new(items_max: u32) -> Self {
        let items_max = NonZeroU32::new(items_max).unwrap();
        let mirror = Some(Mirror { cursor: Cursor::new(Start::Now), tables: BTreeMap::new() });
        Self { cursor: SnapshotCursor::new(&[], items_max), items_max, mirror }
    }

    /// Makes one read. If that returns an item with the index `last`, starts again from the text of
    /// its position. Returns the mirror once it is complete.
    pub(super) fn step(&mut self, copy: &SqliteEngine, last: usize) -> Option<Mirror> {
        let part = self.cursor.on_reply(reply(copy, &self.cursor.read())).unwrap()?;
        for (index, item) in part.items.iter().enumerate() {
            self.mirror.as_mut().unwrap().apply(&item.change);
            let position: Bookmark = item.position.to_string().parse().unwrap();
            if index == last && position.is_resumable() {
                self.cursor = SnapshotCursor::new(&[], self.items_max).resume(&position).unwrap();
                return None;
            }
        }
        if part.position.is_in_snapshot() {
            return None;
        }
        let mirror = self.mirror.take()?;
        Some(Mirror { cursor: Cursor::new(Start::After(part.position.at())), ..mirror })
    }
}

fn reply(copy: &SqliteEngine, op: &Op) -> Reply {
    let query = Work::of(op, Statements::default(), None);
    let (at, outcome) = copy.reader().unwrap().query(&query, &default_limits()).unwrap();
    Reply::Done { at, rows: outcome.result.unwrap() }
}

impl Mirror {
    pub(super) fn of(copy: &SqliteEngine) -> Self {
        let mut snapshot = Snapshot::new(1000);
        std::iter::repeat_with(|| snapshot.step(copy, usize::MAX)).flatten().next().unwrap()
    }

    /// Applies the further events of `copy`, checks that the tables equal its own, and returns the
    /// events.
    #[track_caller]
    pub(super) fn follow(&mut self, copy: &SqliteEngine) -> Vec<Event> {
        let events = read_events(&mut self.cursor, copy).unwrap();
        events.iter().for_each(|event| self.apply(&event.change));
        assert!(events.last().is_none_or(|event| event.is_last));
        let conn = open_plain(copy.path());
        crate::execute::extensions::install(&conn).unwrap();
        let tables = "SELECT t.name, group_concat(format('\"%w\"', c.name) ORDER BY cid)
            FROM pragma_table_list t, pragma_table_xinfo(t.name) c
            WHERE t.type = 'table' AND NOT hidden AND NOT t.name GLOB 'sqlite_*'
              AND NOT t.name GLOB '_quorate*' GROUP BY 1";
        let sorted = |rows: &mut dyn Iterator<Item = &Vec<Value>>| {
            let mut rows = Vec::from_iter(rows.map(|row| format!("{row:?}")));
            rows.sort_unstable();
            rows
        };
        let mut expected = BTreeMap::new();
        for table in plain_rows(&conn, tables).rows {
            let [Value::Text(name), Value::Text(columns)] = &table[..] else { panic!() };
            let rows = plain_rows(&conn, &format!("SELECT {columns} FROM \"{name}\" NOT INDEXED"));
            let columns = Vec::from_iter(rows.columns.into_iter().map(|column| column.name));
            expected.insert(name.clone(), (columns, sorted(&mut rows.rows.iter())));
        }
        let actual = self.tables.iter().map(|(name, table)| {
            (name.clone(), (table.columns.clone(), sorted(&mut table.rows.values())))
        });
        assert_eq!(BTreeMap::from_iter(actual), expected);
        events
    }

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Row(row) => self.apply_row(row),
            Change::Schema(schema) => {
                let before = self.values(change.table());
                self.apply_schema(schema);
                assert!(schema.changes_rows || before == self.values(change.table()), "{schema:?}");
            }
        }
    }

    fn apply_row(&mut self, change: &RowChange) {
        let table = self.tables.get_mut(&change.table.name).unwrap();
        assert!(change.table.columns.iter().map(|column| &column.name).eq(&table.columns));
        let (names, values): (Vec<_>, Vec<_>) = change.key().into_iter().unzip();
        let key = (table.columns.iter().all(|name| name != names[0]), format!("{values:?}"));
        let known = match &change.after {
            Some(row) => table.rows.insert(key, row.values.clone()),
            None => table.rows.remove(&key),
        };
        assert_eq!(known.as_ref(), change.before.as_ref().map(|row| &row.values), "{change:?}");
    }

    /// The values of a table, as a consumer that takes a missing column for NULL has them.
    fn values(&self, name: Option<&str>) -> Vec<(String, Value)> {
        let Some(table) = name.and_then(|name| self.tables.get(name)) else { return Vec::new() };
        let values =
            table.rows.values().flat_map(|row| table.columns.iter().cloned().zip(row.clone()));
        values.filter(|(_, value)| *value != Value::Null).collect()
    }

    fn apply_schema(&mut self, SchemaChange { table, reload, origins, .. }: &SchemaChange) {
        let Some(new) = table else { return };
        let mut table = match self.tables.remove(&new.name) {
            Some(table) if !reload => table,
            _ => Default::default(),
        };
        let columns = Vec::from_iter(new.columns.iter().map(|column| column.name.clone()));
        for row in table.rows.values_mut() {
            let old = |name| row[table.columns.iter().position(|it| it == name).unwrap()].clone();
            let value = |(index, name)| match origins.iter().find(|(at, _)| *at == index) {
                Some((_, ColumnOrigin::Added(value))) => value.clone(),
                Some((_, ColumnOrigin::Renamed(name))) => old(name),
                None => old(name),
            };
            *row = columns.iter().enumerate().map(value).collect();
        }
        if !columns.is_empty() {
            self.tables.insert(new.name.clone(), MirroredTable { columns, ..table });
        }
    }
}

impl Copies {
    fn set_feed(&mut self, version: u64, settings: Option<FeedSettings>) {
        self.batch(&[order(version, settings)]).remove(0).unwrap();
    }

    /// Turns the feed on with the default settings.
    fn mirrored(mut self) -> (Self, Mirror) {
        self.set_feed(1, Some(FeedSettings::default()));
        let mirror = Mirror::of(&self.follower);
        (self, mirror)
    }

    fn cursor(&self, start: Start) -> Cursor {
        let mut cursor = Cursor::new(start);
        read_events(&mut cursor, &self.follower).unwrap();
        cursor
    }

    fn file_pages(&self) -> Value {
        plain_rows(&open_plain(self.owner.path()), "PRAGMA page_count").rows[0][0].clone()
    }
}

/// One line per transaction, such as `Delete t 1, Insert t 2`.
fn summary(events: &[Event]) -> Vec<String> {
    let describe = |(event, order): (&Event, u64)| {
        assert_eq!(event.order, order);
        match &event.change {
            Change::Row(row) => {
                let Value::Integer(key) = row.key()[0].1 else { panic!("{row:?}") };
                format!("{:?} {} {key}", row.op, row.table.name)
            }
            Change::Schema(_) => format!("Schema {}", event.change.table().unwrap_or("-")),
        }
    };
    let transactions = events.split_inclusive(|event| event.is_last);
    transactions.map(|it| Vec::from_iter(it.iter().zip(1..).map(describe)).join(", ")).collect()
}

#[test]
fn triggers_cascades_and_replaced_rows_are_part_of_their_transaction() {
    let (mut copies, mut mirror) = Copies::with(&[
        "CREATE TABLE t(id INTEGER PRIMARY KEY, v UNIQUE)",
        "CREATE TABLE child(id INTEGER PRIMARY KEY, t REFERENCES t ON DELETE CASCADE)",
        "CREATE TRIGGER g AFTER INSERT ON t BEGIN INSERT INTO child VALUES(new.id * 10, new.id); END",
    ])
    .mirrored();
    let batch = [
        "INSERT INTO t VALUES(1, 'a'), (2, 'b')",
        "UPDATE OR REPLACE t SET v = 'a' WHERE id = 2",
        "UPDATE t SET v = v",
        "UPDATE child SET id = 21",
        "DELETE FROM t",
    ];
    copies.batch(&batch.map(|sql| transaction(&[sql])));
    let expected = [
        "Insert t 1, Insert child 10, Insert t 2, Insert child 20",
        "Delete t 1, Delete child 10, Update t 2",
        "Delete child 20, Insert child 21",
        "Delete t 2, Delete child 21",
    ];
    assert_eq!(summary(&mirror.follow(&copies.follower)), expected);
    copies.finish();
}

#[test]
fn nothing_that_is_rolled_back_appears() {
    let (mut copies, mut mirror) = Copies::with(&[T]).mirrored();
    let batch = [
        "INSERT INTO t VALUES(1, 0)",
        "INSERT INTO t VALUES(2, 0), (1, 0)",
        "INSERT INTO t VALUES(4, 0)",
        "INSERT OR ROLLBACK INTO t VALUES(3, 0), (1, 0)",
    ];
    copies.batch(&batch.map(|sql| transaction(&[sql])));
    copies.execute(&["DELETE FROM t"]);
    copies.owner.rollback().unwrap();
    copies.begin();
    for sql in [
        "INSERT INTO t VALUES(5, 0)",
        "SAVEPOINT s",
        "CREATE TABLE gone AS SELECT * FROM t",
        "DELETE FROM t",
        "ROLLBACK TO s",
        "INSERT INTO t VALUES(6, 0), (1, 0)",
        "INSERT OR FAIL INTO t VALUES(7, 0), (1, 0)",
    ] {
        assert!(!copies.try_step(&[sql]).lost);
    }
    let effects = copies.owner.finish().unwrap().effects;
    copies.replicate(effects);
    let expected = ["Insert t 1", "Insert t 4", "Insert t 5, Insert t 7"];
    assert_eq!(summary(&mirror.follow(&copies.follower)), expected);
    copies.finish();
}

#[test]
fn concurrent_transactions_appear_in_commit_order_unless_they_conflict() {
    let (mut copies, mut mirror) = Copies::with(&[T, "INSERT INTO t VALUES(9, 0)"]).mirrored();
    let mut txns = [(); 3].map(|()| Concurrent::new(&copies));
    for (id, txn) in txns.iter_mut().enumerate() {
        txn.run(&format!("INSERT INTO t VALUES({id}, 0)"));
        txn.run("UPDATE t SET v = v + 1 WHERE id = 9");
    }
    txns[1].run("SELECT v FROM t WHERE id = 9");
    assert_eq!(mirror.follow(&copies.owner), []);
    copies.batch(&[2, 1, 0].map(|index| txns[index].finish()));
    let expected = ["Insert t 2, Update t 9", "Insert t 0, Update t 9"];
    assert_eq!(summary(&mirror.follow(&copies.follower)), expected);
    copies.finish();
}

#[test]
fn schema_events_keep_a_mirror_equal() {
    let (mut copies, mut mirror) = Copies::with(&[
        "CREATE TABLE t(id INTEGER PRIMARY KEY, a, g AS (a * 2), b)",
        "INSERT INTO t(id, a, b) VALUES(1, 2, '3')",
    ])
    .mirrored();
    for (sql, expected) in [
        ("ALTER TABLE t ADD COLUMN r REAL DEFAULT 7", "Schema t"),
        ("UPDATE t SET a = 5", "Update t 1"),
        ("ALTER TABLE t RENAME COLUMN a TO c", "Schema t"),
        ("ALTER TABLE t ALTER COLUMN b TO b INTEGER", "Schema t, Read t 1"),
        ("ALTER TABLE t DROP COLUMN b", "Schema t"),
        ("UPDATE t SET r = 8", "Update t 1"),
        ("CREATE INDEX i ON t(r)", "Schema -"),
        ("CREATE TABLE u AS SELECT r AS rowid FROM t", "Schema u, Insert u 1"),
        ("ALTER TABLE t RENAME TO v", "Schema t, Schema v, Read v 1"),
        ("DROP TABLE v", "Schema v"),
        ("CREATE VIRTUAL TABLE f USING fts5(x)", "Schema -"),
    ] {
        copies.run(&[sql]);
        assert_eq!(summary(&mirror.follow(&copies.follower)), [expected], "{sql}");
        copies.swap();
    }
    copies.run(&["INSERT INTO f VALUES('x')", "CREATE TABLE IF NOT EXISTS u(x)", "ANALYZE"]);
    copies.run(&["CREATE TEMP TABLE u(x)", "INSERT INTO u VALUES(1)"]);
    assert_eq!(mirror.follow(&copies.follower), []);
    copies.finish();
}

#[test]
fn snapshot_agrees_with_sqlite_on_the_order_of_keys() {
    let values = "(-1e999), (-9223372036854775808), (-1.5), (-1), (-0.0), (9007199254740992.0),
        (9007199254740993), (9223372036854775807), (9223372036854775808.0), (''), ('1'), ('A'), ('_'),
        ('a '), ('a' || char(9)), ('B'), ('b' || char(0) || 'z'), ('b' || char(0) || 'aa'), ('😀'),
        (CAST(x'fe' AS TEXT)), (CAST(x'ff' AS TEXT)), (x''), (x'41'), (x'61')";
    for (decltype, key) in [
        ("", "a, b"),
        ("COLLATE NOCASE", "b DESC, a"),
        ("COLLATE NOCASE", "a COLLATE RTRIM DESC, b"),
        ("REAL", "a COLLATE NOCASE, a DESC, b DESC"),
    ] {
        let (mut copies, _) = Copies::with(&[
            &format!("CREATE TABLE t(n, a {decltype}, b, PRIMARY KEY({key})) WITHOUT ROWID"),
            &format!("REPLACE INTO t SELECT 0, * FROM (VALUES {values}), (VALUES (1), (2))"),
        ])
        .mirrored();
        // Each row is the boundary once, while all rows change.
        let mut snapshot = Snapshot::new(1);
        let mut mirror = loop {
            if !snapshot.cursor.holds_rows() {
                copies.run(&["UPDATE t SET n = n + 1"]);
            }
            if let Some(mirror) = snapshot.step(&copies.follower, usize::MAX) {
                break mirror;
            }
        };
        // The comparison cannot read invalid text.
        copies.run(&["DELETE FROM t WHERE hex(a) IN ('FE', 'FF')"]);
        mirror.follow(&copies.owner);
    }
}

#[test]
fn snapshot_survives_a_migration_after_any_of_its_items() {
    let migrations = [
        "CREATE TABLE z(x, k PRIMARY KEY DESC) WITHOUT ROWID; INSERT INTO z SELECT * FROM m;
         DROP TABLE m; ALTER TABLE z RENAME TO m",
        "ALTER TABLE m RENAME TO a; ALTER TABLE w RENAME TO m",
        "ALTER TABLE m RENAME TO z; DROP TABLE w",
        "ALTER TABLE w DROP x; ALTER TABLE w RENAME k TO j; ALTER TABLE w ADD y DEFAULT 7;
         UPDATE w SET y = 8",
        "UPDATE m SET rowid = iif(k = 1, 9, -k); UPDATE w SET k = iif(k = 1, 9, -k)",
        "ALTER TABLE m ALTER COLUMN x TO x TEXT",
        "VACUUM",
    ];
    for migration in migrations {
        let (mut copies, _) = Copies::with(&[
            "CREATE TABLE m(x, k PRIMARY KEY)",
            "CREATE TABLE w(x, k PRIMARY KEY) WITHOUT ROWID",
            "INSERT INTO m(rowid, x, k) VALUES (4, 0, 1), (5, 0, 2), (6, 0, 3)",
            "INSERT INTO w SELECT * FROM m",
        ])
        .mirrored();
        let mut snapshots = Vec::new();
        for last in [0, usize::MAX] {
            for steps in 1..=9 {
                let mut snapshot = Snapshot::new(1);
                assert!((0..steps).all(|_| snapshot.step(&copies.owner, last).is_none()));
                snapshots.push((snapshot, last));
            }
        }
        copies.run(&Vec::from_iter(migration.split(';')));
        for (mut snapshot, last) in snapshots {
            let mirror = (0..200).find_map(|_| snapshot.step(&copies.follower, last));
            assert_eq!(mirror.unwrap().follow(&copies.owner), [], "{migration}");
        }
    }
}

#[test]
fn results_have_the_position_of_their_own_transaction_within_a_batch() {
    let (mut copies, mut mirror) = Copies::with(&[T]).mirrored();
    let batch = ["INSERT INTO t VALUES(1, 0), (2, 0)", "SELECT 1", "DELETE FROM t"].map(|sql| {
        let mut work = transaction(&[sql]);
        work.wants_feed_position = true;
        work
    });
    let mut results = Vec::from_iter(copies.batch(&batch).into_iter().map(Result::unwrap));
    results.push(read_request(&copies.follower, &batch[1]).unwrap());
    let events = mirror.follow(&copies.follower);
    let positions = results.iter().map(|rows| **rows[0].feed_position.as_ref().unwrap());
    assert_eq!(Vec::from_iter(positions), [1, 1, 3, 3].map(|index| events[index].position));
}

#[test]
fn rows_without_a_key_keep_their_identity_across_a_vacuum() {
    let rows = "INSERT INTO n VALUES('a'), ('b'), ('c')";
    let (mut copies, mut mirror) = Copies::with(&["CREATE TABLE n(v)", rows]).mirrored();
    for sql in ["DELETE FROM n WHERE v = 'a'", "VACUUM", "UPDATE n SET v = 'd' WHERE v = 'c'"] {
        copies.run(&[sql]);
    }
    assert_eq!(summary(&mirror.follow(&copies.follower)), ["Delete n 1", "Update n 3"]);
}

#[test]
fn large_transaction_resumes_after_any_of_its_events() {
    let (mut copies, mut mirror) = spooling(&[T]).mirrored();
    let large = "INSERT INTO t VALUES(0, randomblob(3000000))";
    copies.run_large(&[
        &fill("t", "i, randomblob(400)", 9_000),
        large,
        "DELETE FROM t WHERE id < 2",
    ]);
    let events = mirror.follow(&copies.follower);
    assert_eq!((events.len(), summary(&events).len()), (9_003, 1));
    for index in [0, 150, 8_999, 9_000, 9_001, 9_002] {
        let position = events[index].position.to_string().parse().unwrap();
        let rest = read_events(&mut Cursor::new(Start::After(position)), &copies.owner).unwrap();
        assert!(rest == events[index + 1..], "after event {index}");
    }
    #[cfg(target_os = "linux")]
    assert_eq!(copies.spool_files(), 0);
    copies.finish();
}

#[test]
fn pruning_bounds_the_file_and_never_reuses_a_position() {
    let mut copies = Copies::with(&[T, "INSERT INTO t VALUES(1, 0)"]);
    copies.set_feed(1, Some(FeedSettings { max_bytes: 100_000, ..FeedSettings::default() }));
    let (mut stalled, mut mirror) = (copies.cursor(Start::Now), Mirror::of(&copies.owner));
    let mut sequence = 0;
    for _ in 0..30 {
        copies.batch(&vec![transaction(&["UPDATE t SET v = randomblob(1000)"]); 10]);
        for event in mirror.follow(&copies.follower) {
            sequence += 1;
            assert_eq!(event.position.sequence(), sequence);
        }
    }
    assert!(matches!(copies.file_pages(), Value::Integer(..35)), "{:?}", copies.file_pages());
    assert_eq!(read_events(&mut stalled, &copies.follower), Err(FeedError::Pruned));
    let kept = read_events(&mut Cursor::new(Start::Earliest), &copies.follower).unwrap();
    assert!((18..25).contains(&kept.len()), "{}", kept.len());

    // A transaction that exceeds the limit succeeds, and is reported as pruned.
    copies.run(&["UPDATE t SET v = randomblob(200000)"]);
    assert_eq!(read_events(&mut mirror.cursor, &copies.follower), Err(FeedError::Pruned));
    copies.finish();
}

#[test]
fn deletes_work_over_the_quota_and_do_not_enlarge_a_file_on_a_full_disk() {
    let (mut copies, mut mirror) =
        Copies::with(&[T, &fill("t", "i, randomblob(3000)", 200)]).mirrored();
    copies.limits.quota_bytes = Some(100_000);
    copies.run(&["DELETE FROM t WHERE id <= 100"]);
    assert_eq!(mirror.follow(&copies.follower).len(), 100);

    let pages = copies.file_pages();
    copies.limits.room_bytes = 0;
    for id in 101..=200 {
        copies.run(&[&format!("DELETE FROM t WHERE id = {id}")]);
    }
    assert_eq!(copies.file_pages(), pages);
    copies.finish();
}

#[test]
fn events_give_way_if_the_disks_have_no_room_to_write_them_into_free_pages() {
    let (mut copies, mut mirror) =
        Copies::with(&[T, &fill("t", "i, randomblob(3000)", 300)]).mirrored();
    (copies.limits.room_bytes, copies.limits.reuse_room_bytes) = (0, 500_000);
    copies.run(&["DELETE FROM t WHERE id <= 50"]);
    assert_eq!(mirror.follow(&copies.follower).len(), 50);

    let limits = SqlLimits { measures_footprint: true, ..copies.limits };
    let delete = transaction(&["DELETE FROM t WHERE id <= 150"]);
    let executed = copies.owner.execute(&[delete], &limits).unwrap();
    let needed = executed.effects.len() as u64 + executed.footprint.unwrap().wal_bytes;
    assert!(needed <= limits.reuse_room_bytes, "{needed}");
}

#[test]
fn feed_counts_neither_towards_the_size_of_a_transaction_nor_against_scarce_space() {
    let (mut copies, mut mirror) = spooling(&[T]).mirrored();
    copies.run_large(&[&fill("t", "i, randomblob(3000)", 1_000)]);
    copies.limits.spool_bytes = 100_000;
    copies.run_large(&["DELETE FROM t WHERE id <= 500"]);
    assert_eq!(mirror.follow(&copies.follower).len(), 1_500);

    let pages = copies.file_pages();
    copies.limits.room_bytes = 5_000_000;
    copies.run(&["DELETE FROM t"]);
    assert_eq!(read_events(&mut mirror.cursor, &copies.follower), Err(FeedError::Pruned));
    assert_eq!(copies.file_pages(), pages);
    copies.finish();
}

#[test]
fn removing_a_large_feed_writes_few_pages() {
    let (mut copies, _) = spooling(&[T]).mirrored();
    copies.run_large(&[&fill("t", "i, randomblob(3000)", 3_000)]);
    let limits = SqlLimits { measures_footprint: true, room_bytes: 0, ..copies.limits };
    for removal in [order(9, None), transaction(&["UPDATE t SET v = 0 WHERE id = 1"])] {
        let footprint = copies.owner.execute(&[removal], &limits).unwrap().footprint.unwrap();
        assert!(footprint.free_page_bytes > 8_000_000, "{footprint:?}");
        assert!(footprint.wal_bytes < 100_000, "{footprint:?}");
        copies.owner.rollback().unwrap();
    }
}

#[test]
fn feed_does_not_use_up_the_quota_whatever_the_size_of_its_records() {
    for bytes in [10, 700, 1_050, 2_100, 40_000] {
        let (mut copies, _) = Copies::with(&[T, "INSERT INTO t VALUES(1, 0)"]).mirrored();
        copies.limits.quota_bytes = Some(150_000);
        let update = transaction(&[&format!("UPDATE t SET v = randomblob({bytes})")]);
        copies.batch(&vec![update; 500_000 / (bytes + 50)]);
        copies.run(&["INSERT INTO t VALUES(2, randomblob(20000))"]);
        copies.rejects(
            &["INSERT INTO t VALUES(3, randomblob(400000))"],
            SqlErrorKind::Quota,
            "quota",
        );
    }
}

#[test]
fn other_tables_a_pause_or_a_restore_begin_another_history() {
    let mut copies = Copies::with(&[T, "CREATE TABLE other(v)"]);
    let only_t = FeedSettings { tables: vec!["T".to_owned()], ..FeedSettings::default() };
    copies.set_feed(2, Some(only_t.clone()));
    let mut cursor = copies.cursor(Start::Now);
    // An owner with an older configuration changes nothing, and other limits keep the feed.
    copies.set_feed(1, None);
    copies.set_feed(3, Some(FeedSettings { max_age_seconds: 600, ..only_t.clone() }));
    copies.run(&["INSERT INTO t VALUES(1, 0)", "INSERT INTO other VALUES(0)", "DROP TABLE other"]);
    assert_eq!(summary(&read_events(&mut cursor, &copies.follower).unwrap()), ["Insert t 1"]);

    let file = copies.dir.path().join("restored.db");
    open_plain(copies.owner.path()).execute("VACUUM INTO ?", [file.to_str()]).unwrap();
    crate::adopt(&file, true).unwrap();
    let restored = SqliteEngine::open(&file).unwrap();
    assert_eq!(read_events(&mut cursor, &restored), Err(FeedError::OtherHistory));

    for (version, settings) in [(4, Some(FeedSettings::default())), (5, None), (6, Some(only_t))] {
        copies.set_feed(version, settings);
        copies.run(&["UPDATE t SET v = v + 1"]);
        assert_eq!(read_events(&mut cursor, &copies.follower), Err(FeedError::OtherHistory));
    }
    copies.finish();
}

#[test]
fn position_on_a_lost_fork_is_not_continued() {
    let (mut copies, mut mirror) = Copies::with(&[T]).mirrored();
    let mut write = |copy: fn(&mut Copies) -> &mut SqliteEngine, index, sql| {
        copy(&mut copies).execute(&[transaction(&[sql])], &default_limits()).unwrap();
        copy(&mut copies).commit(at(index), &[]).unwrap();
    };
    write(|it| &mut it.owner, 3, "INSERT INTO t VALUES(1, 'lost')");
    write(|it| &mut it.follower, 3, "INSERT INTO t VALUES(1, 'kept')");
    write(|it| &mut it.follower, 4, "INSERT INTO t VALUES(2, 'kept')");
    mirror.follow(&copies.owner);
    assert_eq!(read_events(&mut mirror.cursor, &copies.follower), Err(FeedError::OtherHistory));
}

#[test]
fn clients_can_neither_read_nor_change_the_table() {
    let (mut copies, _) = Copies::with(&[T]).mirrored();
    for sql in [
        "SELECT * FROM _quorate_changes",
        "DELETE FROM _quorate_changes",
        "INSERT INTO _quorate_changes VALUES(?1, ?2, ?3)",
        "DROP TABLE _quorate_changes",
        "CREATE INDEX i ON _quorate_changes(body)",
    ] {
        copies.run(&["INSERT INTO t(v) VALUES(1)"]);
        copies.refused(&[sql]);
    }
    assert_eq!(query(&copies.follower, "SELECT name FROM sqlite_schema"), [[text("t")]]);
}

/// The protection of the reserved tables must not depend on how a query refers to their columns.
#[test]
fn authorizer_is_asked_about_every_table_of_a_query() {
    use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
    let mut conn = rusqlite::Connection::open_in_memory().unwrap();
    conn.execute_batch("CREATE TABLE t (v); CREATE TABLE other (v)").unwrap();
    let deny_whole_table = |context: AuthContext<'_>| match context.action {
        AuthAction::Read { table_name: "t", column_name: "" } => Authorization::Deny,
        _ => Authorization::Allow,
    };
    conn.authorizer(Some(deny_whole_table)).unwrap();
    assert!(conn.prepare("SELECT v FROM other").is_ok());
    assert!(conn.prepare("SELECT v FROM t").is_err());
}

#[test]
fn no_statement_reads_the_feed() {
    let (copies, _) = Copies::with(&[T]).mirrored();
    for statement in [
        Statement::with("SELECT * FROM _quorate_changes_after(?)", [Value::Null]),
        Statement::with("SELECT * FROM _quorate_changes_after(?)", [Value::Integer(0)]),
        Statement::new("SELECT * FROM _quorate_changes_snapshot()"),
    ] {
        let error = read_request(&copies.owner, &Work::new(vec![statement])).unwrap_err();
        assert!(error.message.contains("no such table"), "{error}");
    }
}
