//! The native Rust client: server discovery, authentication and failover.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_io::client::{Client, ConnectError, Error, Options, Reading, Strategy};
use quorate_tests::{Lab, Node, Over, eventually, resident_kb};

use super::databases::{SETTLE, equal, with_database, with_database_on};
use super::users::{run, token};

/// Runs `work` on a new runtime on host 1.
pub(super) fn on<T: Send>(lab: &Lab, work: impl AsyncFnOnce() -> T + Send) -> T {
    lab.run_async(1, work)
}

/// A connection URL with `nodes` as seeds and `more` as the query string.
pub(super) fn url<'a>(nodes: impl IntoIterator<Item = &'a Node>, more: &str) -> String {
    let known = nodes.into_iter().map(|node| node.client().expect("a client address"));
    let hosts: Vec<String> = known.collect();
    format!("quorate://{}/demo?{more}", hosts.join(","))
}

/// Starts a cluster with the database `demo`. Also returns a writer's token that every node
/// accepts.
pub(super) fn with_user(lab: &Lab, count: usize) -> (Vec<Node>, String) {
    let nodes = with_database(lab, count);
    let token = give_user(lab, &nodes);
    (nodes, token)
}

/// Adds a writer, waits until every node knows it, and returns its token.
fn give_user(lab: &Lab, nodes: &[Node]) -> String {
    run(lab, &nodes[0], &["user", "add", "root", "--role", "admin"]);
    let token = token_of(lab, &nodes[0], "app", "writer");
    for (node, host) in nodes.iter().zip(1..) {
        eventually("every node knows the user", SETTLE, || {
            let (code, said) =
                lab.run(host, &["user", "list", "--data", &super::databases::data(node)]);
            if code == 0 && said.contains("app") { Ok(()) } else { Err(said) }
        });
    }
    token
}

/// Adds a user and returns a new token for it.
pub(super) fn token_of(lab: &Lab, node: &Node, name: &str, role: &str) -> String {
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
    let written = on(&lab, async || {
        let client = connect(&url).await;
        let done = client.execute("INSERT INTO t VALUES (?, ?, ?)", (1, 1, 1)).await.unwrap();
        assert_eq!(done.affected(), 1);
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
        assert_eq!(results[1].affected(), 1);
        for id in 3..400 {
            if id == 100 {
                let used = client.view().using.expect("a current server").to_string();
                let node =
                    nodes.iter_mut().find(|node| node.view().is_ok_and(|view| view.node == used));
                node.expect("the current server is one of the nodes").kill();
            }
            let began = Instant::now();
            client.execute("INSERT INTO t VALUES (?, 0, 0)", (id,)).await.unwrap();
            let count: i64 =
                client.fetch_one::<(i64,)>("SELECT count(*) FROM t", ()).await.unwrap().0;
            assert_eq!(count, i64::from(id), "reads must see earlier writes on any server");
            stalls.lock().unwrap().push(began.elapsed());
        }
        let layout = client.layout();
        assert_eq!(layout.servers.len(), 3);
        assert!(layout.shard("demo", None).is_some_and(|shard| shard.owner.is_some()));
        (1..400).collect::<BTreeSet<i64>>()
    });
    let longest = stalls.into_inner().unwrap().into_iter().max().unwrap_or_default();
    println!("longest stall: {longest:?}");
    let living: Vec<Node> =
        nodes.into_iter().filter_map(|mut n| n.is_running().then_some(n)).collect();
    equal(&living, &written);
}

#[test]
fn client_skips_bad_seeds_and_reports_the_error_for_each() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 2);
    let live = nodes[0].client().unwrap();
    let http = nodes[1].view().unwrap().servers[1].http.clone().expect("an HTTP address");
    on(&lab, async || {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let silent = (silent.local_addr().unwrap(), silent);
        let all = format!("127.0.0.1:1,{},{http},{live}", silent.0);
        let client = connect(&format!("quorate://{all}/demo?token={token}")).await;
        let count = client.fetch_one::<(i64,)>("SELECT count(*) FROM t", ()).await.unwrap();
        assert_eq!(count, (0,));
        // No seed is usable.
        let bad = format!("quorate://127.0.0.1:1,{},{http}/demo?timeout-ms=4000", silent.0);
        let error = Client::connect(&bad).await.unwrap_err();
        let said = error.to_string();
        assert!(matches!(error, ConnectError::NoServer { .. }), "{said}");
        assert!(said.contains("refused") && said.contains("no response"), "{said}");
        assert!(said.contains("not using the Quorate client protocol"), "{said}");
    });
}

#[test]
fn authentication_and_permission_errors_are_not_retried() {
    let lab = Lab::loopback();
    let (nodes, _) = with_user(&lab, 2);
    let reader = token_of(&lab, &nodes[0], "eyes", "reader");
    let plain = url(&nodes, "");
    on(&lab, async || {
        let began = Instant::now();
        for url in [plain.clone(), format!("{plain}&token=wrong"), format!("{plain}&token=qrt_x")] {
            let error = Client::connect(&url).await.unwrap_err();
            assert!(matches!(error, ConnectError::Refused { .. }), "{url}: {error}");
        }
        assert!(began.elapsed() < Duration::from_secs(5));
        let client = eventually_connect(&format!("{plain}&token={reader}")).await;
        let count = client.fetch_one::<(i64,)>("SELECT count(*) FROM t", ()).await.unwrap();
        assert_eq!(count, (0,));
        let error = client.execute("INSERT INTO t VALUES (1, 1, 1)", ()).await.unwrap_err();
        assert!(matches!(&error, Error::Denied(why) if why.contains("writer")), "{error}");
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
struct Written {
    acknowledged: BTreeSet<i64>,
    errors: Vec<String>,
    longest: Duration,
    count: usize,
}

/// Runs `writers` clients on a host until `over` is set. Each reads back every row it writes.
fn write_until(
    (lab, host): (&Lab, usize),
    url: &str,
    writers: usize,
    over: &AtomicBool,
) -> Written {
    let next = AtomicI64::new(1);
    let written = Mutex::new(Written {
        acknowledged: BTreeSet::new(),
        errors: Vec::new(),
        longest: Duration::ZERO,
        count: 0,
    });
    lab.run_async(host, async || {
        let one = async |writer: usize| {
            let client = connect(url).await.timeout(Duration::from_secs(30));
            while !over.load(Ordering::Relaxed) {
                let id = next.fetch_add(1, Ordering::Relaxed);
                let began = Instant::now();
                let sql = "INSERT INTO t VALUES (?, ?, 0)";
                let done =
                    client.execute(sql, (id, i64::try_from(writer).expect("a small number"))).await;
                let took = began.elapsed();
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

/// Runs eight writers during `disturb` and asserts that none saw an error.
fn written_while(lab: &Lab, url: &str, disturb: impl FnOnce()) -> Written {
    written_on_while((lab, 1), url, disturb)
}

fn written_on_while(at: (&Lab, usize), url: &str, disturb: impl FnOnce()) -> Written {
    let over = AtomicBool::new(false);
    let written = thread::scope(|scope| {
        let writers = scope.spawn(|| write_until(at, url, 8, &over));
        {
            let _over = Over(&over);
            disturb();
        }
        writers.join().expect("the writers finish")
    });
    println!("{} writes, longest stall {:?}", written.count, written.longest);
    assert_eq!(written.errors, Vec::<String>::new());
    written
}

/// The duration of fault injection: `CLIENT_SECONDS`, or 20 seconds by default.
fn span() -> Duration {
    let given = std::env::var("CLIENT_SECONDS").ok().and_then(|text| text.parse().ok());
    Duration::from_secs(given.unwrap_or(20))
}

#[test]
fn writers_see_no_errors_while_nodes_are_killed_and_frozen() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let url = url(&nodes, &format!("token={token}"));
    let written = written_while(&lab, &url, || {
        let began = Instant::now();
        let mut round = 0_usize;
        while began.elapsed() < span() {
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
            lab.one_cluster(&nodes);
            settled(&nodes);
            round += 1;
        }
    });
    assert!(written.acknowledged.len() > 100, "{}", written.acknowledged.len());
    equal(&nodes, &written.acknowledged);
}

#[test]
fn writers_see_no_errors_while_nodes_are_partitioned() {
    let lab = Lab::wired(4);
    let open = |node: Node| node.with(["--client", "0.0.0.0:2424"]);
    let nodes = with_database_on(&lab, lab.nodes(3).into_iter().map(open).collect());
    let token = give_user(&lab, &nodes);
    let url = format!("quorate://10.77.0.1:2424,10.77.0.2:2424,10.77.0.3:2424/demo?token={token}");
    // The clients run on host 4, which stays connected.
    let written = written_on_while((&lab, 4), &url, || {
        let began = Instant::now();
        let mut round = 0_usize;
        while began.elapsed() < span() || round < 4 {
            lab.unplug(round % 3 + 1);
            // Alternate between an outage shorter than the client's response timeout and one longer
            // than the failure detector's.
            thread::sleep(Duration::from_millis(if round.is_multiple_of(2) { 600 } else { 7000 }));
            lab.heal();
            lab.one_cluster(&nodes);
            settled(&nodes);
            round += 1;
        }
    });
    assert!(written.acknowledged.len() > 100, "{}", written.acknowledged.len());
    equal(&nodes, &written.acknowledged);
}

pub(super) fn freeze(node: &Node, span: Duration) {
    node.freeze();
    thread::sleep(span);
    node.thaw();
}

/// Waits until all copies are `ONLINE`.
pub(super) fn settled(nodes: &[Node]) {
    eventually("all copies are online", SETTLE, || {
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
    let written = written_while(&lab, &url, || {
        for at in 0..3 {
            thread::sleep(Duration::from_millis(500));
            assert_eq!(nodes[at].stop(), 0);
            nodes[at].start();
            lab.one_cluster(&nodes);
            settled(&nodes);
        }
    });
    equal(&nodes, &written.acknowledged);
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
            on(lab, async move || {
                let client = connect(url).await;
                client.execute("INSERT INTO t VALUES (0, 0, 0)", ()).await.unwrap();
                started.send(()).unwrap();
                // Wait until all nodes are down, or a survivor could still accept the call.
                while !down.load(Ordering::Relaxed) || client.view().using.is_some() {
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
    equal(&nodes, &acknowledged.into_iter().collect());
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
    on(&lab, async || {
        let with = async |strategy| {
            let token = Some(token.clone());
            let options = Options { strategy, token, ..Options::new(seeds.clone()) };
            Client::with(options, "demo", None).await.unwrap().reading(Reading::Local)
        };
        // Each client uses one server; together they use all three.
        let mut used = BTreeSet::new();
        for _ in 0..24 {
            let client = with(Strategy::Sticky).await;
            let before = client.view().using;
            for _ in 0..20 {
                client.query("SELECT 1", ()).await.unwrap();
            }
            assert_eq!(client.view().using, before, "a sticky client must keep its server");
            used.extend(before);
        }
        assert_eq!(used.len(), 3, "clients must spread over all servers");
    });
}

/// The times at which one listener saw the fourth server join, go away and leave.
#[derive(Clone, Copy, Default)]
struct Saw {
    joined: Option<Instant>,
    away: Option<Instant>,
    left: Option<Instant>,
}

const LISTENERS: usize = 1000;

/// The number of listeners that have reached each step. A watch delivers only the latest layout, so
/// a slow listener could miss a short-lived state. The test therefore waits for all listeners
/// before the next step.
#[derive(Default)]
struct Seen {
    ready: AtomicI64,
    joined: AtomicI64,
    away: AtomicI64,
}

/// Watches the layout until the fourth server has joined, gone away and left.
async fn listen(url: &str, seen: &Seen) -> Saw {
    let client = connect(url).await;
    let mut view = client.watch();
    let mut saw = Saw::default();
    let mut newest = 0;
    seen.ready.fetch_add(1, Ordering::Relaxed);
    loop {
        {
            let view = view.borrow_and_update();
            let layout = &view.layout;
            assert!(layout.version.0 >= newest, "the layout version must never decrease");
            newest = layout.version.0;
            let fourth = layout.servers.iter().find(|server| server.name == "n4");
            match (fourth, saw.joined) {
                (Some(_), None) => {
                    saw.joined = Some(Instant::now());
                    seen.joined.fetch_add(1, Ordering::Relaxed);
                }
                (Some(server), Some(_)) if !server.is_online && saw.away.is_none() => {
                    saw.away = Some(Instant::now());
                    seen.away.fetch_add(1, Ordering::Relaxed);
                }
                (None, Some(_)) => {
                    saw.left = Some(Instant::now());
                    return saw;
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
    let seen = Arc::new(Seen::default());
    let all = |what: &str, by: &AtomicI64| {
        eventually(what, Duration::from_secs(120), || {
            let count = by.load(Ordering::Relaxed);
            if count == LISTENERS as i64 { Ok(()) } else { Err(count.to_string()) }
        });
    };
    let (saw, after) = thread::scope(|scope| {
        let listeners = scope.spawn(|| {
            on(&lab, async || {
                let mut all = tokio::task::JoinSet::new();
                for _ in 0..LISTENERS {
                    let (url, seen) = (url.clone(), Arc::clone(&seen));
                    all.spawn(async move { listen(&url, &seen).await });
                }
                // If a step fails, the listeners would otherwise wait forever.
                tokio::time::timeout(Duration::from_secs(300), all.join_all()).await
            })
        });
        all("all listeners are connected", &seen.ready);
        let mut fourth = lab.node(4);
        fourth.start();
        lab.one_cluster(nodes.iter().chain([&fourth]));
        all("all listeners saw n4 join", &seen.joined);
        assert_eq!(fourth.stop(), 0);
        let after: u64 = nodes.iter().map(|node| resident_kb(node.id())).max().unwrap_or_default();
        all("all listeners saw n4 go away", &seen.away);
        let data = super::databases::data(&nodes[0]);
        let (code, said) = lab.run(1, &["server", "remove", "n4", "--data", &data]);
        assert_eq!(code, 0, "{said}");
        (listeners.join().expect("no panic").expect("all listeners saw n4 leave"), after)
    });
    assert_eq!(saw.len(), LISTENERS);
    let spread = |what: fn(&Saw) -> Option<Instant>| {
        let all: Vec<Instant> =
            saw.iter().map(|saw| what(saw).expect("every listener saw the event")).collect();
        let first = all.iter().min().expect("one");
        all.iter().map(|at| at.duration_since(*first)).max().expect("one")
    };
    let (joined, away) = (spread(|saw| saw.joined), spread(|saw| saw.away));
    let left = spread(|saw| saw.left);
    let rate = (3 * LISTENERS) as f64 / (joined + away + left).as_secs_f64();
    println!(
        "spread between the first and last of {LISTENERS} listeners: joined {joined:?}, away \
         {away:?}, left {left:?} ({rate:.0} layouts/s); RSS {before} kB before, {after} kB with \
         listeners"
    );
    for saw in saw {
        assert!(saw.joined < saw.away && saw.away < saw.left, "events are out of order");
    }
    // Memory use for a thousand connections must be bounded.
    assert!(after < before + 200_000, "{before} kB before, {after} kB with the listeners");
}
