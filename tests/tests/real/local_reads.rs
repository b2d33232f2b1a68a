//! Python's `sqlite3` reads a node's copy in its own process, and never gets an old or damaged row.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::time::Duration;

use quorate_node::LocalPermit;
use quorate_tests::{
    CREATE_T, Lab, Node, Piped, SETTLE_TIMEOUT, add_writer, await_copies_online, await_insert,
    client_library, eventually, holds_for, insert_all, url, with_database_on,
};

const GROUP: u32 = 4242;
const COUNT: &str = "SELECT count(*) FROM t";

/// Starts a cluster whose last node grants local reads.
fn cluster(lab: &Lab, count: usize) -> Vec<Node> {
    let (mut nodes, directory) = (lab.nodes(count), lab.path_string("local"));
    let flags = [format!("--local-reads=demo:{GROUP}"), format!("--local-reads-dir={directory}")];
    nodes[count - 1].flags.extend(flags);
    let nodes = with_database_on(lab, nodes);
    await_copies_online(&nodes);
    let (url, token) = (url(&nodes[..1], ""), lab.file("token", &add_writer(&nodes)));
    let _ = lab.file(
        "demo.quorate",
        &format!("url = {url}\ntoken-file = {token}\nlocal-reads = {directory}"),
    );
    nodes
}

pub(super) fn requests_served(nodes: &[Node]) -> u64 {
    let served = |node: &Node| {
        let (_, text) = node.get("/metrics").expect("the node serves metrics");
        let mut lines = text.as_str().expect("text").lines();
        let value = lines.find_map(|line| line.strip_prefix("quorate_client_requests_total "));
        value.and_then(|value| value.parse::<u64>().ok()).expect("the metric is a number")
    };
    nodes.iter().map(served).sum()
}

struct Application(Piped);

impl Application {
    fn start(lab: &Lab) -> Self {
        client_library();
        let (script, file) = (include_str!("local_reads.py"), lab.path_string("demo.quorate"));
        Self(Piped::start(lab.command(1, &["run", "--", "/usr/bin/python3", "-c", script, &file])))
    }

    fn call(&mut self, expression: &str) -> String {
        self.0.send_and_await(expression, |_| true)
    }

    fn sql(&mut self, sql: &str) -> String {
        self.call(&format!("sql({sql:?})"))
    }

    /// Checks the result of a query, and returns whether it ran without a request.
    fn is_local(&mut self, nodes: &[Node], sql: &str, expected: &str) -> bool {
        let before = requests_served(nodes);
        assert_eq!(self.sql(sql), expected, "{sql}");
        requests_served(nodes) == before
    }

    #[track_caller]
    fn await_local(&mut self, nodes: &[Node], sql: &str, expected: &str) {
        eventually("the read is local", SETTLE_TIMEOUT, || {
            self.is_local(nodes, sql, expected).then_some(()).ok_or("it is remote".to_owned())
        });
    }

    #[track_caller]
    fn assert_remote(&mut self, nodes: &[Node], sql: &str, expected: &str) {
        holds_for("reads are remote", Duration::from_millis(700), || {
            (!self.is_local(nodes, sql, expected)).then_some(()).ok_or("one is local".to_owned())
        });
    }
}

#[test]
fn reads_see_what_the_machine_has_seen_and_outlive_their_node() {
    let lab = Lab::loopback();
    let mut nodes = cluster(&lab, 3);
    let [mut writer, mut reader] = [(); 2].map(|()| Application::start(&lab));
    reader.await_local(&nodes, COUNT, "0");
    assert_eq!(reader.sql("PRAGMA journal_mode"), "wal");
    assert!(!reader.is_local(
        &nodes,
        "SELECT time(0, 'unixepoch', 'localtime', 'utc')",
        "00:00:00"
    ));
    for id in 1..=50 {
        writer.sql(&format!("INSERT INTO t (id) VALUES ({id})"));
        assert_eq!(reader.sql(COUNT), id.to_string());
    }

    // Its permit is still valid, unless the node was the owner.
    reader.await_local(&nodes, COUNT, "50");
    nodes[2].freeze();
    await_insert(&nodes[0], 51, SETTLE_TIMEOUT);
    assert_eq!(reader.call("get_or_create(51)"), "51");
    nodes[2].thaw();

    reader.await_local(&nodes, COUNT, "51");
    nodes[2].freeze();
    await_insert(&nodes[0], 52, SETTLE_TIMEOUT);
    std::thread::sleep(LocalPermit::LIFETIME);
    assert_eq!(reader.sql(COUNT), "52");
    nodes[2].thaw();

    reader.await_local(&nodes, COUNT, "52");
    nodes[2].kill();
    writer.sql("INSERT INTO t (id) VALUES (53)");
    assert_eq!(reader.sql(COUNT), "53");
    nodes[2].start();
    lab.await_cluster(&nodes);
    reader.await_local(&nodes, COUNT, "53");
}

#[test]
fn threads_and_stopped_processes_see_whole_commits_across_checkpoints() {
    let lab = Lab::loopback();
    let nodes = cluster(&lab, 1);
    let mut app = Application::start(&lab);
    insert_all(&nodes[0], 0..20);
    app.sql("CREATE TABLE wide AS SELECT 0 AS n, zeroblob(8000) AS padding FROM t");
    app.await_local(&nodes, "SELECT max(n) FROM wide", "0");
    let wal_salt = || {
        let (wal, mut salt) = (nodes[0].newest_copy().with_extension("sqlite-wal"), [0; 8]);
        File::open(wal).and_then(|wal| wal.read_at(&mut salt, 16)).expect("a WAL");
        salt
    };
    let before = wal_salt();
    app.call("churn(150)");
    eventually("the WAL has restarted", SETTLE_TIMEOUT, || {
        app.sql("UPDATE wide SET padding = randomblob(100000)");
        (wal_salt() != before).then_some(()).ok_or("it has not".to_owned())
    });
    app.await_local(&nodes, "SELECT min(n) FROM wide", "150");
    let (code, errors) = app.0.finish();
    assert_eq!(code, 0, "{errors}");
}

#[test]
fn reads_follow_a_copy_that_is_restored_damaged_synced_and_recreated() {
    let lab = Lab::loopback();
    let nodes = cluster(&lab, 3);
    let (mut app, backup) = (Application::start(&lab), lab.path_string("backup.sqlite"));
    let note = "SELECT v FROM note";
    app.sql("CREATE TABLE note AS SELECT 'original' AS v");
    nodes[0].run_ok(&["backup", "demo", &backup]);
    app.sql("UPDATE note SET v = 'changed'");
    app.await_local(&nodes, note, "changed");
    nodes[0].run_ok(&["restore", "demo", &backup, "--yes"]);
    app.sql("INSERT INTO t (id) VALUES (1)");
    app.await_local(&nodes, note, "original");

    let copy = nodes[2].newest_copy();
    let at = fs::read(&copy).expect("a copy").windows(8).position(|it| it == b"original");
    let file = File::options().write(true).open(&copy).expect("a copy");
    file.write_all_at(b"O", at.expect("the row is in the file") as u64).expect("written");
    // A commit empties the reader's cache.
    app.sql("INSERT INTO t (id) VALUES (2)");
    app.await_local(&nodes, COUNT, "2");
    assert_eq!(app.sql(note), "original");
    // The node may have noticed the damage already.
    let _ = nodes[2].run(&["verify", "demo"]);
    app.await_local(&nodes, note, "original");
    assert_ne!(nodes[2].newest_copy(), copy);

    nodes[0].run_ok(&["db", "drop", "demo", "--yes"]);
    nodes[0].run_ok(&["db", "create", "demo"]);
    Application::start(&lab).sql(CREATE_T);
    assert_eq!(app.sql(COUNT), "0");
    app.await_local(&nodes, COUNT, "0");

    let config = lab.file("config.json", r#"{ "readQuorum": 2 }"#);
    nodes[2].run_ok(&["db", "config", "demo", "--file", &config, "--yes"]);
    app.assert_remote(&nodes, COUNT, "0");
}

#[test]
fn only_the_group_reads_locally_and_the_node_keeps_its_locks() {
    let lab = Lab::loopback();
    let nodes = cluster(&lab, 1);
    fs::set_permissions(lab.path(""), Permissions::from_mode(0o755)).expect("a directory");
    let [mut member, mut outsider] = [GROUP, GROUP + 1].map(|group| {
        let mut app = Application::start(&lab);
        app.call(&format!("become(4242, {group})"));
        app
    });
    member.await_local(&nodes, COUNT, "0");
    outsider.assert_remote(&nodes, COUNT, "0");
    let copy = nodes[0].newest_copy();
    assert_eq!(member.call(&format!("os.access({copy:?}, os.R_OK)")), "False");
    let wanted = rustix::fs::FlockOperation::NonBlockingLockExclusive;
    let file = File::options().write(true).open(copy).expect("a copy");
    assert_eq!(rustix::fs::fcntl_lock(file, wanted), Err(rustix::io::Errno::AGAIN));
}

#[test]
fn machine_that_is_cut_off_gets_an_error_instead_of_old_data() {
    let lab = Lab::bridged(3);
    let (mut nodes, directory) = (lab.nodes(3), lab.path_string("local"));
    nodes[0]
        .flags
        .extend([format!("--local-reads=demo:{GROUP}"), format!("--local-reads-dir={directory}")]);
    let nodes = with_database_on(&lab, nodes);
    await_copies_online(&nodes);
    let (url, token) =
        (url(&nodes[..1], "timeout-ms=4000"), lab.file("token", &add_writer(&nodes)));
    client_library();
    let read = |options: &str| {
        let file = lab.file("demo.quorate", &format!("token-file = {token}\nurl = {url}{options}"));
        lab.run(1, &["run", "--", "sqlite3", &file, COUNT])
    };
    lab.partition(&[1]);
    await_insert(&nodes[1], 1, SETTLE_TIMEOUT);
    std::thread::sleep(LocalPermit::LIFETIME);
    for options in [&format!("\nlocal-reads = {directory}"), ""] {
        let (code, output) = read(options);
        assert!(code != 0 && output.contains("(14)"), "{output}");
    }
    // By now a user gets no stale data there either.
    std::fs::write(&token, nodes[0].admin_token()).expect("the file is replaced");
    assert_eq!(read("&reading=local"), (0, "0\n".to_owned()));
}

#[test]
fn function_for_each_of_ten_thousand_rows_takes_few_requests() {
    let lab = Lab::loopback();
    let nodes = cluster(&lab, 1);
    let mut app = Application::start(&lab);
    let before = requests_served(&nodes);
    let series = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 10000)";
    assert_eq!(app.sql(&format!("{series} SELECT sum(twice(i)) FROM n")), "100010000");
    let requests = requests_served(&nodes) - before;
    println!("{requests} requests");
    assert!(requests <= 20);
}
