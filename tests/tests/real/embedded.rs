//! A node inside a program, and the standalone node for tests.

use std::path::Path;
use std::time::Instant;

use quorate_client::Client;
use quorate_tests::{CheckOutput as _, Lab, Piped, Process, SETTLE_TIMEOUT, eventually, example};
use rustix::process::Signal;

#[test]
fn three_copies_of_the_example_form_a_cluster_and_survive_the_loss_of_any() {
    let program = example("guestbook");
    let lab = Lab::loopback();
    let start = |number: usize| {
        let mut command = lab.program_command(1, &program);
        command.arg(lab.path(&number.to_string()));
        Piped::start(command)
    };
    let mut copies = Vec::from_iter((0..3).map(start));
    copies.iter_mut().for_each(|copy| _ = copy.await_line(|line| line == "ready"));
    let mut entries = Vec::new();
    for lost in 0..3 {
        let mut add = |copy: &mut Piped| {
            entries.push(format!("entry {}", entries.len()));
            let all =
                copy.send_and_await(&entries[entries.len() - 1], |it| it.starts_with("entries"));
            assert_eq!(all, format!("entries: {}", entries.join(", ")));
        };
        add(&mut copies[lost]);
        copies.remove(lost).kill();
        copies.iter_mut().for_each(&mut add);
        copies.insert(lost, start(lost));
        copies[lost].await_line(|line| line == "ready");
    }
    for copy in copies {
        let (code, errors) = copy.finish();
        assert_eq!((code, errors.as_str()), (0, ""));
    }
}

#[test]
fn standalone_node_leaves_the_users_own_alone_and_removes_its_data() {
    let lab = Lab::loopback();
    let temporary = lab.path("tmp");
    std::fs::create_dir(&temporary).expect("a directory");
    let start = |args: &[&str], name: &str| {
        let mut command = lab.command(1, &[&["start", "--log=error"], args].concat());
        Process::spawn_logged(command.env("TMPDIR", &temporary), &lab.path(name))
    };
    // With default settings, this node admits every other node of its user on the host.
    let data = lab.path_string("own");
    let _own = start(&["--data", &data], "own.log");
    let own = |args: &[&str]| lab.run(1, &[args, &["--data", &data]].concat());
    own(&["status", "--wait"]).assert(0, &[]);
    own(&["db", "create", "demo"]).assert(0, &[]);

    let mut standalone = start(&["--standalone"], "standalone.log");
    let printed = eventually("the URLs are printed", SETTLE_TIMEOUT, || {
        let text = std::fs::read_to_string(lab.path("standalone.log")).unwrap_or_default();
        if text.lines().count() == 2 { Ok(text) } else { Err(text) }
    });
    let (native, http) = printed.trim().split_once('\n').expect("two lines");
    lab.run_async(1, async || {
        let client = Client::connect(native).await.expect("a connection");
        client.execute("CREATE TABLE t AS SELECT 42 AS a", ()).await.expect("a table");
        assert_eq!((client.layout().servers.len(), client.layout().shards.len()), (1, 1));
    });
    let (url, token) = http.split_once("?authToken=").expect("a token");
    let refused = lab.run(1, &["status", "--url", http]);
    assert!(!format!("{refused:?}").contains(token));
    refused.assert(2, &["QUORATE_TOKEN"]);
    let query = [
        "-s",
        &format!("{url}query"),
        "--oauth2-bearer",
        token,
        "--json",
        r#"{"sql": "SELECT a FROM t"}"#,
    ];
    lab.run_program(1, Path::new("curl"), &query).assert(0, &["42"]);
    let status: serde_json::Value =
        serde_json::from_str(&own(&["status", "--json"]).1).expect("JSON");
    assert_eq!(status["servers"].as_array().map(Vec::len), Some(1));

    lab.run(1, &["start", "--standalone", "--data", &data]).assert(2, &["belongs to a node"]);
    let invalid = ["start", "--standalone", "--default-database", "no/name"];
    lab.run(1, &invalid).assert(2, &["no/name"]);
    standalone.signal(Signal::TERM);
    assert!(standalone.await_exit(SETTLE_TIMEOUT).success());
    assert_eq!(temporary.read_dir().expect("a directory").count(), 0);
    own(&["sql", "demo", "CREATE TABLE t (a)"]).assert(0, &[]);
}

#[test]
fn standalone_node_keeps_a_directory_that_has_the_default_name() {
    let lab = Lab::loopback();
    let (directory, log) = (lab.path("project"), lab.path("log"));
    std::fs::create_dir(&directory).expect("a directory");
    let mut command = lab.command(1, &["start", "--standalone", "--data", "./quorate-data"]);
    let mut node = Process::spawn_logged(command.current_dir(&directory), &log);
    eventually("the URLs are printed", SETTLE_TIMEOUT, || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        if text.contains("?authToken=") { Ok(()) } else { Err(text) }
    });
    node.signal(Signal::TERM);
    assert!(node.await_exit(SETTLE_TIMEOUT).success());
    assert!(directory.join("quorate-data/FORMAT").exists());
}

#[test]
fn program_run_by_root_leaves_another_users_directory_alone() {
    let lab = Lab::loopback();
    let data = lab.path("data");
    std::fs::create_dir(&data).expect("a directory");
    std::os::unix::fs::chown(&data, Some(65534), Some(65534)).expect("the test runs as root");
    lab.run_program(1, &example("guestbook"), &[&lab.path_string("data")])
        .assert(1, &["is owned by user 65534"]);
    assert_eq!(data.read_dir().expect("a directory").count(), 0);
}

#[test]
fn standalone_node_that_is_stopped_while_it_starts_succeeds_and_removes_its_data() {
    let lab = Lab::loopback();
    let temporary = lab.path("tmp");
    std::fs::create_dir(&temporary).expect("a directory");
    let is_empty = || temporary.read_dir().expect("a directory").next().is_none();
    for _ in 0..10 {
        let mut command = lab.command(1, &["start", "--standalone"]);
        let mut node = Process::spawn_logged(command.env("TMPDIR", &temporary), &lab.path("log"));
        // The start takes only milliseconds, which `eventually` would sleep through.
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        while is_empty() {
            assert!(Instant::now() < deadline, "the node has created no directory");
            std::thread::yield_now();
        }
        node.signal(Signal::TERM);
        assert!(node.await_exit(SETTLE_TIMEOUT).success());
        assert!(is_empty());
    }
}
