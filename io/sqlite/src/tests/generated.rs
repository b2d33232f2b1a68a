//! Random schemas and statements must give identical content on three copies: one that executes
//! them, one that applies each entry, and one that applies many at a time with restarts in between.
//! With an even seed the change feed is on, and a mirror that is built from it must be equal too.
//! So must one from a snapshot that is read between the batches, with interruptions.
//!
//! `QUORATE_ENGINE_SEEDS` sets the number of seeds, and `QUORATE_ENGINE_SEED` the first one.

use std::fmt::Write as _;

use quorate_engine::feed::FeedSettings;

use super::feed::{Mirror, Snapshot, order};
use super::*;
use quorate_system::test_rng::TestRng;
/// The columns that every randomly created table has.
const COLUMNS: [&str; 4] = ["k", "u", "n", "x"];

struct SqlGenerator {
    rng: TestRng,
    tables: Vec<String>,
    serial: usize,
    full_text: bool,
}

impl SqlGenerator {
    fn table(&mut self) -> String {
        let index = self.rng.below(self.tables.len());
        self.tables[index].clone()
    }

    fn column(&mut self) -> &'static str {
        self.rng.pick(&COLUMNS)
    }

    fn value(&mut self) -> String {
        let small = self.rng.below(12);
        match self.rng.below(18) {
            14 => format!("json('[{}]')", small % 3),
            15 => format!("'[{}]'", small % 3),
            16 => format!("{small} / 3.0"),
            17 => self.rng.pick(&["-0.0", "1e18", "9007199254740993", "json_quote(1)"]).into(),
            0 => "NULL".into(),
            1..=4 => small.to_string(),
            5 => format!("{small}.5"),
            6 => format!("{small}.0"),
            7 => format!("'t{small}'"),
            8 => format!("'T{small}'"),
            9 => format!("x'0{:x}ff'", small.min(15)),
            10 => "random()".into(),
            11 => format!("randomblob({})", small * 20),
            12 => "datetime('now', 'subsec')".into(),
            _ => format!("'{small}'"),
        }
    }

    /// A deterministic expression for a generated column or an index.
    fn expression(&mut self) -> String {
        let column = self.column();
        // JSON cannot hold BLOBs. `iif` passes the subtype of other values on.
        let json = format!("iif(typeof({column}) = 'blob', 0, {column})");
        match self.rng.below(9) {
            0 => format!("json_array({json})"),
            1 => format!("json_object('k', {json})"),
            2 => format!("json_set('{{}}', '$.k', {json})"),
            3 => format!("sin({column}) + pow(n, 0.3)"),
            4 => format!("atan2({column}, -1)"),
            5 => format!("{column} || ''"),
            6 => format!("quote({column}) || typeof(n)"),
            7 => format!("{column} / 2"),
            _ => column.to_owned(),
        }
    }

    /// A schema change that adds something for each copy to compute, or changes a constraint.
    fn computed_schema(&mut self) -> String {
        self.serial += 1;
        let (table, column, serial) = (self.table(), self.column(), self.serial);
        let (expression, unique) = (self.expression(), self.rng.pick(&["", "", "UNIQUE "]));
        let alter = match self.rng.below(11) {
            0 | 1 => return format!("CREATE {unique}INDEX i{serial} ON {table}({expression})"),
            2 | 3 => {
                let filter = format!("length({expression}) % 4 < 2");
                return format!(
                    "CREATE {unique}INDEX i{serial} ON {table}({column}) WHERE {filter}"
                );
            }
            4 => format!("ADD COLUMN a{serial} AS ({expression})"),
            5 => format!("ADD COLUMN a{serial} REAL NOT NULL DEFAULT 1 CHECK (a{serial} > 0)"),
            // Holds only on a connection that has not inserted rowid 1 last.
            6 => "ADD CONSTRAINT c CHECK (last_insert_rowid() <> 1)".to_owned(),
            7 => "DROP CONSTRAINT c".to_owned(),
            8 => format!("ALTER COLUMN {column} SET NOT NULL"),
            9 => format!("ALTER COLUMN {column} DROP NOT NULL"),
            _ => return "INSERT INTO ft(ft, rank) VALUES('merge', -4)".to_owned(),
        };
        format!("ALTER TABLE {table} {alter}")
    }

    fn condition(&mut self) -> String {
        let column = self.column();
        match self.rng.below(5) {
            0 => format!("{column} IS NULL"),
            1 => format!("{column} = {}", self.value()),
            2 => format!("{column} < {}", self.rng.below(12)),
            3 => format!("abs(random()) % 3 = 0 OR {column} = 1"),
            _ => format!("{column} LIKE 't%'"),
        }
    }

    fn conflict_clause(&mut self) -> &'static str {
        const CLAUSES: [&str; 8] =
            ["", "", "", "OR REPLACE ", "OR IGNORE ", "OR FAIL ", "OR ROLLBACK ", "OR ABORT "];
        self.rng.pick(&CLAUSES)
    }

    fn create(&mut self) -> String {
        self.serial += 1;
        let name = format!("t{}", self.serial);
        let on_conflict = self.rng.pick(&["", "", " ON CONFLICT REPLACE", " ON CONFLICT IGNORE"]);
        let key = match self.rng.below(7) {
            0 => "k INTEGER PRIMARY KEY".to_owned(),
            1 => "k INTEGER PRIMARY KEY AUTOINCREMENT".to_owned(),
            2 => format!("k TEXT PRIMARY KEY{on_conflict}"),
            3 => "k INTEGER PRIMARY KEY DESC".to_owned(),
            4 => "k TEXT COLLATE NOCASE PRIMARY KEY".to_owned(),
            _ => "k".to_owned(),
        };
        let no_rowid =
            key.contains("PRIMARY KEY") && !key.contains("AUTOINCREMENT") && self.rng.one_in(3);
        let unique =
            self.rng.pick(&["", " UNIQUE", " UNIQUE ON CONFLICT REPLACE", " NOT NULL DEFAULT 3"]);
        let number =
            self.rng.pick(&["", " INT", " REAL", " NUMERIC", " TEXT", " REAL DEFAULT (random())"]);
        let mut extra = String::new();
        if self.rng.one_in(3) {
            extra.push_str(", g AS (n || 'v'), s AS (coalesce(u, 0) + 1) STORED");
        }
        for number in 0..self.rng.below(3) {
            let affinity = self.rng.pick(&["", "TEXT", "REAL", "INT"]);
            let kind = self.rng.pick(&["STORED", "STORED", "STORED UNIQUE", "VIRTUAL UNIQUE"]);
            let _ = write!(extra, ", e{number} {affinity} AS ({}) {kind}", self.expression());
        }
        if self.rng.one_in(2) {
            let parent = self.table();
            let action = self.rng.pick(&["CASCADE", "SET NULL", "SET DEFAULT", "NO ACTION"]);
            let when = self.rng.pick(&["", " DEFERRABLE INITIALLY DEFERRED"]);
            let _ = write!(
                extra,
                ", p REFERENCES {parent}(u) ON DELETE {action} ON UPDATE {action}{when}"
            );
        }
        self.tables.push(name.clone());
        let end = if no_rowid { " WITHOUT ROWID" } else { "" };
        format!("CREATE TABLE {name}({key}, u{unique}, n{number}, x{extra}){end}")
    }

    fn trigger(&mut self) -> String {
        self.serial += 1;
        let (table, other) = (self.table(), self.table());
        let when = self.rng.pick(&["BEFORE", "AFTER"]);
        let event = self.rng.pick(&["INSERT", "UPDATE", "DELETE"]);
        let row = if event == "DELETE" { "OLD" } else { "NEW" };
        let body = match self.rng.below(4) {
            0 => format!(
                "INSERT OR IGNORE INTO {other}(k, u, x) VALUES({row}.n, random() % 50, {row}.x)"
            ),
            1 => format!("UPDATE OR IGNORE {other} SET x = {row}.k WHERE u = {row}.u"),
            2 => format!("DELETE FROM {other} WHERE n = {row}.n"),
            _ => format!("SELECT RAISE(IGNORE) WHERE {row}.n = 3"),
        };
        format!("CREATE TRIGGER g{} {when} {event} ON {table} BEGIN {body}; END", self.serial)
    }

    fn schema(&mut self) -> String {
        let table = self.table();
        match self.rng.below(18) {
            15 => format!("ALTER TABLE {table} DROP COLUMN a{}", self.rng.below(self.serial + 1)),
            16 => {
                self.serial += 1;
                let from = self.rng.below(self.serial);
                format!("ALTER TABLE {table} RENAME COLUMN a{from} TO a{}", self.serial)
            }
            17 => "REINDEX".into(),
            0..=2 => self.create(),
            3 => self.trigger(),
            4 => {
                self.serial += 1;
                let column = self.column();
                let unique = self.rng.pick(&["", "UNIQUE "]);
                format!("CREATE {unique}INDEX i{} ON {table}({column}, n)", self.serial)
            }
            5 => {
                self.serial += 1;
                let name = format!("c{}", self.serial);
                self.tables.push(name.clone());
                format!(
                    "CREATE TABLE {name} AS SELECT k, u, n, x, random() AS r FROM {table} LIMIT 20"
                )
            }
            6 => {
                self.serial += 1;
                let default = self.rng.below(9);
                format!("ALTER TABLE {table} ADD COLUMN a{} DEFAULT {default}", self.serial)
            }
            7 if self.tables.len() > 3 => {
                let name = format!("r{}", self.serial);
                self.serial += 1;
                self.tables.retain(|known| *known != table);
                self.tables.push(name.clone());
                format!("ALTER TABLE {table} RENAME TO {name}")
            }
            8 if self.tables.len() > 3 => {
                self.tables.retain(|known| *known != table);
                format!("DROP TABLE {table}")
            }
            9 => "ANALYZE".into(),
            10 => format!("PRAGMA default_foreign_keys = {}", self.rng.pick(&["ON", "OFF"])),
            11 => "PRAGMA defer_foreign_keys = ON".into(),
            12 => format!("PRAGMA user_version = {}", self.rng.below(99)),
            13 => format!("CREATE TABLE IF NOT EXISTS {table}(other)"),
            _ if !self.full_text => {
                self.full_text = true;
                "CREATE VIRTUAL TABLE ft USING fts5(x, prefix=2)".into()
            }
            _ => "INSERT INTO ft(ft) VALUES('optimize')".into(),
        }
    }

    fn write(&mut self) -> String {
        let (table, conflict) = (self.table(), self.conflict_clause());
        match self.rng.below(12) {
            0..=3 => {
                let rows: Vec<String> = (0..=self.rng.below(4))
                    .map(|_| {
                        let values: Vec<String> = (0..4).map(|_| self.value()).collect();
                        format!("({})", values.join(", "))
                    })
                    .collect();
                format!("INSERT {conflict}INTO {table}(k, u, n, x) VALUES{}", rows.join(", "))
            }
            4 => {
                let (other, filter) = (self.table(), self.condition());
                format!(
                    "INSERT {conflict}INTO {table}(k, u, n, x) SELECT k, u, x, n FROM {other} WHERE {filter}"
                )
            }
            5 | 6 => {
                let (column, value) = (self.column(), self.value());
                format!(
                    "UPDATE {conflict}{table} SET {column} = {value} WHERE {}",
                    self.condition()
                )
            }
            7 => {
                let column = self.column();
                format!("UPDATE {conflict}{table} SET {column} = {column} + 1, x = k")
            }
            8 => format!("DELETE FROM {table} WHERE {}", self.condition()),
            9 if self.full_text => match self.rng.below(4) {
                0 => format!("INSERT INTO ft SELECT x FROM {table}"),
                1 => "DELETE FROM ft WHERE rowid % 4 = 1".into(),
                2 => format!("UPDATE ft SET x = {} WHERE rowid % 5 = 2", self.value()),
                _ => format!(
                    "INSERT INTO ft VALUES('word{} and {}')",
                    self.rng.below(30),
                    self.rng.below(9)
                ),
            },
            10 => format!(
                "INSERT INTO {table}(k, u, n) VALUES({}, {}, 1) ON CONFLICT DO UPDATE SET n = coalesce(n, 0) + 1",
                self.value(),
                self.value()
            ),
            11 if self.rng.one_in(4) => {
                format!("UPDATE sqlite_sequence SET seq = seq + {} ", self.rng.below(5))
            }
            _ => format!("INSERT {conflict}INTO {table}(x) VALUES({})", self.value()),
        }
    }

    fn transaction(&mut self) -> Work {
        let statements = (0..=self.rng.below(4))
            .map(|_| {
                let sql = match self.rng.below(60) {
                    0 => format!("PRAGMA default_foreign_keys = {}", self.rng.below(2)),
                    1..=10 => self.schema(),
                    11..=14 => self.computed_schema(),
                    _ => self.write(),
                };
                // SQLite treats some of these spaces as part of a name.
                let spaces = ["", "", "", " ", "\n", "\u{a0}", "\t\u{3000}"];
                let (before, after) = (self.rng.pick(&spaces), self.rng.pick(&spaces));
                Statement::new(format!("{before}{sql}{after}"))
            })
            .collect();
        Work::new(statements)
    }
}

struct CopySet {
    dir: TempDir,
    owner: SqliteEngine,
    follower: SqliteEngine,
    lagging: SqliteEngine,
    pending: Vec<Effect>,
    mirror: Option<Mirror>,
    index: u64,
    counts: [usize; 2],
    /// The number of interactive transactions that were finished.
    finished: usize,
}

impl CopySet {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let create = |name| SqliteEngine::create(&dir.path().join(name)).unwrap();
        let (owner, follower, lagging) = (create("a.db"), create("b.db"), create("c.db"));
        let (pending, mirror) = (Vec::new(), None);
        Self {
            dir,
            owner,
            follower,
            lagging,
            pending,
            mirror,
            index: 0,
            counts: [0; 2],
            finished: 0,
        }
    }

    fn batch(&mut self, batch: &[Work], interactive: bool) {
        let limits = SqlLimits { effect_bytes: 20_000, ..SqlLimits::default() };
        let executed = match interactive {
            true => self.steps(batch, &limits),
            false => self.owner.execute(batch, &limits).unwrap(),
        };
        for outcome in &executed.outcomes {
            self.counts[usize::from(outcome.result.is_err())] += 1;
            if let Err(error) = &outcome.result {
                assert_ne!(error.kind, SqlErrorKind::Engine, "{error}");
            }
        }
        if executed.effects.is_empty() {
            return;
        }
        self.index += 1;
        let effect = Effect { at: at(self.index), effects: executed.effects };
        self.owner.commit(effect.at, &[]).unwrap();
        self.follower.apply(std::slice::from_ref(&effect), &[]).unwrap_or_else(|fault| {
            panic!("{fault}\n{batch:#?}");
        });
        let same = self.owner.content_hash().unwrap() == self.follower.content_hash().unwrap();
        assert!(same, "differs after {batch:#?}");
        self.pending.push(effect);
        self.mirror.as_mut().map(|mirror| mirror.follow(&self.follower));
    }

    /// Runs the transactions as steps of one interactive transaction, continuing after failed
    /// steps.
    fn steps(&mut self, batch: &[Work], limits: &SqlLimits) -> ExecuteResult {
        self.owner.begin(limits).unwrap();
        for statements in batch {
            let result = self.owner.step(statements).unwrap();
            if let Some(error) = result.outcome.error() {
                assert_ne!(error.kind, SqlErrorKind::Engine, "{error}");
                assert!(error.statement < statements.statements().len());
            }
            if result.lost {
                return ExecuteResult {
                    footprint: None,
                    outcomes: Vec::new(),
                    effects: Vec::new().into(),
                    ends: Vec::new(),
                    spooled: 0,
                };
            }
        }
        self.finished += 1;
        self.owner.finish().unwrap()
    }

    fn catch_up(&mut self, rng: &mut TestRng) {
        self.lagging.apply(&self.pending, &[]).unwrap();
        self.pending.clear();
        let expected = dump(&self.owner);
        for copy in [&self.owner, &self.follower, &self.lagging] {
            assert_eq!(dump(copy), expected);
            assert_eq!(query(copy, "PRAGMA integrity_check"), [[text("ok")]]);
        }
        assert_eq!(self.lagging.content_hash().unwrap(), self.owner.content_hash().unwrap());
        if self.mirror.is_some() {
            assert_eq!(Mirror::of(&self.lagging).follow(&self.owner), []);
        }
        if rng.one_in(2) {
            reopen(&mut self.lagging);
        }
        match rng.below(4) {
            0 => std::mem::swap(&mut self.owner, &mut self.follower),
            1 => std::mem::swap(&mut self.owner, &mut self.lagging),
            2 => reopen(&mut self.owner),
            _ => {}
        }
    }
}

fn run(seed: u64, batches: usize) -> [usize; 2] {
    let mut generator =
        SqlGenerator { rng: TestRng(seed), tables: Vec::new(), serial: 0, full_text: false };
    let mut copies = CopySet::new();
    if seed.is_multiple_of(2) {
        copies.batch(&[order(1, Some(FeedSettings::default()))], false);
        copies.mirror = Some(Mirror::of(&copies.owner));
    }
    let create = "CREATE TABLE t0(k INTEGER PRIMARY KEY AUTOINCREMENT, u UNIQUE, n, x)";
    copies.batch(&[transaction(&[create])], false);
    generator.tables.push("t0".into());
    let (mut snapshot, mut reader_rng) = (Snapshot::new(4), TestRng(!seed));
    for round in 1..=batches {
        let batch: Vec<Work> =
            (0..=generator.rng.below(5)).map(|_| generator.transaction()).collect();
        let interactive = generator.rng.one_in(3);
        copies.batch(&batch, interactive);
        if generator.rng.one_in(8) {
            copies.owner.execute(&batch, &SqlLimits::default()).unwrap();
            copies.owner.rollback().unwrap();
            copies.owner.begin(&SqlLimits::default()).unwrap();
            copies.owner.step(&batch[0]).unwrap();
            copies.owner.rollback().unwrap();
        }
        if generator.rng.one_in(6) {
            copies.catch_up(&mut generator.rng);
        } else if generator.rng.one_in(5) {
            std::mem::swap(&mut copies.owner, &mut copies.follower);
        }
        // The last round completes the snapshot.
        while copies.mirror.is_some() && (round == batches || !reader_rng.one_in(4)) {
            let last = if reader_rng.one_in(4) { 1 } else { usize::MAX };
            if let Some(mut mirror) = snapshot.step(&copies.follower, last) {
                mirror.follow(&copies.owner);
                snapshot = Snapshot::new(4);
                break;
            }
        }
        // Stop writing to tables that were dropped or never created.
        let existing = query(&copies.owner, "SELECT name FROM sqlite_schema WHERE type = 'table'");
        generator.tables.retain(|table| existing.contains(&vec![text(table)]));
        generator.full_text = existing.contains(&vec![text("ft")]);
        if generator.tables.is_empty() {
            let serial = generator.serial;
            let create = format!("CREATE TABLE e{serial}(k, u UNIQUE, n, x)");
            copies.batch(&[transaction(&[&create])], false);
            generator.tables.push(format!("e{serial}"));
        }
    }
    copies.catch_up(&mut generator.rng);
    assert!(copies.dir.path().exists());
    assert!(copies.finished > 0, "no interactive transaction was finished");
    copies.counts
}

fn from_environment(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

#[test]
fn random_workloads_keep_three_copies_identical() {
    let first = from_environment("QUORATE_ENGINE_SEED", 1);
    let count = from_environment("QUORATE_ENGINE_SEEDS", 12);
    let mut counts = [0; 2];
    for seed in first..first + count {
        let result = std::panic::catch_unwind(|| run(seed, 60));
        let [ok, failed] = result.unwrap_or_else(|_| panic!("QUORATE_ENGINE_SEED={seed}"));
        counts[0] += ok;
        counts[1] += failed;
    }
    println!("{} transactions done, {} refused", counts[0], counts[1]);
    assert!(counts[0] > counts[1] / 2, "too few transactions succeeded: {counts:?}");
}
