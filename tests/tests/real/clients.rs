//! The native Rust client: server discovery, authentication and failover.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_io::client::{Client, ConnectError, Error, Options, ReadConsistency, Strategy};
use quorate_tests::{Lab, Node, StopOnDrop, eventually, resident_kb};

use super::databases::{SETTLE_TIMEOUT, await_exact_ids, with_database, with_database_on};
use super::users::{run, token};

/// Runs `work` on a new runtime on host 1.
pub(super) fn run_on_host1<T: Send>(lab: &Lab, work: impl AsyncFnOnce() -> T + Send) -> T {
    lab.run_async(1, work)
}

/// A connection URL with `nodes` as seeds and `query` as the query string.
pub(super) fn url<'a>(nodes: impl IntoIterator<Item = &'a Node>, query: &str) -> String {
    let known = nodes.into_iter().map(|node| node.client().expect("a client address"));
    let hosts: Vec<String> = known.collect();
    format!("quorate://{}/demo?{query}", hosts.join(","))
}

/// Starts a cluster with the database `demo`. Also returns a writer's token that every node
/// accepts.
pub(super) fn with_user(lab: &Lab, count: usize) -> (Vec<Node>, String) {
    let nodes = with_database(lab, count);
    let token = add_writer(lab, &nodes);
    (nodes, token)
}

/// Adds a writer, waits until every node knows it, and returns its token.
fn add_writer(lab: &Lab, nodes: &[Node]) -> String {
    run(lab, &nodes[0], &["user", "add", "root", "--role", "admin"]);
    let token = add_user_with_token(lab, &nodes[0], "app", "writer");
    for (node, host) in nodes.iter().zip(1..) {
        eventually("every node knows the user", SETTLE_TIMEOUT, || {
            let (code, output) =
                lab.run(host, &["user", "list", "--data", &super::databases::data_dir(node)]);
            if code == 0 && output.contains("app") { Ok(()) } else { Err(output) }
        });
    }
    token
}

/// Adds a user and returns a new token for it.
pub(super) fn add_user_with_token(lab: &Lab, node: &Node, name: &str, role: &str) -> String {
    run(lab, node, &["user", "add", name, "--role", role]);
    token(lab, node, name, "test")
}

pub(super) async fn connect(url: &str) -> Client {
    Client::connect(url).await.unwrap_or_else(|error| panic!("{url}: {error}"))
}

#[test]
fn client_fails_over_when_its_server_is_killed() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let url = url([&nodes[0]], &format!("token={token}"));
    let stalls = Mutex::new(Vec::new());
    let written = run_on_host1(&lab, async || {
        let client = connect(&url).await;
        let done = client.execute("INSERT INTO t VALUES (?, ?, ?)", (1, 1, 1)).await.unwrap();
        assert_eq!(done.rows_affected(), 1);
        let rows: Vec<(i64, i64)> = client.fetch("SELECT id, writer FROM t", ()).await.unwrap();
        assert_eq!(rows, [(1, 1)]);
        let refused = client.execute("INSERT INTO t VALUES (1, 1, 1)", ()).await.unwrap_err();
        let Error::Sql(sql) = refused else { panic!("{refused}") };
        assert!(sql.message.contains("UNIQUE"), "{sql}");
        let results = client
            .batch()
            .add("INSERT INTO t VALUES (?, 0, 0)", [2_i64])
            .add("UPDATE t SET number = number + 1 WHERE id = ?", (1,))
            .run()
            .await
            .unwrap();
        assert_eq!(results[1].rows_affected(), 1);
        for id in 3..400 {
            if id == 100 {
                let used = client.view().current_server.expect("a current server").to_string();
                let node =
                    nodes.iter_mut().find(|node| node.view().is_ok_and(|view| view.node == used));
                node.expect("the current server is one of the nodes").kill();
            }
            let started = Instant::now();
            client.execute("INSERT INTO t VALUES (?, 0, 0)", (id,)).await.unwrap();
            let count: i64 =
                client.fetch_one::<(i64,)>("SELECT count(*) FROM t", ()).await.unwrap().0;
            assert_eq!(count, i64::from(id), "reads must see earlier writes on any server");
            stalls.lock().unwrap().push(started.elapsed());
        }
        let layout = client.layout();
        assert_eq!(layout.servers.len(), 3);
        assert!(layout.shard("demo", None).is_some_and(|shard| shard.owner.is_some()));
        (1..400).collect::<BTreeSet<i64>>()
    });
    let longest = stalls.into_inner().unwrap().into_iter().max().unwrap_or_default();
    println!("longest stall: {longest:?}");
    let survivors: Vec<Node> =
        nodes.into_iter().filter_map(|mut n| n.is_running().then_some(n)).collect();
    await_exact_ids(&survivors, &written);
}

#[test]
fn client_skips_bad_seeds_and_reports_the_error_for_each() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 2);
    let live = nodes[0].client().unwrap();
    let http = nodes[1].view().unwrap().servers[1].http.clone().expect("an HTTP address");
    run_on_host1(&lab, async || {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let silent = (silent.local_addr().unwrap(), silent);
        let all = format!("127.0.0.1:1,{},{http},{live}", silent.0);
        let client = connect(&format!("quorate://{all}/demo?token={token}")).await;
        let count = client.fetch_one::<(i64,)>("SELECT count(*) FROM t", ()).await.unwrap();
        assert_eq!(count, (0,));
        // No seed is usable.
        let bad = format!("quorate://127.0.0.1:1,{},{http}/demo?timeout-ms=4000", silent.0);
        let error = Client::connect(&bad).await.unwrap_err();
        let output = error.to_string();
        assert!(matches!(error, ConnectError::NoServer { .. }), "{output}");
        assert!(output.contains("refused") && output.contains("no response"), "{output}");
        assert!(output.contains("not using the Quorate client protocol"), "{output}");
    });
}

#[test]
fn authentication_and_permission_errors_are_not_retried() {
    let lab = Lab::loopback();
    let (nodes, _) = with_user(&lab, 2);
    let reader = add_user_with_token(&lab, &nodes[0], "eyes", "reader");
    let plain = url(&nodes, "");
    run_on_host1(&lab, async || {
        let started = Instant::now();
        for url in [plain.clone(), format!("{plain}&token=wrong"), format!("{plain}&token=qrt_x")] {
            let error = Client::connect(&url).await.unwrap_err();
            assert!(matches!(error, ConnectError::Refused { .. }), "{url}: {error}");
        }
        assert!(started.elapsed() < Duration::from_secs(5));
        let client = eventually_connect(&format!("{plain}&token={reader}")).await;
        let count = client.fetch_one::<(i64,)>("SELECT count(*) FROM t", ()).await.unwrap();
        assert_eq!(count, (0,));
        let error = client.execute("INSERT INTO t VALUES (1, 1, 1)", ()).await.unwrap_err();
        assert!(
            matches!(&error, Error::PermissionDenied(reason) if reason.contains("writer")),
            "{error}"
        );
        let error = client.query("INSERT INTO t VALUES (1, 1, 1)", ()).await.unwrap_err();
        assert!(matches!(&error, Error::Sql(_)), "{error}");
        let long = "x".repeat(10 << 20);
        let error = client.query("SELECT ?", (long,)).await.unwrap_err();
        assert!(matches!(&error, Error::TooLarge { .. }), "{error}");
    });
}

/// Retries connecting, because a new user may not have replicated to every node yet.
async fn eventually_connect(url: &str) -> Client {
    for _ in 0..100 {
        if let Ok(client) = Client::connect(url).await {
            return client;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    connect(url).await
}

/// The results of a write workload.
struct WriteReport {
    acknowledged: BTreeSet<i64>,
    errors: Vec<String>,
    longest: Duration,
    count: usize,
}

/// Runs `writers` clients on a host until `stop` is set. Each reads back every row it writes.
fn write_until(
    (lab, host): (&Lab, usize),
    url: &str,
    writers: usize,
    stop: &AtomicBool,
) -> WriteReport {
    let next = AtomicI64::new(1);
    let written = Mutex::new(WriteReport {
        acknowledged: BTreeSet::new(),
        errors: Vec::new(),
        longest: Duration::ZERO,
        count: 0,
    });
    lab.run_async(host, async || {
        let one = async |writer: usize| {
            let client = connect(url).await.timeout(Duration::from_secs(30));
            while !stop.load(Ordering::Relaxed) {
                let id = next.fetch_add(1, Ordering::Relaxed);
                let started = Instant::now();
                let sql = "INSERT INTO t VALUES (?, ?, 0)";
                let done =
                    client.execute(sql, (id, i64::try_from(writer).expect("a small number"))).await;
                let took = started.elapsed();
                let read = client.fetch::<(i64,)>("SELECT id FROM t WHERE id = ?", (id,)).await;
                let mut written = written.lock().expect("no writer panics");
                written.count += 1;
                written.longest = written.longest.max(took);
                match done {
                    Ok(_) => _ = written.acknowledged.insert(id),
                    Err(error) => written.errors.push(format!("{id} after {took:?}: {error}")),
                }
                match read {
                    Ok(rows) if rows == [(id,)] => {}
                    other => written.errors.push(format!("reading {id} returned {other:?}")),
                }
            }
        };
        let mut all = Vec::new();
        for writer in 0..writers {
            all.push(one(writer));
        }
        join_all(all).await;
    });
    written.into_inner().expect("no writer panics")
}

/// Runs eight writers during `inject_faults` and asserts that none saw an error.
fn write_during(lab: &Lab, url: &str, inject_faults: impl FnOnce()) -> WriteReport {
    write_on_host_during((lab, 1), url, inject_faults)
}

fn write_on_host_during(at: (&Lab, usize), url: &str, inject_faults: impl FnOnce()) -> WriteReport {
    let stop = AtomicBool::new(false);
    let written = thread::scope(|scope| {
        let writers = scope.spawn(|| write_until(at, url, 8, &stop));
        {
            let _stop_guard = StopOnDrop(&stop);
            inject_faults();
        }
        writers.join().expect("the writers finish")
    });
    println!("{} writes, longest stall {:?}", written.count, written.longest);
    assert_eq!(written.errors, Vec::<String>::new());
    written
}

/// The duration of fault injection: `CLIENT_SECONDS`, or 20 seconds by default.
fn fault_duration() -> Duration {
    let given = std::env::var("CLIENT_SECONDS").ok().and_then(|text| text.parse().ok());
    Duration::from_secs(given.unwrap_or(20))
}

#[test]
fn writers_see_no_errors_while_nodes_are_killed_and_frozen() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let url = url(&nodes, &format!("token={token}"));
    let written = write_during(&lab, &url, || {
        let started = Instant::now();
        let mut round = 0_usize;
        while started.elapsed() < fault_duration() {
            let at = round % 3;
            match round % 4 {
                0 | 2 => {
                    nodes[at].kill();
                    thread::sleep(Duration::from_millis(700));
                    nodes[at].start();
                }
                // One freeze is shorter than the client's response timeout, the other longer.
                1 => freeze(&nodes[at], Duration::from_millis(600)),
                _ => freeze(&nodes[at], Duration::from_secs(4)),
            }
            // Inject one fault at a time: wait for full recovery first.
            lab.await_cluster(&nodes);
            await_copies_online(&nodes);
            round += 1;
        }
    });
    assert!(written.acknowledged.len() > 100, "{}", written.acknowledged.len());
    await_exact_ids(&nodes, &written.acknowledged);
}

#[test]
fn writers_see_no_errors_while_nodes_are_partitioned() {
    let lab = Lab::bridged(4);
    let open = |node: Node| node.with(["--client", "0.0.0.0:2424"]);
    let nodes = with_database_on(&lab, lab.nodes(3).into_iter().map(open).collect());
    let token = add_writer(&lab, &nodes);
    let url = format!("quorate://10.77.0.1:2424,10.77.0.2:2424,10.77.0.3:2424/demo?token={token}");
    // The clients run on host 4, which stays connected.
    let written = write_on_host_during((&lab, 4), &url, || {
        let started = Instant::now();
        let mut round = 0_usize;
        while started.elapsed() < fault_duration() || round < 4 {
            lab.unplug(round % 3 + 1);
            // Alternate between an outage shorter than the client's response timeout and one longer
            // than the failure detector's.
            thread::sleep(Duration::from_millis(if round.is_multiple_of(2) { 600 } else { 7000 }));
            lab.heal();
            lab.await_cluster(&nodes);
            await_copies_online(&nodes);
            round += 1;
        }
    });
    assert!(written.acknowledged.len() > 100, "{}", written.acknowledged.len());
    await_exact_ids(&nodes, &written.acknowledged);
}

pub(super) fn freeze(node: &Node, duration: Duration) {
    node.freeze();
    thread::sleep(duration);
    node.thaw();
}

/// Waits until all copies are `ONLINE`.
pub(super) fn await_copies_online(nodes: &[Node]) {
    eventually("all copies are online", SETTLE_TIMEOUT, || {
        let (_, layout) = nodes[0].get("/layout")?;
        let copies: Vec<_> = layout["shards"].as_array().into_iter().flatten().collect();
        let online = |shard: &&serde_json::Value| {
            let copies = shard["copies"].as_array().cloned().unwrap_or_default();
            !copies.is_empty() && copies.iter().all(|copy| copy["status"] == "ONLINE")
        };
        match !copies.is_empty() && copies.iter().all(online) {
            true => Ok(()),
            false => Err(layout.to_string()),
        }
    });
}

#[test]
fn rolling_restart_under_load_causes_no_errors() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let url = url(&nodes, &format!("token={token}"));
    let written = write_during(&lab, &url, || {
        for at in 0..3 {
            thread::sleep(Duration::from_millis(500));
            assert_eq!(nodes[at].stop(), 0);
            nodes[at].start();
            lab.await_cluster(&nodes);
            await_copies_online(&nodes);
        }
    });
    await_exact_ids(&nodes, &written.acknowledged);
}

#[test]
fn full_outage_fails_short_calls_and_applies_long_calls_exactly_once() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let url = url(&nodes, &format!("token={token}"));
    let ((started, ready), down) = (std::sync::mpsc::channel(), AtomicBool::new(false));
    let acknowledged = thread::scope(|scope| {
        let (lab, url, down) = (&lab, &url, &down);
        // Move the sender into the thread, so that a panic there unblocks the receiver.
        let calls = scope.spawn(move || {
            run_on_host1(lab, async move || {
                let client = connect(url).await;
                client.execute("INSERT INTO t VALUES (0, 0, 0)", ()).await.unwrap();
                started.send(()).unwrap();
                // Wait until all nodes are down, or a survivor could still accept the call.
                while !down.load(Ordering::Relaxed) || client.view().current_server.is_some() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                let short = client.timeout(Duration::from_millis(800));
                let long = client.timeout(Duration::from_secs(60));
                let mut all = vec![0];
                let began = Instant::now();
                let error =
                    short.execute("INSERT INTO t VALUES (100, 0, 0)", ()).await.unwrap_err();
                assert!(matches!(&error, Error::TimedOut { .. }), "{error}");
                assert!(error.to_string().contains("no server"), "{error}");
                let took = began.elapsed();
                assert!(took >= Duration::from_millis(800) && took < Duration::from_secs(3));
                started.send(()).unwrap();
                for id in 1..=20 {
                    long.execute("INSERT INTO t VALUES (?, 0, 0)", (id,)).await.unwrap();
                    all.push(id);
                }
                all
            })
        });
        ready.recv().expect("the first write succeeded");
        nodes.iter_mut().for_each(Node::kill);
        down.store(true, Ordering::Relaxed);
        ready.recv().expect("the short call failed");
        thread::sleep(Duration::from_secs(10));
        nodes.iter_mut().for_each(Node::start);
        calls.join().expect("the client thread finishes")
    });
    await_exact_ids(&nodes, &acknowledged.into_iter().collect());
}

#[test]
fn sticky_clients_keep_their_server_and_spread_over_all_servers() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 3);
    let seeds: Vec<(String, u16)> = nodes
        .iter()
        .map(|node| node.client().unwrap())
        .map(|at| at.rsplit_once(':').map(|(h, p)| (h.to_owned(), p.parse().unwrap())).unwrap())
        .collect();
    run_on_host1(&lab, async || {
        let with = async |strategy| {
            let token = Some(token.clone());
            let options = Options { strategy, token, ..Options::new(seeds.clone()) };
            Client::connect_with(options, "demo", None)
                .await
                .unwrap()
                .read_consistency(ReadConsistency::Local)
        };
        // Each client uses one server; together they use all three.
        let mut used = BTreeSet::new();
        for _ in 0..24 {
            let client = with(Strategy::Sticky).await;
            let before = client.view().current_server;
            for _ in 0..20 {
                client.query("SELECT 1", ()).await.unwrap();
            }
            assert_eq!(
                client.view().current_server,
                before,
                "a sticky client must keep its server"
            );
            used.extend(before);
        }
        assert_eq!(used.len(), 3, "clients must spread over all servers");
    });
}

/// The times at which one listener saw the fourth server join, go away and leave.
#[derive(Clone, Copy, Default)]
struct EventTimes {
    joined: Option<Instant>,
    away: Option<Instant>,
    left: Option<Instant>,
}

const LISTENERS: usize = 1000;

/// The number of listeners that have reached each step. A watch delivers only the latest layout, so
/// a slow listener could miss a short-lived state. The test therefore waits for all listeners
/// before the next step.
#[derive(Default)]
struct ListenerCounts {
    ready: AtomicI64,
    joined: AtomicI64,
    away: AtomicI64,
}

/// Watches the layout until the fourth server has joined, gone away and left.
async fn listen(url: &str, counts: &ListenerCounts) -> EventTimes {
    let client = connect(url).await;
    let mut view = client.watch();
    let mut times = EventTimes::default();
    let mut newest = 0;
    counts.ready.fetch_add(1, Ordering::Relaxed);
    loop {
        {
            let view = view.borrow_and_update();
            let layout = &view.layout;
            assert!(layout.version.0 >= newest, "the layout version must never decrease");
            newest = layout.version.0;
            let fourth = layout.servers.iter().find(|server| server.name == "n4");
            match (fourth, times.joined) {
                (Some(_), None) => {
                    times.joined = Some(Instant::now());
                    counts.joined.fetch_add(1, Ordering::Relaxed);
                }
                (Some(server), Some(_)) if !server.is_online && times.away.is_none() => {
                    times.away = Some(Instant::now());
                    counts.away.fetch_add(1, Ordering::Relaxed);
                }
                (None, Some(_)) => {
                    times.left = Some(Instant::now());
                    return times;
                }
                _ => {}
            }
        }
        view.changed().await.expect("the client is still open");
    }
}

#[test]
fn thousand_listeners_see_a_server_join_and_leave_in_order() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 3);
    let url = url(&nodes, &format!("token={token}&timeout-ms=60000"));
    let before: u64 = nodes.iter().map(|node| resident_kb(node.id())).max().unwrap_or_default();
    let counts = Arc::new(ListenerCounts::default());
    let all = |what: &str, by: &AtomicI64| {
        eventually(what, Duration::from_secs(120), || {
            let count = by.load(Ordering::Relaxed);
            if count == LISTENERS as i64 { Ok(()) } else { Err(count.to_string()) }
        });
    };
    let (times, after) = thread::scope(|scope| {
        let listeners = scope.spawn(|| {
            run_on_host1(&lab, async || {
                let mut all = tokio::task::JoinSet::new();
                for _ in 0..LISTENERS {
                    let (url, counts) = (url.clone(), Arc::clone(&counts));
                    all.spawn(async move { listen(&url, &counts).await });
                }
                // If a step fails, the listeners would otherwise wait forever.
                tokio::time::timeout(Duration::from_secs(300), all.join_all()).await
            })
        });
        all("all listeners are connected", &counts.ready);
        let mut fourth = lab.node(4);
        fourth.start();
        lab.await_cluster(nodes.iter().chain([&fourth]));
        all("all listeners saw n4 join", &counts.joined);
        assert_eq!(fourth.stop(), 0);
        let after: u64 = nodes.iter().map(|node| resident_kb(node.id())).max().unwrap_or_default();
        all("all listeners saw n4 go away", &counts.away);
        let data = super::databases::data_dir(&nodes[0]);
        let (code, output) = lab.run(1, &["server", "remove", "n4", "--data", &data]);
        assert_eq!(code, 0, "{output}");
        (listeners.join().expect("no panic").expect("all listeners saw n4 leave"), after)
    });
    assert_eq!(times.len(), LISTENERS);
    let spread = |what: fn(&EventTimes) -> Option<Instant>| {
        let all: Vec<Instant> =
            times.iter().map(|times| what(times).expect("every listener saw the event")).collect();
        let first = all.iter().min().expect("one");
        all.iter().map(|at| at.duration_since(*first)).max().expect("one")
    };
    let (joined, away) = (spread(|times| times.joined), spread(|times| times.away));
    let left = spread(|times| times.left);
    let rate = (3 * LISTENERS) as f64 / (joined + away + left).as_secs_f64();
    println!(
        "spread between the first and last of {LISTENERS} listeners: joined {joined:?}, away \
         {away:?}, left {left:?} ({rate:.0} layouts/s); RSS {before} kB before, {after} kB with \
         listeners"
    );
    for times in times {
        assert!(times.joined < times.away && times.away < times.left, "events are out of order");
    }
    // Memory use for a thousand connections must be bounded.
    assert!(after < before + 200_000, "{before} kB before, {after} kB with the listeners");
}
