//! Measures what clients notice: `cargo run --release -p quorate-tests --bin clients [LISTENERS [ROUNDS]]`.
//!
//! Three real nodes on the loopback address of a network of their own, with every default. Printed are:
//!
//! * how long a change of the cluster takes to so many clients of all nodes (1,000 unless given), asked for at each
//!   node in turn: from the moment it is asked for, its commit included;
//! * how many layouts a second that is;
//! * the longest wait of eight writers while the owner, or the server that a client uses, is killed (`kill -9`).
//!
//! Of several rounds the median and the worst stand beside the target. Nothing is asserted.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use quorate_io::client::{Client, View};
use quorate_tests::{Lab, Node, Over, eventually, median_and_worst};
use tokio::sync::watch;

const LIMIT: Duration = Duration::from_secs(120);

fn main() {
    let number = |at: usize| std::env::args().nth(at).and_then(|text| text.parse().ok());
    let (listeners, rounds) = (number(1).unwrap_or(1000), number(2).unwrap_or(5));
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(3);
    nodes.iter_mut().for_each(Node::start);
    lab.one_cluster(&nodes);
    run(&lab, &nodes[0], &["db", "create", "demo"]);
    run(&lab, &nodes[0], &["sql", "demo", "CREATE TABLE t (id INTEGER PRIMARY KEY)"]);
    run(&lab, &nodes[0], &["user", "add", "app", "--role", "admin"]);
    let token = run(&lab, &nodes[0], &["user", "token", "add", "app"]);
    let url = |nodes: &[&Node]| {
        let hosts: Vec<String> =
            nodes.iter().map(|node| node.client().expect("it listens")).collect();
        format!("quorate://{}/demo?token={}&timeout-ms=60000", hosts.join(","), token.trim())
    };
    println!("{:<70} {:>9} {:>9} {:<4} target", "what", "median", "worst", "");
    let urls: Vec<String> = nodes.iter().map(|node| url(&[node])).collect();
    push(&lab, &nodes, &urls, listeners, rounds);
    let all = url(&nodes.iter().collect::<Vec<_>>());
    for (what, whom) in [("the owner", Whom::Owner), ("a client's own server", Whom::Used)] {
        let mut longest: Vec<f64> =
            (0..rounds).map(|_| ms(stall(&lab, &mut nodes, &all, whom))).collect();
        told(&format!("the longest wait of a writer, kill -9 of {what}"), &mut longest, "ms", "");
    }
}

fn run(lab: &Lab, node: &Node, args: &[&str]) -> String {
    let data = node.data.display().to_string();
    let (code, said, errors) = lab.run_with(1, &[args, &["--data", &data]].concat(), &[], "");
    assert_eq!(code, 0, "{args:?}: {said}{errors}");
    said
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

fn told(what: &str, values: &mut [f64], unit: &str, target: &str) {
    let (median, worst) = median_and_worst(values);
    println!("{what:<70} {median:>9.1} {worst:>9.1} {unit:<4} {target}");
}

/// When a listener saw this database first.
async fn sees(view: &mut watch::Receiver<View>, database: &str) -> Instant {
    let has = |view: &View| view.layout.shards.iter().any(|shard| shard.database == database);
    view.wait_for(has).await.expect("the client goes on");
    Instant::now()
}

/// A database is made at each node in turn; every listener is to see it.
fn push(lab: &Lab, nodes: &[Node], urls: &[String], listeners: usize, rounds: usize) {
    let (ready, turn) = (Arc::new(AtomicI64::new(0)), watch::channel(0_usize));
    let seen: Arc<Mutex<Vec<Instant>>> = Arc::default();
    let (mut asked_for, mut rates) = (Vec::new(), Vec::new());
    thread::scope(|scope| {
        let (turns, seen_here, ready_here) =
            (turn.1.clone(), Arc::clone(&seen), Arc::clone(&ready));
        scope.spawn(move || {
            lab.run_async(1, async || {
                let mut all = tokio::task::JoinSet::new();
                for number in 0..listeners {
                    let url = urls[number % urls.len()].clone();
                    let (mut turns, seen) = (turns.clone(), Arc::clone(&seen_here));
                    let ready = Arc::clone(&ready_here);
                    all.spawn(async move {
                        let client = Client::connect(&url).await.expect("it is let in");
                        let mut view = client.watch();
                        ready.fetch_add(1, Ordering::Relaxed);
                        loop {
                            let round = *turns.borrow_and_update();
                            if round > rounds {
                                return;
                            }
                            if round > 0 {
                                let at = sees(&mut view, &format!("new{round}")).await;
                                seen.lock().expect("nobody panics").push(at);
                            }
                            if turns.changed().await.is_err() {
                                return;
                            }
                        }
                    });
                }
                all.join_all().await;
            });
        });
        let count = i64::try_from(listeners).expect("a small number");
        eventually("all listen", LIMIT, || match ready.load(Ordering::Relaxed) {
            ready if ready == count => Ok(()),
            ready => Err(ready.to_string()),
        });
        for round in 1..=rounds {
            seen.lock().expect("nobody panics").clear();
            turn.0.send_replace(round);
            thread::sleep(Duration::from_millis(500));
            let began = Instant::now();
            let body = serde_json::json!({ "todo": "create", "name": format!("new{round}") });
            let door = quorate_tests::Door::to(&nodes[round % nodes.len()]);
            let (code, said) = door.post("/admin/db", &body).expect("it answers");
            assert_eq!(code, 200, "{said}");
            eventually("all have seen it", LIMIT, || {
                let seen = seen.lock().expect("nobody panics").len();
                if seen == listeners { Ok(()) } else { Err(seen.to_string()) }
            });
            let seen = seen.lock().expect("nobody panics").clone();
            let (first, last) = (seen.iter().min(), seen.iter().max());
            let (Some(first), Some(last)) = (first, last) else { return };
            asked_for.push(ms(*last - began));
            rates.push(listeners as f64 / (*last - *first).as_secs_f64().max(1e-6));
        }
        turn.0.send_replace(rounds + 1);
    });
    let what = format!("a change is known to the last of {listeners} clients");
    told(&format!("{what}, after it was asked for"), &mut asked_for, "ms", "< 100");
    told("layouts a second", &mut rates, "/s", "");
}

/// Who is killed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Whom {
    Owner,
    Used,
}

/// Eight writers, and one of the nodes is killed: how long one of them waited at most.
fn stall(lab: &Lab, nodes: &mut [Node], url: &str, whom: Whom) -> Duration {
    static NEXT: AtomicI64 = AtomicI64::new(1);
    let over = AtomicBool::new(false);
    let victim = watch::channel(None);
    let longest = thread::scope(|scope| {
        let writers = scope.spawn(|| {
            lab.run_async(1, async || {
                let one = async |first: bool| {
                    let client = Client::connect(url).await.expect("it is let in");
                    let mut longest = Duration::ZERO;
                    while !over.load(Ordering::Relaxed) {
                        let id = NEXT.fetch_add(1, Ordering::Relaxed);
                        let began = Instant::now();
                        let done = client.execute("INSERT INTO t VALUES (?)", (id,)).await;
                        done.expect("no error comes to the application");
                        longest = longest.max(began.elapsed());
                        if first && victim.0.borrow().is_none() {
                            let layout = client.layout();
                            let owner = layout.shard("demo", None).and_then(|shard| shard.owner);
                            let using = client.view().using;
                            let found = if whom == Whom::Owner { owner } else { using };
                            victim.0.send_replace(found.map(|node| layout.name_of(node)));
                        }
                    }
                    longest
                };
                let all = futures_util::future::join_all((0..8).map(|number| one(number == 0)));
                all.await.into_iter().max().unwrap_or_default()
            })
        });
        let ended = Over(&over);
        let name = eventually("it is known who is to go", LIMIT, || {
            victim.1.borrow().clone().ok_or_else(|| "nobody yet".to_owned())
        });
        thread::sleep(Duration::from_secs(1));
        let at = nodes.iter().position(|node| node.name == name).expect("one of them");
        nodes[at].kill();
        thread::sleep(Duration::from_secs(3));
        drop(ended);
        let longest = writers.join().expect("the writers end");
        nodes[at].start();
        longest
    });
    lab.one_cluster(&*nodes);
    thread::sleep(Duration::from_secs(6));
    longest
}
