//! A store that loses or damages objects, is not shared, or does not answer range requests.

use quorate_tests::Process;

use super::*;

/// A node that reads its whole backup every 300 ms.
fn node(store: &Store, name: &str) -> Node {
    store.node(name).with(["--backup-audit-interval", "300ms", "--backup-reread-interval", "300ms"])
}

fn cluster(store: &Store) -> Vec<Node> {
    with_database_on(store.lab, ["n1", "n2", "n3"].map(|name| node(store, name)).into())
}

fn snapshots(store: &Path) -> BTreeSet<PathBuf> {
    let files = files_under(store).into_iter();
    files.filter(|path| path.to_string_lossy().ends_with(".sqlite.zst")).collect()
}

fn flip_last_bit(path: &Path) {
    let mut content = fs::read(path).expect("readable");
    *content.last_mut().expect("content") ^= 1;
    fs::write(path, content).expect("written");
}

/// Waits until `demo` can be restored again, and checks its rows and the status.
#[track_caller]
fn await_repair(store: &Store, node: &Node, ids: std::ops::Range<i64>) {
    let (file, expected) = (store.lab.path_string("repaired.sqlite"), BTreeSet::from_iter(ids));
    eventually("the backup is restorable", REPAIR_DEADLINE, || {
        let (code, output) = store.run(&["restore", "demo", "--output", &file]);
        (code == 0).then_some(()).ok_or(output)?;
        let ids = take_ids(&file);
        (ids == expected).then_some(()).ok_or(format!("{ids:?}"))
    });
    await_current(node);
}

/// Less than the default interval between snapshots by far, and more than that between audits.
const REPAIR_DEADLINE: Duration = Duration::from_secs(90);

#[test]
fn emptied_store_gets_written_and_idle_databases_again_with_default_settings() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let node = |name| lab.named(name, 1).with(["--backup-to", &store.url]);
    let nodes = with_database_on(&lab, ["n1", "n2", "n3"].map(node).into());
    nodes[0].run_ok(&["db", "create", "idle"]);
    insert_all(&nodes[0], 0..3);
    await_current(&nodes[0]);
    for database in ["demo", "idle"] {
        fs::rename(lab.path("store").join(database), lab.path(database)).expect("moved away");
    }
    insert_all(&nodes[0], 3..6);
    await_repair(&store, &nodes[0], 0..6);
    eventually("the idle database is backed up", REPAIR_DEADLINE, || {
        let (code, output) = store.run(&["backups", "verify", "idle"]);
        (code == 0).then_some(()).ok_or(output)
    });
    assert!(nodes.iter().any(|node| node.log().contains("the backup store has lost data")));
}

#[test]
fn missing_and_damaged_objects_are_replaced() {
    let lab = Lab::loopback();
    let (store, dir) = (Store { lab: &lab, url: lab.path_string("store") }, lab.path("store"));
    let nodes = cluster(&store);
    await_current(&nodes[0]);
    let lsns: Vec<String> = (0..4).map(|id| insert_and_back_up(&nodes[0], id)).collect();

    flip_last_bit(&segment(&dir, &lsns[2]));
    await_repair(&store, &nodes[0], 0..4);
    fs::remove_file(segment(&dir, &lsns[1])).expect("removed");
    await_repair(&store, &nodes[0], 0..4);
    assert_eq!(store.ids(&["--lsn", &lsns[1]]), [0, 1].into(), "the log fills the gap");
    store.run(&["backups", "verify"]).assert(0, &[]);

    snapshots(&dir).iter().for_each(|path| flip_last_bit(path));
    await_repair(&store, &nodes[0], 0..4);
}

#[test]
fn directory_that_is_not_shared_is_reported_without_further_uploads() {
    let lab = Lab::loopback();
    let names = ["n1", "n2", "n3"];
    let stores =
        names.map(|name| Store { lab: &lab, url: lab.path_string(&format!("{name}-store")) });
    let separate = names.iter().zip(&stores).map(|(name, store)| node(store, name));
    let mut nodes = with_database_on(&lab, separate.collect());
    let is_failing = |shard: &Value| shard["error"].as_str().is_some_and(|e| e.contains("missing"));
    for node in &nodes {
        await_backup(node, "the backup fails", is_failing);
    }
    nodes[1].run(&["status"]).assert(0, &["BACKUP FAILING", "demo/main", "cannot read"]);
    // Many audits pass while these are uploaded.
    for id in 0..15 {
        let lsn = insert(&nodes[0], id).expect("a response").1["lsn"].as_u64();
        await_backup(&nodes[0], "the write is uploaded", |shard| shard["lsn"].as_u64() >= lsn);
    }
    assert!(stores.iter().all(|store| snapshots(Path::new(&store.url)).len() <= 1));
    await_backup(&nodes[0], "the backup still fails", is_failing);

    // The advice: give all nodes the same location.
    for (old, name) in nodes.iter_mut().zip(names).skip(1) {
        old.kill();
        *old = node(&stores[0], name);
        old.start();
    }
    await_repair(&stores[0], &nodes[0], 0..15);
}

#[test]
fn store_that_hangs_shows_in_status_and_in_the_log() {
    let lab = Lab::loopback();
    // It accepts connections, and never answers.
    let listener = lab.inside(1, || std::net::TcpListener::bind("127.0.0.1:8333"));
    let _listener = listener.expect("a free port");
    let store = Store { lab: &lab, url: "s3://backups/prefix".to_owned() };
    let nodes = with_database_on(&lab, vec![store.node("n1")]);
    eventually("the backup fails", Duration::from_secs(90), || {
        nodes[0].run(&["status"]).check(0, &["BACKUP FAILING", "has not answered"])
    });
    nodes[0].await_log("the backup store does not answer", DEADLINE);
}

#[test]
fn snapshot_is_taken_on_request_through_any_node() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let nodes = cluster(&store);
    for (id, node) in (0..).zip(&nodes) {
        let lsn = insert(node, id).expect("a response").1["lsn"].take();
        node.run(&["backups", "snapshot", "demo"])
            .assert(0, &[&format!("demo/main at LSN {lsn} ")]);
        assert_eq!(store.timelines()[0]["newest_snapshot_lsn"], lsn);
    }
    nodes[0].run(&["backups", "snapshot", "other"]).assert(1, &["no database 'other'"]);
    swap_mount(&lab);
    let (code, output) = nodes[0].run(&["backups", "snapshot", "demo"]);
    assert!(code != 0 && output.contains("was not stored"), "{output}");

    let plain = with_database_on(&lab, vec![lab.named("plain", 1).with(["--group", "plain"])]);
    plain[0].run(&["backups", "snapshot", "demo"]).assert(1, &["--backup-to"]);
}

/// `rclone serve s3` answers a range request with 200 instead of 206.
#[test]
fn store_without_range_requests_is_audited_and_restored() {
    let lab = Lab::loopback();
    fs::create_dir_all(lab.path("rclone/backups")).expect("a bucket");
    let mut command = lab.program_command(1, &tool_path("rclone"));
    command.args(["serve", "s3", &lab.path_string("rclone"), "--addr", "127.0.0.1:8333"]);
    command.args(["--auth-key", &format!("testkey,{S3_SECRET}"), "--config", "/dev/null"]);
    let _rclone = Process::spawn_logged(&mut command, &lab.path("rclone.log"));
    let store = Store { lab: &lab, url: "s3://backups/prefix".to_owned() };
    let nodes = with_database_on(&lab, vec![store.node("n1")]);
    insert_all(&nodes[0], 0..3);
    await_current(&nodes[0]);
    assert_eq!(store.ids(&[]), (0..3).collect());

    // A snapshot of more than one range.
    let large = "INSERT INTO t SELECT id + 3, 0, randomblob(3000000) FROM t";
    nodes[0].execute("demo", large).expect("committed");
    nodes[0].run_ok(&["backups", "snapshot", "demo"]);
    await_repair(&store, &nodes[0], 0..6);
    store.run(&["backups", "verify"]).assert(0, &[]);
}
