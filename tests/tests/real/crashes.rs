//! Sends `SIGKILL` to the donor, receiver, owner or coordinator at random points during writes,
//! delta syncs, full syncs and copy swaps. Checks that every acknowledged write is on every copy
//! exactly once, that all copies are equal, and that a crash always leaves a complete copy on disk.
//!
//! The default is ten rounds. For more, run `CRASH_ROUNDS=200 tests/system.sh crashes`.
//! `CRASH_SEED` changes the timing.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread;
use std::time::Duration;

use quorate_tests::{
    HttpClient, Lab, Node, Running, await_listed_online, create_big_table, eventually, ids,
    under_load, with_database,
};
use serde_json::json;

/// The timeout for recovery after each round.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The database size in thousands of rows, large enough for a kill to interrupt a full sync.
const KILO_ROWS: usize = 8;

/// The least number of acknowledged writes per round, on average. A slow machine waits for them.
const WRITES_PER_ROUND: u64 = 50;

/// A splitmix64 generator. A seed fixes the choices, but not process scheduling.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    fn pause(&mut self, below_ms: u64) {
        thread::sleep(Duration::from_millis(self.below(below_ms)));
    }
}

/// The outcomes of all writes, shared by the writer threads.
#[derive(Default)]
struct WriteOutcomes {
    next: AtomicI64,
    acknowledged: Mutex<BTreeSet<i64>>,
    /// Ids whose write was reported as not applied. They must not appear in any copy.
    rejected: Mutex<BTreeSet<i64>>,
}

/// Inserts rows until stopped, moving to the next node after an error. Each id is tried only once.
fn write(clients: &[HttpClient], first: usize, outcomes: &WriteOutcomes, running: Running<'_>) {
    let mut index = first;
    while running() {
        let id = outcomes.next.fetch_add(1, Ordering::Relaxed);
        let body = json!({ "sql": "INSERT INTO t VALUES (?, 0, 0)", "args": [id] });
        match clients[index % clients.len()].post("/db/demo/execute", &body) {
            Ok((200, _)) => {
                outcomes.acknowledged.lock().expect("not poisoned").insert(id);
                continue;
            }
            Ok((code, response)) => {
                assert!(code == 503 || code == 504, "{code}: {response}");
                if response["outcome"] == "nothing-done" {
                    outcomes.rejected.lock().expect("not poisoned").insert(id);
                }
            }
            Err(_) => {}
        }
        index += 1;
        thread::sleep(Duration::from_millis(20));
    }
}

/// The directories of installed copies, which have purely numeric names.
fn generations(node: &Node) -> Vec<PathBuf> {
    let number = |dir: &PathBuf| dir.file_name()?.to_str()?.parse::<u64>().ok();
    node.copy_dirs().into_iter().filter(|dir| number(dir).is_some()).collect()
}

/// Asserts that a node that was just killed has an intact copy on disk.
fn assert_intact_copy(node: &Node, round: u64) {
    let intact = generations(node).into_iter().any(|dir| {
        let file = dir.join("copy.sqlite");
        let connection = rusqlite::Connection::open(file).expect("the copy opens");
        let check = connection.query_row("PRAGMA quick_check", [], |row| row.get::<_, String>(0));
        check.is_ok_and(|output| output == "ok")
    });
    assert!(intact, "round {round}: {} has no intact copy: {:?}", node.name, generations(node));
}

fn owner(nodes: &[Node]) -> Option<usize> {
    let response = nodes.iter().find_map(|node| node.get("/db").ok())?;
    let owner = response.1[0]["shards"]["main"]["owner"].as_str()?.to_owned();
    nodes.iter().position(|node| node.name == owner)
}

fn coordinator(nodes: &[Node]) -> Option<usize> {
    let view = nodes.iter().find_map(|node| node.view().ok())?;
    let name = view.coordinator_name()?.to_owned();
    nodes.iter().position(|node| node.name == name)
}

/// The node that is currently sending a snapshot to `receiver`.
fn donor(nodes: &[Node], receiver: usize) -> Option<usize> {
    let (_, copies) = nodes[receiver].get("/db/demo/copies").ok()?;
    let copies = copies.as_array()?;
    let donor = copies.iter().find_map(|copy| copy["progress"]["donor"].as_str())?.to_owned();
    nodes.iter().position(|node| node.name == donor)
}

fn check(nodes: &[Node], outcomes: &WriteOutcomes, round: u64) {
    let acknowledged = outcomes.acknowledged.lock().expect("not poisoned").clone();
    let rejected = outcomes.rejected.lock().expect("not poisoned").clone();
    for node in nodes {
        let description = format!("round {round}: {} has all acknowledged rows", node.name);
        eventually(&description, RECOVERY_TIMEOUT, || {
            let present = ids(node)?;
            let applied: Vec<_> = present.intersection(&rejected).collect();
            assert!(applied.is_empty(), "round {round}: rejected writes were applied: {applied:?}");
            let missing: Vec<_> = acknowledged.difference(&present).take(5).collect();
            if missing.is_empty() { Ok(()) } else { Err(format!("missing {missing:?}")) }
        });
    }
    // The cluster configuration may briefly show a deleted copy as ONLINE, so retry.
    eventually(&format!("round {round}: all copies are equal"), RECOVERY_TIMEOUT, || {
        let (code, output) = nodes[0].run(&["verify", "demo"]);
        assert!(!output.contains("DIFFERENT"), "round {round}: {output}");
        if code == 0 { Ok(()) } else { Err(output) }
    });
}

/// Kills `victim` and restarts it after `down_ms`. It must have an intact copy, unless it is the
/// node that is `syncing` after its copy was deleted.
fn crash(nodes: &mut [Node], victim: usize, down_ms: u64, round: u64, syncing: Option<usize>) {
    nodes[victim].kill();
    if syncing != Some(victim) {
        assert_intact_copy(&nodes[victim], round);
    }
    thread::sleep(Duration::from_millis(down_ms));
    nodes[victim].start();
}

#[test]
fn random_kills_lose_no_acknowledged_write_and_leave_an_intact_copy() {
    let env_number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let rounds: u64 = env_number("CRASH_ROUNDS").unwrap_or(10);
    let mut rng = Rng(env_number("CRASH_SEED").unwrap_or(7));
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let clients: Vec<HttpClient> = nodes.iter().map(HttpClient::for_node).collect();
    create_big_table(&nodes[0], KILO_ROWS);
    let outcomes = WriteOutcomes::default();
    for round in 0..rounds {
        let faults = || {
            rng.pause(200);
            inject_faults(&mut nodes, &mut rng, round);
            rng.pause(300);
            eventually("enough writes are acknowledged", RECOVERY_TIMEOUT, || {
                let count = outcomes.acknowledged.lock().expect("not poisoned").len() as u64;
                if count > WRITES_PER_ROUND * (round + 1) { Ok(()) } else { Err(count.to_string()) }
            });
        };
        under_load(3, |first, running| write(&clients, first, &outcomes, running), faults);
        await_listed_online(&nodes[0], 3, RECOVERY_TIMEOUT);
        check(&nodes, &outcomes, round);
    }
    let acknowledged = outcomes.acknowledged.lock().expect("not poisoned").len();
    let rejected = outcomes.rejected.lock().expect("not poisoned").len();
    println!("{rounds} rounds: {acknowledged} writes acknowledged, {rejected} rejected");
}

/// Injects the faults of one round.
fn inject_faults(nodes: &mut [Node], rng: &mut Rng, round: u64) {
    let target = usize::try_from(rng.below(3)).expect("small");
    match round % 5 {
        // During writes: kill the owner, the coordinator or a random node.
        0 => {
            let victim = match rng.below(3) {
                0 => owner(nodes),
                1 => coordinator(nodes),
                _ => None,
            };
            let down_ms = rng.below(1500);
            crash(nodes, victim.unwrap_or(target), down_ms, round, None);
        }
        // During a delta sync: restart a node, then kill it or the owner while it catches up.
        1 => {
            let down_ms = 500 + rng.below(1500);
            crash(nodes, target, down_ms, round, None);
            rng.pause(800);
            let victim = if rng.below(2) == 0 { Some(target) } else { owner(nodes) };
            let down_ms = rng.below(500);
            crash(nodes, victim.unwrap_or(target), down_ms, round, None);
        }
        // During a full sync: delete a node's copy, then kill that node or its donor.
        2 | 3 => {
            nodes[target].kill();
            assert_intact_copy(&nodes[target], round);
            for dir in generations(&nodes[target]) {
                std::fs::remove_dir_all(dir).expect("the copy is removed");
            }
            nodes[target].start();
            rng.pause(1200);
            let victim = if round % 5 == 2 { Some(target) } else { donor(nodes, target) };
            let down_ms = rng.below(500);
            crash(nodes, victim.unwrap_or(target), down_ms, round, Some(target));
        }
        // While a healthy copy is being replaced by a forced full sync.
        _ => {
            let body = json!({ "full": true, "force": true });
            let response = HttpClient::for_node(&nodes[target]).post("/db/demo/sync", &body);
            assert_eq!(response.as_ref().map(|a| a.0), Ok(200), "{response:?}");
            rng.pause(600);
            let down_ms = rng.below(500);
            crash(nodes, target, down_ms, round, None);
        }
    }
}
