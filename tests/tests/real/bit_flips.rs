//! Flips random bits in the live files of three nodes, one at a time, under writes and with
//! continuous backup. `QUORATE_FLIPS` sets their number and `QUORATE_FLIP_SEED` the seed. Run with
//! `--nocapture` to see how each was detected.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, RwLock};
use std::time::Duration;

use quorate_tests::{
    CheckOutput as _, Lab, Node, Running, await_rows, edit_copy, eventually, files_under,
    under_load, with_database_on,
};
use serde_json::{Value, json};

const ROWS: u64 = 300;
const DEADLINE: Duration = Duration::from_secs(120);
const PAGE_BYTES: usize = 4096;
const WAL_HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;

/// Log messages that report damage, and the name of each mechanism. The first match counts.
const DETECTIONS: &[(&str, &str)] = &[
    ("records of the log are lost", "log checksum; rejoined under a new identity"),
    ("log entry is unreadable", "log checksum, when the entry was read"),
    ("log store corruption detected", "log checksum at startup; repaired in place"),
    ("fails its checksum", "page checksum; copy replaced"),
    ("the database file is corrupt", "WAL check at startup; copy replaced"),
    ("snapshot transfer", "other check of the copy; copy replaced"),
];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Target {
    Database,
    Wal,
    Log,
}

/// A pseudo-random number that depends only on `parts`.
fn random(parts: &[u64]) -> u64 {
    let bytes: Vec<u8> = parts.iter().flat_map(|part| part.to_le_bytes()).collect();
    u64::from_le_bytes(*blake3::hash(&bytes).as_bytes().first_chunk().expect("32 bytes"))
}

fn pick<T: Clone>(items: &[T], random: u64) -> Option<T> {
    items.get(usize::try_from(random.checked_rem(items.len() as u64)?).ok()?).cloned()
}

/// The only right value of a row after the write `version`, so that any read can be checked.
fn value(id: u64, version: u64) -> String {
    blake3::hash(format!("{id} {version}").as_bytes()).to_hex().repeat(3)
}

/// The expected content: the version of each row, and the row that each write copied.
#[derive(Default)]
struct Model {
    versions: BTreeMap<u64, u64>,
    copied: Vec<(u64, u64)>,
}

impl Model {
    const CONTENT: &str = "SELECT 0, id, version, value FROM kv UNION ALL \
                           SELECT write, id, version, value FROM copied ORDER BY 1, 2";

    fn rows(&self) -> Value {
        let current = self.versions.iter().map(|(id, version)| (0, (*id, *version)));
        let all = current.chain((1..).zip(self.copied.iter().copied()));
        all.map(|(write, (id, version))| json!([write, id, version, value(id, version)])).collect()
    }

    /// Copies one row with `INSERT … SELECT` and updates another. Repeating it changes nothing.
    fn write(&mut self, nodes: &RwLock<Vec<Node>>) {
        let write = self.copied.len() as u64 + 1;
        let (source, id) = (random(&[write, 0]) % ROWS, random(&[write, 1]) % ROWS);
        let body = json!({ "statements": [
            { "sql": "INSERT OR IGNORE INTO copied SELECT ?, * FROM kv WHERE id = ?", "args": [write, source] },
            { "sql": "UPDATE kv SET version = ?1, value = ?2 WHERE id = ?3 AND version < ?1",
              "args": [write, value(id, write), id] },
        ]});
        let mut attempt = usize::try_from(write).expect("a small number");
        eventually("the write is acknowledged", DEADLINE, || {
            attempt += 1;
            nodes.read().expect("a lock")[attempt % 3].post_ok("/db/demo/execute", &body)
        });
        self.copied.push((source, self.versions[&source]));
        self.versions.insert(id, write);
    }
}

/// Reads a range of rows, and panics if a value is wrong. Errors are allowed: nodes restart.
fn check_read(node: &Node, round: u64) {
    let from = random(&[round]) % ROWS;
    let order = if round.is_multiple_of(2) { "id" } else { "value" };
    let sql = format!("SELECT id, version, value FROM kv ORDER BY {order} LIMIT 20 OFFSET {from}");
    let Ok(rows) = node.query("demo", &sql) else { return };
    assert_eq!(rows.len() as u64, 20.min(ROWS - from), "{}: {sql}", node.name);
    for row in rows {
        let number = |column: usize| row[column].as_u64().expect("a number");
        assert_eq!(row[2], value(number(0), number(1)), "{} returned a wrong value", node.name);
    }
}

/// The offset of the newest frame of each page in a WAL.
fn newest_frames(wal: &[u8]) -> BTreeMap<usize, usize> {
    let frames = wal.get(WAL_HEADER_BYTES..).unwrap_or_default();
    let frames = frames.as_chunks::<{ FRAME_HEADER_BYTES + PAGE_BYTES }>().0.iter().enumerate();
    // Frames with other salts are left over from before the WAL was restarted.
    let current = frames.take_while(|(_, frame)| frame[8..16] == wal[16..24]);
    let page = |frame: &[u8]| u32::from_be_bytes(*frame.first_chunk().expect("a header")) as usize;
    current.map(|(at, frame)| (page(frame), WAL_HEADER_BYTES + at * frame.len())).collect()
}

/// Chooses a byte that has not been superseded. Returns `None` if the target has none.
fn live_byte(node: &Node, target: Target, seed: u64) -> Option<(PathBuf, usize)> {
    let copy = node.newest_copy();
    let wal = copy.with_file_name("copy.sqlite-wal");
    let frames = newest_frames(&fs::read(&wal).unwrap_or_default());
    let within = |bytes: usize| usize::try_from(random(&[seed, 1]).checked_rem(bytes as u64)?).ok();
    match target {
        Target::Database => {
            let pages = 1..=fs::read(&copy).ok()?.len() / PAGE_BYTES;
            let live: Vec<usize> = pages.filter(|page| !frames.contains_key(page)).collect();
            Some((copy, (pick(&live, seed)? - 1) * PAGE_BYTES + within(PAGE_BYTES)?))
        }
        Target::Wal => {
            let frame = pick(&Vec::from_iter(frames.into_values()), seed)?;
            Some((wal, frame + within(FRAME_HEADER_BYTES + PAGE_BYTES)?))
        }
        Target::Log => {
            let is_segment = |path: &PathBuf| path.extension().is_some_and(|it| it == "seg");
            let segments = files_under(&node.data.join("log")).into_iter().filter(is_segment);
            // Zeros are mostly padding, and space that is allocated ahead of the writes.
            let used = |path: PathBuf| {
                let bytes = fs::read(&path).ok()?.into_iter().enumerate();
                let offsets =
                    Vec::from_iter(bytes.filter(|(_, byte)| *byte != 0).map(|(at, _)| at));
                Some((path, pick(&offsets, random(&[seed, 1]))?))
            };
            pick(&Vec::from_iter(segments.filter_map(used)), seed)
        }
    }
}

fn flip_bit(path: &Path, offset: usize, bit: u64) {
    let file = OpenOptions::new().read(true).write(true).open(path).expect("the file exists");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset as u64).expect("read");
    file.write_all_at(&[byte[0] ^ (1 << bit)], offset as u64).expect("written");
}

/// Waits until no node reports a condition and all three copies pass a comparison.
fn await_healthy(nodes: &RwLock<Vec<Node>>) -> String {
    eventually("the cluster has healed itself", DEADLINE, || {
        let nodes = nodes.read().expect("a lock");
        nodes[0].run(&["verify", "demo"]).check(0, &[])?;
        let mut owners = BTreeSet::new();
        for node in nodes.iter() {
            let (_, status) = node.get("/status?db=demo")?;
            let (shard, is_ready) = (&status["shards"][0], node.get("/readyz")?.0 == 200);
            let copies = shard["copies"].as_array().into_iter().flatten();
            let online = copies.filter(|copy| copy["status"] == "ONLINE").count();
            if !is_ready || online != 3 || status["conditions"] != json!([]) {
                return Err(status.to_string());
            }
            owners.insert(shard["owner"].as_str().map(str::to_owned));
        }
        match owners.pop_first().flatten() {
            Some(owner) if owners.is_empty() => Ok(owner),
            _ => Err("no owner".to_owned()),
        }
    })
}

/// Flips one bit, makes the node read the file, and waits for the repair. Returns what was hit and
/// how the damage was detected.
fn run_flip(
    nodes: &RwLock<Vec<Node>>,
    number: u64,
    seed: u64,
) -> (Target, &'static str, &'static str) {
    let owner = await_healthy(nodes);
    let target = pick(&[Target::Database, Target::Wal, Target::Log], number).expect("a target");
    let (mut hits_owner, while_stopped) = ((number / 3).is_multiple_of(2), seed.is_multiple_of(2));
    let mut all = nodes.write().expect("a lock");
    let candidates: Vec<usize> =
        (0..3).filter(|at| (all[*at].name == owner) == hits_owner).collect();
    let at = pick(&candidates, random(&[seed, 2])).expect("a node");
    if target == Target::Database {
        // At this rate of writes, every page would stay in the WAL for many minutes.
        all[at].kill();
        edit_copy(all[at].newest_copy(), "");
        all[at].start();
        drop(all);
        let owner = await_healthy(nodes);
        all = nodes.write().expect("a lock");
        hits_owner = all[at].name == owner;
    }
    let logged = all[at].log().len();
    all[at].freeze();
    let found = live_byte(&all[at], target, random(&[seed, 3]));
    let Some((path, offset)) = found else {
        // The WAL has just been truncated. The next write changes that.
        all[at].thaw();
        drop(all);
        return run_flip(nodes, number, random(&[seed]));
    };
    flip_bit(&path, offset, random(&[seed, 4]) % 8);
    if while_stopped {
        all[at].restart()
    } else {
        all[at].thaw()
    }
    drop(all);
    await_healthy(nodes);
    if !while_stopped {
        // Some bytes are read only at startup. They must not overlap with the next flip.
        nodes.write().expect("a lock")[at].restart();
        await_healthy(nodes);
    }
    let log = nodes.read().expect("a lock")[at].log().split_off(logged);
    let detection = DETECTIONS.iter().find(|(message, _)| log.contains(message));
    let detection =
        detection.map_or("not reported; overwritten, or replayed from the log", |(_, name)| name);
    let role = if hits_owner { "owner" } else { "follower" };
    let state = if while_stopped { "stopped" } else { "running" };
    println!("{number}: {target:?} of the {state} {role}, byte {offset}: {detection}");
    (target, role, detection)
}

#[test]
fn no_flipped_bit_reaches_a_client_another_copy_or_the_backup() {
    let setting =
        |name, default| std::env::var(name).map_or(default, |it| it.parse().expect("a number"));
    let (flips, seed): (u64, u64) = (setting("QUORATE_FLIPS", 6), setting("QUORATE_FLIP_SEED", 1));
    let lab = Lab::loopback();
    let store = lab.path_string("store");
    let flags = ["--backup-to", &store, "--backup-snapshot-interval=10s", "--backup-retention=30s"];
    let nodes = with_database_on(&lab, lab.nodes_with(3, flags));
    let schema = [
        "CREATE TABLE kv (id INTEGER PRIMARY KEY, version, value)",
        "CREATE INDEX kv_value ON kv (value)",
        "CREATE TABLE copied (write INTEGER PRIMARY KEY, id, version, value)",
    ];
    let row = |id| json!({ "sql": "INSERT INTO kv VALUES (?, 0, ?)", "args": [id, value(id, 0)] });
    let statements = schema.map(|sql| json!({ "sql": sql })).into_iter().chain((0..ROWS).map(row));
    let body = json!({ "statements": Value::from_iter(statements) });
    nodes[0].post_ok("/db/demo/execute", &body).expect("the table is filled");
    await_rows(&nodes, "demo", "SELECT count(*) FROM kv", &json!([[ROWS]]), DEADLINE);

    let nodes = RwLock::new(nodes);
    let model =
        Mutex::new(Model { versions: (0..ROWS).map(|id| (id, 0)).collect(), copied: Vec::new() });
    let client = |number: usize, running: Running<'_>| {
        for round in (0..).take_while(|_| running()) {
            match number {
                0 => model.lock().expect("a lock").write(&nodes),
                _ => nodes.read().expect("a lock").iter().for_each(|node| check_read(node, round)),
            }
            // A steady rate keeps the database small over hundreds of flips.
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    let mut detections = BTreeMap::new();
    under_load(2, client, || {
        for number in 0..flips {
            *detections.entry(run_flip(&nodes, number, random(&[seed, number]))).or_insert(0) += 1;
        }
    });
    for ((target, role, detection), count) in detections {
        println!("{count:4}  {target:?} of the {role}: {detection}");
    }

    await_healthy(&nodes);
    let expected = model.into_inner().expect("a lock").rows();
    await_rows(&nodes.read().expect("a lock"), "demo", Model::CONTENT, &expected, DEADLINE);
    let file = lab.path_string("restored.sqlite");
    eventually("the restored backup equals the model", DEADLINE, || {
        let _absent = fs::remove_file(&file);
        lab.run(1, &["restore", "demo", "--from", &store, "--output", &file]).check(0, &[])?;
        let restored = rusqlite::Connection::open(&file).expect("a database");
        let mut query = restored.prepare(Model::CONTENT).expect("the tables exist");
        let rows = query.query_map([], |row| {
            let number = |column| row.get::<_, i64>(column);
            Ok(json!([number(0)?, number(1)?, number(2)?, row.get::<_, String>(3)?]))
        });
        let rows: Value = rows.expect("rows").map(|row| row.expect("a row")).collect();
        if rows == expected { Ok(()) } else { Err("the rows differ".to_owned()) }
    });
}
