//! A store that behaves as S3 may: it is slow, throttles, refuses requests and archives objects.

use std::io::{Read as _, Write as _};
use std::sync::atomic::AtomicU64;

use quorate_tests::{Process, S3Fault, S3Relay, S3Request, holds_for};

use super::*;

const URL: &str = "s3://backups/prefix";
const DENIED: S3Fault =
    S3Fault::Refuse(403, "AccessDenied", "User quorate is not authorized to delete");

fn store_behind_relay(lab: &Lab) -> (Process, S3Relay) {
    (start_seaweedfs(lab), S3Relay::start(lab))
}

fn node_with(lab: &Lab, variables: &[(&str, &str)]) -> Node {
    let mut node = lab.named("n1", 1).with(["--backup-to", URL, "--backup-interval", "200ms"]);
    let variables = variables.iter().map(|(name, value)| format!("{name}={value}"));
    node.launcher = ["env".to_owned()].into_iter().chain(variables).collect();
    node
}

fn run(lab: &Lab, args: &[&str]) -> (i32, String) {
    let (code, output, errors) =
        lab.run_with(1, &[args, &["--from", URL]].concat(), &S3Relay::VARIABLES, "");
    (code, output + &errors)
}

fn is_snapshot(request: &S3Request, method: &str) -> bool {
    request.line.starts_with(method) && request.line.contains(".sqlite.zst")
}

fn downloaded(requests: &[S3Request]) -> u64 {
    let snapshots = requests.iter().filter(|it| is_snapshot(it, "GET"));
    snapshots.map(|it| AtomicU64::load(&it.response_bytes, Ordering::Relaxed)).sum()
}

/// A node whose newest snapshot has two parts, of 8.4 and 0.6 MB, once it is taken.
fn with_large_database(lab: &Lab) -> Vec<Node> {
    let nodes = with_database_on(lab, vec![node_with(lab, &S3Relay::VARIABLES)]);
    for id in 0..3 {
        nodes[0]
            .execute("demo", &format!("INSERT INTO t VALUES ({id}, 0, randomblob(3000000))"))
            .expect("committed");
    }
    await_current(&nodes[0]);
    nodes
}

/// The first part and the completion each take longer than the 30 s after which a request without progress fails.
#[test]
fn snapshot_finishes_on_a_slow_link_and_repeats_only_a_broken_part() {
    let lab = Lab::loopback();
    let (_store, relay) = store_behind_relay(&lab);
    let nodes = with_large_database(&lab);
    let mut faults =
        vec![S3Fault::Cut(100_000), S3Fault::Refuse(503, "SlowDown", "Reduce your request rate")];
    faults.extend([faults[1]; 2]);
    relay.set_rule(move |request| match &request.line {
        line if line.contains("partNumber=2") => faults.pop().unwrap_or(S3Fault::None),
        line if line.starts_with("POST") && line.contains("uploadId") => {
            S3Fault::Delay(Duration::from_secs(35))
        }
        _ => S3Fault::None,
    });
    relay.set_rate(250_000);
    drop(relay.take_requests());
    nodes[0].run_ok(&["backups", "snapshot", "demo"]);
    let requests = relay.take_requests();
    let count = |method, part| {
        requests.iter().filter(|it| is_snapshot(it, method) && it.line.contains(part)).count()
    };
    let counts = [
        ("POST", "uploads"),
        ("PUT", "partNumber=1"),
        ("PUT", "partNumber=2"),
        ("POST", "uploadId"),
    ];
    assert_eq!(counts.map(|(method, part)| count(method, part)), [1, 1, 5, 1]);
}

#[test]
fn restore_outlasts_throttling_and_continues_a_broken_download() {
    let lab = Lab::loopback();
    let (_store, relay) = store_behind_relay(&lab);
    let mut nodes = with_large_database(&lab);
    nodes[0].run_ok(&["backups", "snapshot", "demo"]);
    nodes[0].kill();
    let mut faults = vec![S3Fault::Cut(5_000_000)];
    faults.extend([S3Fault::Refuse(503, "SlowDown", "Reduce your request rate"); 4]);
    relay.set_rule(move |it| {
        if is_snapshot(it, "GET") { faults.pop().unwrap_or(S3Fault::None) } else { S3Fault::None }
    });
    relay.set_rate(1_500_000);
    drop(relay.take_requests());
    let file = lab.path_string("restored.sqlite");
    run(&lab, &["restore", "demo", "--output", &file])
        .assert(0, &["503 Service Unavailable", "downloaded ", "restored"]);
    assert_eq!(take_ids(&file), (0..3).collect());
    assert!(downloaded(&relay.take_requests()) < 10_000_000, "the first 5 MB are kept");
}

#[test]
fn locked_bucket_that_refuses_deletes_is_backed_up_and_not_read_again() {
    let lab = Lab::loopback();
    let (_store, relay) = store_behind_relay(&lab);
    relay.set_rule(|S3Request { line, headers, .. }| match line.split(' ').next() {
        Some("PUT") if !headers.contains("x-amz-checksum-") && !headers.contains("content-md5") => {
            S3Fault::Refuse(400, "InvalidRequest", "A checksum is required with Object Lock")
        }
        Some("POST") if line.contains("?delete") => DENIED,
        _ => S3Fault::None,
    });
    let node = node_with(&lab, &S3Relay::VARIABLES).with([
        "--backup-retention",
        "1s",
        "--backup-audit-interval",
        "1h",
    ]);
    let nodes = with_database_on(&lab, vec![node]);
    eventually("the refusal shows before anything is pruned", DEADLINE, || {
        nodes[0]
            .run(&["status"])
            .check(0, &["BACKUP STORE", "AccessDenied: User quorate is not authorized to delete"])
    });
    insert_and_back_up(&nodes[0], 1);
    nodes[0].run_ok(&["backups", "snapshot", "demo"]);
    let mut requests = Vec::new();
    eventually("pruning has been tried several times", DEADLINE, || {
        requests.extend(relay.take_requests());
        let first_read = requests
            .iter()
            .position(|it| is_snapshot(it, "GET") && !it.headers.contains("bytes=0-3\r"));
        let refused = requests[first_read.ok_or("no snapshot was read")?..]
            .iter()
            .filter(|it| it.line.contains("?delete"));
        (refused.count() >= 12).then_some(()).ok_or_else(String::new)
    });
    let reads =
        requests.iter().filter(|it| is_snapshot(it, "GET") && !it.headers.contains("bytes=0-3\r"));
    assert_eq!(reads.count(), 1);
    relay.set_rule(|_| S3Fault::None);
    eventually("the backup is pruned", DEADLINE, || {
        run(&lab, &["backups", "list", "--json"]).check(0, &["\"snapshots\": 1"])
    });
}

#[test]
fn archived_snapshot_is_named_and_replaced() {
    let lab = Lab::loopback();
    let (_store, relay) = store_behind_relay(&lab);
    let mut nodes = with_database_on(&lab, vec![node_with(&lab, &S3Relay::VARIABLES)]);
    insert_and_back_up(&nodes[0], 1);
    nodes[0].kill();
    let stored = relay.take_requests().into_iter().filter(|it| is_snapshot(it, "PUT"));
    let archived = Vec::from_iter(stored.map(|it| it.line.replace("PUT", "GET")));
    let refusal = S3Fault::Refuse(
        403,
        "InvalidObjectState",
        "The operation is not valid for the object's storage class",
    );
    relay.set_rule(move |it| if archived.contains(&it.line) { refusal } else { S3Fault::None });
    let restore = ["restore", "demo", "--output", &lab.path_string("restored.sqlite")];
    run(&lab, &restore).assert(1, &["archive storage class", "restore-object"]);
    lab.start(&mut nodes);
    nodes[0].await_log("archive storage class", DEADLINE);
    eventually("a new snapshot is stored", DEADLINE, || run(&lab, &restore).check(0, &[]));
    assert_eq!(take_ids(restore[3]), [1].into());
}

#[test]
fn empty_variables_are_unset_and_the_container_gives_the_credentials() {
    let lab = Lab::loopback();
    let _store = start_seaweedfs(&lab);
    let listener =
        lab.inside(1, || std::net::TcpListener::bind("127.0.0.1:8335")).expect("a free port");
    let container = std::thread::spawn(move || {
        let (mut client, mut request) = (listener.accept().expect("a request").0, [0; 4096]);
        let length = client.read(&mut request).expect("a request");
        let body = json!({
            "AccessKeyId": "testkey", "SecretAccessKey": S3_SECRET, "Token": "", "Expiration": "2100-01-01T00:00:00Z",
        });
        write!(client, "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}").expect("a response");
        String::from_utf8_lossy(&request[..length]).into_owned()
    });
    let variables = [
        ("AWS_ACCESS_KEY_ID", ""),
        ("AWS_SECRET_ACCESS_KEY", ""),
        ("AWS_REGION", ""),
        ("AWS_CA_BUNDLE", ""),
        ("AWS_ENDPOINT_URL", ""),
        ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:8333"),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://127.0.0.1:8335/"),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "token-of-the-container"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
    ];
    let nodes = with_database_on(&lab, vec![node_with(&lab, &variables)]);
    await_current(&nodes[0]);
    assert!(container.join().expect("answered").contains("token-of-the-container"));
    let bundle = [&S3_VARIABLES[..], &[("AWS_CA_BUNDLE", "/dev/null")]].concat();
    lab.run_with(1, &["backups", "list", "--from", URL], &bundle, "").assert(2, &["AWS_CA_BUNDLE"]);
}

#[test]
fn certificate_is_refused_at_once_unless_the_bundle_has_it() {
    let lab = Lab::loopback();
    let openssl = |args: &str| {
        let mut command = lab.program_command(1, Path::new("openssl"));
        command.args(args.split_whitespace()).current_dir(lab.path(""));
        command
    };
    let create = "req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out ca.pem -subj /CN=store \
                  -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
    assert!(openssl(create).output().expect("openssl").status.success());
    let serve = "s_server -quiet -www -accept 127.0.0.1:9443 -cert ca.pem -key key.pem";
    let _server = Process::spawn_logged(&mut openssl(serve), &lab.path("server.out"));
    let list = |bundle: &str| {
        let own = [("AWS_ENDPOINT_URL_S3", "https://127.0.0.1:9443"), ("AWS_CA_BUNDLE", bundle)];
        lab.run_with(
            1,
            &["backups", "list", "--from", URL],
            &[&S3_VARIABLES[..], &own].concat(),
            "",
        )
    };
    list("").assert(1, &["invalid peer certificate", "AWS_CA_BUNDLE"]);
    list(&lab.path_string("ca.pem")).assert(1, &["answers with a web page"]);
}

#[test]
fn retention_covers_unfinished_files_and_a_continued_cluster_but_no_other() {
    let lab = Lab::loopback();
    let (store, dir) = (Store { lab: &lab, url: lab.path_string("store") }, lab.path("store"));
    let start = |name| {
        let mut nodes = vec![store.node(name).with(["--group", name, "--backup-retention", "2s"])];
        lab.start(&mut nodes);
        nodes.remove(0)
    };
    let create = |node: &Node, databases: &[&str]| {
        databases.iter().for_each(|name| _ = node.run_ok(&["db", "create", name]));
        await_current(node);
        eventually("the manifest is stored", DEADLINE, || {
            store.run(&["backups", "verify"]).check(0, databases)
        });
    };
    let clusters =
        |database: &str| fs::read_dir(dir.join(database).join("main")).map_or(0, Iterator::count);
    let (mut lost, mut stranger, running) = (start("lost"), start("stranger"), start("running"));
    create(&lost, &["demo", "skipped"]);
    create(&stranger, &["foreign"]);
    create(&running, &["rehearsed"]);
    assert_eq!((lost.stop(), stranger.stop()), (0, 0));
    let staged =
        dir.join("dropped/main/0123456789abcdef0123456789abcdef-1/snapshots/1.sqlite.zst#1");
    fs::create_dir_all(staged.parent().expect("a folder")).expect("created");
    [&staged, &dir.join("notes#1")]
        .iter()
        .for_each(|file| fs::write(file, "part").expect("written"));

    let (rehearsal, rebuilt) = (start("rehearsal"), start("rebuilt"));
    let restore = |node: &Node, args: &[&str]| {
        store
            .run(&[&["restore-cluster", "--yes", "--data", &node.data_dir()], args].concat())
            .assert(0, &[]);
    };
    restore(&rehearsal, &["--cluster", "running"]);
    await_current(&rehearsal);
    running.sql("rehearsed", "CREATE TABLE later (a)").assert(0, &[]);
    restore(&rebuilt, &["--cluster", "lost", "--skip", "skipped"]);
    await_current(&rebuilt);
    eventually("the former backup and the unfinished file are deleted", DEADLINE, || {
        (clusters("demo") == 1 && !dir.join("dropped").exists())
            .then_some(())
            .ok_or_else(String::new)
    });
    holds_for("the other backups stay", Duration::from_secs(2), || {
        let counts = ["skipped", "foreign", "rehearsed"].map(clusters);
        (counts == [1, 1, 2] && dir.join("notes#1").exists())
            .then_some(())
            .ok_or(format!("{counts:?}"))
    });
    store.run(&["backups", "verify", "demo"]).assert(0, &[]);
}
