//! Continuous backup and point-in-time restore, against a directory and against SeaweedFS.

mod audit;
mod clocks;
mod cluster;
mod keys;
mod real_stores;
mod undo;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_tests::{
    CheckOutput as _, HttpClient, Lab, Node, S3_SECRET, S3_VARIABLES, SETTLE_TIMEOUT,
    await_exact_ids, await_insert, await_rows, copy_dir, eventually, exchange, files_under, insert,
    insert_all, is_duplicate_row, start_seaweedfs, tool_path, under_load, with_database_on,
};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::{Value, json};

/// Sized for a store that starts slowly on a busy machine.
const DEADLINE: Duration = Duration::from_secs(180);

/// A backup location, and the lab whose nodes and commands use it.
struct Store<'a> {
    lab: &'a Lab,
    url: String,
}

impl Store<'_> {
    fn node(&self, name: &str) -> Node {
        let flags = ["--backup-to", &self.url, "--backup-interval", "200ms"];
        let mut node = self.lab.named(name, 1).with(flags);
        let variables = S3_VARIABLES.map(|(name, value)| format!("{name}={value}"));
        node.launcher = [&["env".to_owned()], &variables[..]].concat();
        node
    }

    /// Runs `quorate ARGS --from URL`.
    fn run(&self, args: &[&str]) -> (i32, String) {
        let args = [args, &["--from", &self.url]].concat();
        let (code, output, errors) = self.lab.run_with(1, &args, &S3_VARIABLES, "");
        (code, output + &errors)
    }

    /// Restores `demo` to a file, and returns the ids in its table.
    fn ids(&self, target: &[&str]) -> BTreeSet<i64> {
        let file = self.lab.path_string("restored.sqlite");
        self.run(&[&["restore", "demo", "--output", &file], target].concat()).assert(0, &[]);
        take_ids(&file)
    }

    fn timelines(&self) -> Vec<Value> {
        let listed = self.run(&["backups", "list", "demo", "--json"]).assert(0, &[]);
        serde_json::from_str(&listed).expect("JSON")
    }
}

/// Returns the ids in the table of a restored file, and deletes the file.
pub(crate) fn take_ids(file: &str) -> BTreeSet<i64> {
    let conn = rusqlite::Connection::open(file).expect("a SQLite file");
    let mut query = conn.prepare("SELECT id FROM t").expect("the table exists");
    let ids = query.query_map([], |row| row.get(0)).expect("rows").flatten().collect();
    fs::remove_file(file).expect("removed");
    ids
}

/// Makes the directory `store` unreachable, or brings it back. A file takes its place in the same
/// step, so that a request in flight fails like any later one.
fn swap_mount(lab: &Lab) {
    let (store, other) = (lab.path("store"), lab.path("unmounted"));
    if !other.exists() {
        fs::write(&other, "").expect("written");
    }
    renameat_with(CWD, store, CWD, other, RenameFlags::EXCHANGE).expect("exchanged");
}

/// The current time, and its text as an operator would get it.
fn now() -> (SystemTime, String) {
    let output = Command::new("date").args(["-u", "+%s%6N %FT%T.%6NZ"]).output().expect("date");
    let output = String::from_utf8(output.stdout).expect("text");
    let (micros, text) = output.trim().split_once(' ').expect("two fields");
    (UNIX_EPOCH + Duration::from_micros(micros.parse().expect("a number")), text.to_owned())
}

#[track_caller]
fn await_backup(node: &Node, description: &str, test: impl Fn(&Value) -> bool) {
    eventually(description, DEADLINE, || {
        let backup = node.get("/status")?.1["backup"].take();
        let shards = backup["shards"].as_array().filter(|shards| !shards.is_empty());
        shards
            .is_some_and(|shards| shards.iter().all(&test))
            .then_some(())
            .ok_or(backup.to_string())
    });
}

/// Waits until everything that has been acknowledged so far is in the backup.
#[track_caller]
pub(crate) fn await_current(node: &Node) {
    let (_, time) = now();
    await_backup(node, "the backup is current", |shard| {
        shard["error"].is_null() && shard["current_until"].as_str() >= Some(&time)
    });
}

pub(crate) fn owner(nodes: &[Node]) -> usize {
    eventually("the shard has an owner", SETTLE_TIMEOUT, || {
        let database = nodes[0].get("/db/demo")?.1;
        let owner = &database["shards"]["main"]["owner"];
        nodes.iter().position(|node| *owner == node.name).ok_or(database.to_string())
    })
}

/// A row, with the times of its first attempt and of its acknowledgement.
struct Write {
    id: i64,
    sent: SystemTime,
    acknowledged: SystemTime,
}

/// Inserts rows while the owner is killed twice. Also returns times at which writes were in flight.
fn write_under_owner_kills(nodes: &mut [Node]) -> (Vec<Write>, Vec<(SystemTime, String)>) {
    let clients: Vec<HttpClient> = nodes.iter().map(HttpClient::for_node).collect();
    let (next_id, mut times) = (AtomicI64::new(100), Vec::new());
    let write = || {
        let (id, sent) = (next_id.fetch_add(1, Ordering::Relaxed), SystemTime::now());
        let body = json!({ "sql": "INSERT INTO t VALUES (?, 0, 0)", "args": [id] });
        let mut clients = clients.iter().cycle();
        eventually("the row is inserted", DEADLINE, || {
            match clients.next().expect("a client").post("/db/demo/execute", &body)? {
                (code, response) if code == 200 || is_duplicate_row(&response) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        let write = Write { id, sent, acknowledged: SystemTime::now() };
        // Limits the CPU time of the test.
        std::thread::sleep(Duration::from_millis(20));
        write
    };
    let await_writes = || {
        let enough = next_id.load(Ordering::Relaxed) + 15;
        eventually("writes continue", DEADLINE, || {
            (next_id.load(Ordering::Relaxed) >= enough).then_some(()).ok_or(String::new())
        });
    };
    let writes = under_load(
        2,
        |_, running| Vec::from_iter(std::iter::from_fn(|| running().then(write))),
        || {
            for _ in 0..2 {
                let owner = owner(nodes);
                await_writes();
                times.push(now());
                nodes[owner].kill();
                await_writes();
                times.push(now());
                nodes[owner].start();
            }
        },
    );
    (writes.into_iter().flatten().collect(), times)
}

/// Writes under owner kills, drops the table, deletes all nodes, and restores into a new one.
fn survive_disaster(store: &Store, mut nodes: Vec<Node>, existing: BTreeSet<i64>) -> Node {
    await_current(&nodes[0]);
    let (writes, times) = write_under_owner_kills(&mut nodes);
    store.lab.await_cluster(&nodes);
    let (_, before_drop) = now();
    eventually("the table is dropped", DEADLINE, || {
        nodes[0].execute("demo", "DROP TABLE IF EXISTS t")
    });
    await_current(&nodes[0]);
    for mut node in nodes {
        node.kill();
        fs::remove_dir_all(&node.data).expect("removed");
        assert!(!node.log().contains(S3_SECRET));
    }

    let timelines = store.timelines();
    assert_eq!(timelines[0]["ranges"].as_array().map(Vec::len), Some(1), "a gap: {timelines:?}");
    store.run(&["backups", "verify"]).assert(0, &["demo/main", ": ok"]);
    for (time, text) in times {
        let ids = store.ids(&["--at", &text]);
        for Write { id, sent, acknowledged } in &writes {
            assert!(ids.contains(id) || *acknowledged > time, "{id} is missing at {text}");
            assert!(!ids.contains(id) || *sent <= time, "{id} was not sent by {text}");
        }
    }
    let mut fresh = [store.node("fresh").with(["--backup-snapshot-interval", "1s"])];
    store.lab.start(&mut fresh);
    let data = fresh[0].data_dir();
    store.run(&["restore", "demo", "--at", &before_drop, "--data", &data]).assert(0, &["restored"]);
    await_exact_ids(&fresh, &writes.iter().map(|write| write.id).chain(existing).collect());
    let [fresh] = fresh;
    fresh
}

#[test]
fn directory_backup_restores_the_moment_before_a_drop() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let node = |name| store.node(name).with(["--backup-snapshot-interval", "1s"]);
    let nodes = with_database_on(&lab, ["n1", "n2", "n3"].map(node).into());
    survive_disaster(&store, nodes, BTreeSet::new());
}

#[test]
fn s3_backup_starts_once_the_store_is_reachable_and_restores_the_moment_before_a_drop() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: "s3://backups/some/prefix".to_owned() };
    let nodes = with_database_on(&lab, ["n1", "n2", "n3"].map(|name| store.node(name)).into());
    for node in &nodes {
        await_backup(node, "the error shows", |shard| shard["error"].is_string());
    }
    (0..5).for_each(|id| await_insert(&nodes[0], id, SETTLE_TIMEOUT));
    nodes[1]
        .run(&["status"])
        .assert(0, &["backup: 0 of 1", "BACKUP FAILING: the backup of demo/main"]);
    let _seaweedfs = start_seaweedfs(&lab);
    let fresh = survive_disaster(&store, nodes, (0..5).collect());

    let wrong = [&S3_VARIABLES[..], &[("AWS_SECRET_ACCESS_KEY", "wrong")]].concat();
    let refused = lab.run_with(1, &["backups", "list", "--from", &store.url], &wrong, "");
    refused.assert(1, &["SignatureDoesNotMatch"]);

    // A snapshot of more than one part.
    fresh.sql("demo", "CREATE TABLE big (data)").assert(0, &[]);
    let insert = |_| fresh.execute("demo", "INSERT INTO big VALUES (randomblob(2300000))");
    let lsn =
        (0..4).map(insert).filter_map(|response| response.expect("a row")["lsn"].as_u64()).max();
    eventually("a large snapshot is stored", DEADLINE, || {
        let timelines = store.timelines();
        let is_stored = |timeline: &Value| timeline["newest_snapshot_lsn"].as_u64() == lsn;
        timelines.iter().any(is_stored).then_some(()).ok_or(format!("{timelines:?}"))
    });
    let (_, time) = now();
    store
        .run(&["restore", "demo", "--at", &time, "--as", "copy", "--data", &fresh.data_dir()])
        .assert(0, &[]);
    let size = "SELECT sum(length(data)) FROM big";
    store.run(&["backups", "verify", "demo"]).assert(0, &[]);
    await_rows(&[fresh], "copy", size, &json!([[9_200_000]]), SETTLE_TIMEOUT);
}

/// Inserts a row, waits until it is backed up, and returns its LSN.
fn insert_and_back_up(node: &Node, id: i64) -> String {
    let (_, response) = insert(node, id).expect("a response");
    await_current(node);
    response["lsn"].as_u64().expect("an LSN").to_string()
}

/// The segment that starts at `lsn`.
fn segment(store: &Path, lsn: &str) -> PathBuf {
    let matches = |path: &PathBuf| {
        let name = path.file_name().expect("a name").to_string_lossy();
        name.starts_with(&format!("{lsn:0>20}-")) && name.ends_with(".log.zst")
    };
    files_under(store).into_iter().find(matches).expect("the segment exists")
}

#[test]
fn missing_or_corrupt_segment_names_the_last_restorable_point_and_changes_nothing() {
    let lab = Lab::loopback();
    let live = Store { lab: &lab, url: lab.path_string("store") };
    let nodes = with_database_on(&lab, vec![live.node("n1")]);
    await_current(&nodes[0]);
    let lsns: Vec<String> = (0..4).map(|id| insert_and_back_up(&nodes[0], id)).collect();
    // The copy has new modification times, and its node does not write to it.
    fs::create_dir(lab.path("copy")).expect("a directory");
    copy_dir(&lab.path("store/demo"), &lab.path("copy/demo"));
    let store = Store { lab: &lab, url: format!("file://{}", lab.path_string("copy")) };
    let (data, output) = (nodes[0].data_dir(), lab.path_string("output.sqlite"));
    let assert_refused = |problem: &str| {
        let expected = [problem, &format!("the last restorable point is LSN {} (", lsns[1])];
        for target in [&["--yes"][..], &["--as", "other"], &["--output", &output]] {
            store
                .run(&[&["restore", "demo", "--data", &data], target].concat())
                .assert(1, &expected);
        }
        store.run(&["backups", "verify"]).assert(1, &expected);
        await_exact_ids(&nodes, &(0..4).collect());
        assert!(
            !nodes[0].run_ok(&["db", "list"]).contains("other") && !Path::new(&output).exists()
        );
    };
    let damaged = segment(&lab.path("copy"), &lsns[2]);
    let mut content = fs::read(&damaged).expect("readable");
    *content.last_mut().expect("content") ^= 1;
    fs::write(&damaged, content).expect("written");
    assert_refused("is damaged");
    fs::remove_file(damaged).expect("removed");
    assert_refused("is missing");

    // The point that the error names can be restored in place, and that restore can be undone.
    let restore = ["restore", "demo", "--data", &data, "--lsn", &lsns[1]];
    store.run(&restore).assert(2, &["--yes"]);
    let (_, before_restore) = now();
    store.run(&[&restore[..], &["--yes"]].concat()).assert(0, &[]);
    await_exact_ids(&nodes, &(0..2).collect());
    insert_and_back_up(&nodes[0], 9);
    assert_eq!(live.ids(&["--at", &before_restore]), (0..4).collect());
    assert_eq!(live.ids(&[]), [0, 1, 9].into());
    live.run(&["backups", "verify"]).assert(0, &[]);
}

#[test]
fn unreachable_directory_shows_in_status_and_metrics_and_leaves_no_gap() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let mut nodes = with_database_on(&lab, vec![store.node("n1")]);
    await_current(&nodes[0]);
    swap_mount(&lab);
    insert_all(&nodes[0], 0..10);
    let (_, during_outage) = now();
    insert_all(&nodes[0], 10..20);
    await_backup(&nodes[0], "the error shows", |shard| shard["error"].is_string());
    nodes[0].run(&["status"]).assert(0, &["BACKUP FAILING", "It is complete up to"]);
    let authorization = format!("Bearer {}", nodes[0].admin_token());
    let address = nodes[0].http().expect("an address");
    let metrics = lab.inside(1, || exchange(&address, "GET", "/metrics", &authorization, ""));
    let names = ["backup_lag_seconds", "backup_snapshot_age_seconds", "backup_errors_total"];
    metrics.expect("a response").assert(200, &[&names[..], &["backup_failing_shards 1"]].concat());

    // The commit times survive a crash.
    nodes[0].kill();
    swap_mount(&lab);
    lab.start(&mut nodes);
    await_current(&nodes[0]);
    assert_eq!(store.ids(&["--at", &during_outage]), (0..10).collect());
    // A graceful shutdown uploads the last writes.
    insert_all(&nodes[0], 20..22);
    assert_eq!(nodes[0].stop(), 0);
    assert_eq!(store.ids(&[]), (0..22).collect());
}

#[test]
fn transaction_of_several_entries_is_restored_completely_or_not_at_all() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let nodes = with_database_on(&lab, vec![store.node("n1")]);
    await_current(&nodes[0]);
    let (before_lsn, (_, before)) = (insert_and_back_up(&nodes[0], 0), now());
    // 10 MB, which also spans two segments.
    let large = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100) \
                 INSERT INTO t SELECT i, 0, randomblob(100000) FROM n";
    let lsn = nodes[0].execute("demo", large).expect("committed")["lsn"].as_u64().expect("an LSN");
    assert!(lsn > before_lsn.parse::<u64>().expect("a number") + 2, "it has several entries");
    let (_, after) = now();
    insert_and_back_up(&nodes[0], 101);
    assert_eq!(store.timelines()[0]["snapshots"], 1, "the rows must come from the log");
    assert_eq!(store.ids(&["--at", &before]), [0].into());
    assert_eq!(store.ids(&["--lsn", &(lsn - 1).to_string()]), [0].into());
    assert_eq!(store.ids(&["--at", &after]), (0..=100).collect());
    assert_eq!(store.ids(&[]), (0..=101).collect());
}

#[test]
fn two_clusters_on_one_prefix_keep_separate_backups() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let start =
        |name| with_database_on(&lab, vec![store.node(name).with(["--group", name])]).remove(0);
    let clusters = [(start("a"), 0..5), (start("b"), 10..15)];
    for (node, ids) in &clusters {
        insert_all(node, ids.clone());
        await_current(node);
    }
    assert_eq!(store.timelines().len(), 2);
    let output = lab.path_string("output.sqlite");
    store.run(&["restore", "demo", "--output", &output]).assert(2, &["several timelines"]);
    for (node, ids) in clusters {
        let status = node.get("/status").expect("a status").1;
        let cluster = status["cluster"].as_str().expect("a cluster id");
        assert_eq!(store.ids(&["--timeline", &cluster[..8]]), ids.collect());
    }
}
