//! The native Rust client: server discovery, authentication and failover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_client::{Client, ConnectError, Error, Options, ReadConsistency, Strategy};
use quorate_tests::{
    Lab, Node, Running, SETTLE_TIMEOUT, add_user_with_token, add_writer, await_copies_online,
    await_exact_ids, connect, eventually, resident_kb, under_load, url, with_database_on,
    with_user,
};

#[test]
fn client_fails_over_when_its_server_is_killed() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let url = url([&nodes[0]], &format!("token={token}&strategy=sticky"));
    let mut longest = Duration::ZERO;
    let written = lab.run_async(1, async || {
        let client = connect(&url).await;
        let result = client.execute("INSERT INTO t VALUES (?, ?, ?)", (1, 1, 1)).await.unwrap();
        assert_eq!(result.rows_affected(), 1);
        let rows: Vec<(i64, i64)> = client.fetch("SELECT id, writer FROM t", ()).await.unwrap();
        assert_eq!(rows, [(1, 1)]);
        let refused = client.execute("INSERT INTO t VALUES (1, 1, 1)", ()).await.unwrap_err();
        let Error::Sql(sql) = refused else { panic!("{refused}") };
        assert!(sql.message.contains("UNIQUE"), "{sql}");
        let batch = client.batch().add("INSERT INTO t VALUES (?, 0, 0)", [2_i64]);
        let batch = batch.add("UPDATE t SET number = number + 1 WHERE id = ?", (1,));
        let results = batch.run().await.unwrap();
        assert_eq!(results[1].rows_affected(), 1);
        for id in 3..400 {
            if id == 100 {
                let current = client.view().current_server.expect("a current server").to_string();
                let node = nodes
                    .iter_mut()
                    .find(|node| node.view().is_ok_and(|view| view.node == current));
                node.expect("the current server is one of the nodes").kill();
            }
            let started = Instant::now();
            client.execute("INSERT INTO t VALUES (?, 0, 0)", (id,)).await.unwrap();
            let count: i64 =
                client.fetch_one::<(i64,)>("SELECT count(*) FROM t", ()).await.unwrap().0;
            assert_eq!(count, i64::from(id), "reads must see earlier writes on any server");
            longest = longest.max(started.elapsed());
        }
        let layout = client.layout();
        assert_eq!(layout.servers.len(), 3);
        assert!(layout.shard("demo", None).is_some_and(|shard| shard.owner.is_some()));
        (1..400).collect::<BTreeSet<i64>>()
    });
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
    lab.run_async(1, async || {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let silent = (silent.local_addr().unwrap(), silent);
        let seeds = format!("127.0.0.1:1,{},{http},{live}", silent.0);
        let client = connect(&format!("quorate://{seeds}/demo?token={token}")).await;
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
    let reader = add_user_with_token(&nodes[0], "eyes", "reader");
    // A client that retried would outlast the test's deadline.
    let plain = url(&nodes, "timeout-ms=600000");
    lab.run_async(1, async || {
        for url in [plain.clone(), format!("{plain}&token=wrong"), format!("{plain}&token=qrt_x")] {
            let attempt = tokio::time::timeout(SETTLE_TIMEOUT, Client::connect(&url));
            let error = attempt.await.expect("no retries").unwrap_err();
            assert!(matches!(error, ConnectError::Refused { .. }), "{url}: {error}");
        }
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

/// Runs eight clients on `host` during `faults`. Each reads back every row that it writes.
/// Asserts that none saw an error, and returns the acknowledged ids.
fn write_during(lab: &Lab, host: usize, url: &str, faults: impl FnOnce()) -> BTreeSet<i64> {
    let next = AtomicI64::new(1);
    let (latencies, errors) = (Mutex::new(BTreeMap::new()), Mutex::new(Vec::new()));
    let write = async |writer: i64, running: Running<'_>| {
        let client = connect(url).await.timeout(Duration::from_secs(30));
        while running() {
            let (id, started) = (next.fetch_add(1, Ordering::Relaxed), Instant::now());
            let result = client.execute("INSERT INTO t VALUES (?, ?, 0)", (id, writer)).await;
            let took = started.elapsed();
            match result {
                Ok(_) => _ = latencies.lock().expect("no panic").insert(id, took),
                Err(error) => {
                    errors.lock().expect("no panic").push(format!("{id} after {took:?}: {error}"))
                }
            }
            match client.fetch::<(i64,)>("SELECT id FROM t WHERE id = ?", (id,)).await {
                Ok(rows) if rows == [(id,)] => {}
                other => errors
                    .lock()
                    .expect("no panic")
                    .push(format!("reading {id} returned {other:?}")),
            }
        }
    };
    let write_all = |_, running: Running<'_>| {
        lab.run_async(host, async || join_all((0..8).map(|writer| write(writer, running))).await)
    };
    under_load(1, write_all, faults);
    let latencies = latencies.into_inner().expect("no panic");
    println!("{} writes, longest stall {:?}", latencies.len(), latencies.values().max());
    assert_eq!(errors.into_inner().expect("no panic"), Vec::<String>::new());
    latencies.into_keys().collect()
}

/// The duration of fault injection: `CLIENT_SECONDS`, or 20 seconds by default.
fn fault_duration() -> Duration {
    let seconds = std::env::var("CLIENT_SECONDS").ok().and_then(|text| text.parse().ok());
    Duration::from_secs(seconds.unwrap_or(20))
}

#[test]
fn writers_see_no_errors_while_nodes_are_killed_and_frozen() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let url = url(&nodes, &format!("token={token}"));
    let written = write_during(&lab, 1, &url, || {
        let started = Instant::now();
        let mut round = 0_usize;
        while started.elapsed() < fault_duration() {
            let victim = round % 3;
            match round % 4 {
                0 | 2 => {
                    nodes[victim].kill();
                    thread::sleep(Duration::from_millis(700));
                    nodes[victim].start();
                }
                // One freeze is shorter than the client's response timeout, the other longer.
                1 => nodes[victim].freeze_for(Duration::from_millis(600)),
                _ => nodes[victim].freeze_for(Duration::from_secs(4)),
            }
            // Inject one fault at a time: wait for full recovery first.
            lab.await_cluster(&nodes);
            await_copies_online(&nodes);
            round += 1;
        }
    });
    assert!(written.len() > 100, "{}", written.len());
    await_exact_ids(&nodes, &written);
}

#[test]
fn writers_see_no_errors_while_nodes_are_partitioned() {
    let lab = Lab::bridged(4);
    let nodes = with_database_on(&lab, lab.nodes_with(3, ["--client", "0.0.0.0:2424"]));
    let token = add_writer(&nodes);
    let url = format!(
        "quorate://10.77.0.1:2424,10.77.0.2:2424,10.77.0.3:2424/demo?token={token}&tls=off"
    );
    // The clients run on host 4, which stays connected.
    let written = write_during(&lab, 4, &url, || {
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
    assert!(written.len() > 100, "{}", written.len());
    await_exact_ids(&nodes, &written);
}

#[test]
fn rolling_restart_under_load_causes_no_errors() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let url = url(&nodes, &format!("token={token}"));
    let written = write_during(&lab, 1, &url, || {
        for index in 0..3 {
            thread::sleep(Duration::from_millis(500));
            assert_eq!(nodes[index].stop(), 0);
            nodes[index].start();
            lab.await_cluster(&nodes);
            await_copies_online(&nodes);
        }
    });
    await_exact_ids(&nodes, &written);
}

#[test]
fn full_outage_fails_short_calls_and_applies_long_calls_exactly_once() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let url = url(&nodes, &format!("token={token}"));
    let ((step_done, ready), down) = (std::sync::mpsc::channel(), AtomicBool::new(false));
    let acknowledged = thread::scope(|scope| {
        let (lab, url, down) = (&lab, &url, &down);
        // Move the sender into the thread, so that a panic there unblocks the receiver.
        let calls = scope.spawn(move || {
            lab.run_async(1, async move || {
                let client = connect(url).await;
                client.execute("INSERT INTO t VALUES (0, 0, 0)", ()).await.unwrap();
                step_done.send(()).unwrap();
                // Wait until all nodes are down, or a survivor could still accept the call.
                while !down.load(Ordering::Relaxed) || client.view().current_server.is_some() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                let long = client.timeout(Duration::from_secs(600));
                let short = long.timeout(Duration::from_millis(800));
                let mut ids = vec![0];
                let began = Instant::now();
                let write = short.execute("INSERT INTO t VALUES (100, 0, 0)", ());
                let error = tokio::time::timeout(SETTLE_TIMEOUT, write).await.unwrap().unwrap_err();
                assert!(matches!(&error, Error::TimedOut { .. }), "{error}");
                assert!(error.to_string().contains("no server"), "{error}");
                assert!(began.elapsed() >= Duration::from_millis(800));
                step_done.send(()).unwrap();
                for id in 1..=20 {
                    long.execute("INSERT INTO t VALUES (?, 0, 0)", (id,)).await.unwrap();
                    ids.push(id);
                }
                ids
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
    let seed = |node: &Node| node.client().unwrap().parse::<SocketAddr>().unwrap();
    let seeds: Vec<_> =
        nodes.iter().map(seed).map(|addr| (addr.ip().to_string(), addr.port())).collect();
    lab.run_async(1, async || {
        let client_with = async |strategy| {
            let token = Some(token.clone());
            let options = Options { strategy, token, ..Options::new(seeds.clone()) };
            let client = Client::connect_with(options, "demo", None).await.unwrap();
            client.read_consistency(ReadConsistency::Local)
        };
        // Each client uses one server; together they use all three.
        let mut used = BTreeSet::new();
        for _ in 0..24 {
            let client = client_with(Strategy::Sticky).await;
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
    // On a busy machine, some of a thousand simultaneous handshakes time out.
    let client = loop {
        match Client::connect(url).await {
            Ok(client) => break client,
            Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    };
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
    let await_all = |step: &str, counter: &AtomicI64| {
        eventually(step, Duration::from_secs(120), || {
            let count = counter.load(Ordering::Relaxed);
            if count == LISTENERS as i64 { Ok(()) } else { Err(count.to_string()) }
        });
    };
    let (times, after) = thread::scope(|scope| {
        let listeners = scope.spawn(|| {
            lab.run_async(1, async || {
                let mut all = tokio::task::JoinSet::new();
                for _ in 0..LISTENERS {
                    let (url, counts) = (url.clone(), Arc::clone(&counts));
                    all.spawn(async move { listen(&url, &counts).await });
                }
                // If a step fails, the listeners would otherwise wait forever.
                tokio::time::timeout(Duration::from_secs(300), all.join_all()).await
            })
        });
        await_all("all listeners are connected", &counts.ready);
        let mut fourth = lab.node(4);
        fourth.start();
        lab.await_cluster(nodes.iter().chain([&fourth]));
        await_all("all listeners saw n4 join", &counts.joined);
        assert_eq!(fourth.stop(), 0);
        let after: u64 = nodes.iter().map(|node| resident_kb(node.id())).max().unwrap_or_default();
        await_all("all listeners saw n4 go away", &counts.away);
        nodes[0].run_ok(&["server", "remove", "n4"]);
        (listeners.join().expect("no panic").expect("all listeners saw n4 leave"), after)
    });
    assert_eq!(times.len(), LISTENERS);
    let spread = |event: fn(&EventTimes) -> Option<Instant>| {
        let all: Vec<Instant> =
            times.iter().map(|times| event(times).expect("every listener saw the event")).collect();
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
