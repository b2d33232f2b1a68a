//! Sends `SIGKILL` to the donor, receiver, owner or coordinator at random points during writes,
//! delta syncs, full syncs and copy swaps. Checks that every acknowledged write is on every copy
//! exactly once, that all copies are equal, and that a crash always leaves a complete copy on disk.
//!
//! The default is ten rounds. For more, run `CRASH_ROUNDS=200 tests/system.sh crashes`.
//! `CRASH_SEED` changes the timing.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread;
use std::time::Duration;

use quorate_tests::{Door, Lab, Node, Over, eventually};
use serde_json::json;

use super::databases::{create_big_table, data, ids, with_database};

/// The timeout for recovery after each round.
const WELL: Duration = Duration::from_secs(60);
/// The database size in thousands of rows, large enough for a kill to interrupt a full sync.
const THOUSANDS: usize = 8;

/// A splitmix64 generator. A seed fixes the choices, but not process scheduling.
struct Dice(u64);

impl Dice {
    fn roll(&mut self, below: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % below
    }

    fn pause(&mut self, below_ms: u64) {
        thread::sleep(Duration::from_millis(self.roll(below_ms)));
    }
}

/// The outcomes of all writes, shared by the writer threads.
#[derive(Default)]
struct Told {
    next: AtomicI64,
    acknowledged: Mutex<BTreeSet<i64>>,
    /// Ids whose write was reported as not applied. They must not appear in any copy.
    refused: Mutex<BTreeSet<i64>>,
    over: AtomicBool,
}

/// Inserts rows until stopped, moving to the next node after an error. Each id is tried only once.
fn write(doors: &[Door], first: usize, told: &Told) {
    let mut at = first;
    while !told.over.load(Ordering::Relaxed) {
        let id = told.next.fetch_add(1, Ordering::Relaxed);
        let body = json!({ "sql": "INSERT INTO t VALUES (?, 0, 0)", "args": [id] });
        match doors[at % doors.len()].post("/db/demo/execute", &body) {
            Ok((200, _)) => {
                told.acknowledged.lock().expect("not poisoned").insert(id);
            }
            Ok((code, answer)) => {
                assert!(code == 503 || code == 504, "{code}: {answer}");
                if answer["outcome"] == "nothing-done" {
                    told.refused.lock().expect("not poisoned").insert(id);
                }
                at += 1;
                thread::sleep(Duration::from_millis(20));
            }
            Err(_) => {
                at += 1;
                thread::sleep(Duration::from_millis(20));
            }
        }
    }
}

/// The directories of installed copies, which have purely numeric names.
fn generations(node: &Node) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let Ok(shards) = std::fs::read_dir(node.data.join("shards")) else { return found };
    for shard in shards.flatten() {
        for copy in std::fs::read_dir(shard.path()).into_iter().flatten().flatten() {
            if copy.file_name().to_str().is_some_and(|name| name.parse::<u64>().is_ok()) {
                found.push(copy.path());
            }
        }
    }
    found
}

/// Asserts that a node that was just killed has an intact copy on disk.
fn has_whole_copy(node: &Node, round: u64) {
    let whole = generations(node).into_iter().any(|dir| {
        let file = dir.join("copy.sqlite");
        let connection = rusqlite::Connection::open(file).expect("the copy opens");
        let check = connection.query_row("PRAGMA quick_check", [], |row| row.get::<_, String>(0));
        check.is_ok_and(|said| said == "ok")
    });
    assert!(whole, "round {round}: {} has no intact copy: {:?}", node.name, generations(node));
}

fn owner(nodes: &[Node]) -> Option<usize> {
    let running = nodes.iter().find_map(|node| node.get("/db").ok())?;
    let owner = running.1[0]["shards"]["main"]["owner"].as_str()?.to_owned();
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

fn well(lab: &Lab, nodes: &[Node], round: u64) {
    let of = data(&nodes[0]);
    eventually(&format!("round {round}: all copies are online"), WELL, || {
        let (_, list) = lab.run(1, &["db", "list", "--data", &of]);
        if list.matches("ONLINE").count() == 3 { Ok(()) } else { Err(list) }
    });
}

fn check(lab: &Lab, nodes: &[Node], told: &Told, round: u64) {
    let acknowledged = told.acknowledged.lock().expect("not poisoned").clone();
    let refused = told.refused.lock().expect("not poisoned").clone();
    for node in nodes {
        eventually(
            &format!("round {round}: {} has all acknowledged rows", node.name),
            WELL,
            || {
                let held = ids(node)?;
                let undead: Vec<_> = held.intersection(&refused).collect();
                assert!(
                    undead.is_empty(),
                    "round {round}: rejected writes were applied: {undead:?}"
                );
                let missing: Vec<_> = acknowledged.difference(&held).take(5).collect();
                if missing.is_empty() {
                    Ok(())
                } else {
                    Err(format!("{} rows, missing {missing:?}", held.len()))
                }
            },
        );
    }
    let of = data(&nodes[0]);
    // The cluster configuration may briefly show a deleted copy as ONLINE, so retry.
    eventually(&format!("round {round}: all copies are equal"), WELL, || {
        let (code, said) = lab.run(1, &["verify", "demo", "--data", &of]);
        assert!(!said.contains("DIFFERENT"), "round {round}: {said}");
        if code == 0 { Ok(()) } else { Err(said) }
    });
}

/// Kills `victim` and restarts it after `down_ms`. Unless it is `may_lack`, it must have an intact
/// copy.
fn crash(nodes: &mut [Node], victim: usize, down_ms: u64, round: u64, may_lack: Option<usize>) {
    nodes[victim].kill();
    if may_lack != Some(victim) {
        has_whole_copy(&nodes[victim], round);
    }
    thread::sleep(Duration::from_millis(down_ms));
    nodes[victim].start();
}

#[test]
fn random_kills_lose_no_acknowledged_write_and_leave_an_intact_copy() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let rounds: u64 = number("CRASH_ROUNDS").unwrap_or(10);
    let mut dice = Dice(number("CRASH_SEED").unwrap_or(7));
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let doors: Vec<Door> = nodes.iter().map(Door::to).collect();
    create_big_table(&nodes[0], THOUSANDS);
    let told = Told::default();
    for round in 0..rounds {
        told.over.store(false, Ordering::Relaxed);
        thread::scope(|scope| {
            for first in 0..3 {
                let (doors, told) = (&doors, &told);
                scope.spawn(move || write(doors, first, told));
            }
            let _ended = Over(&told.over);
            dice.pause(200);
            play(&mut nodes, &mut dice, round);
            dice.pause(300);
        });
        well(&lab, &nodes, round);
        check(&lab, &nodes, &told, round);
    }
    let (acknowledged, refused) = (
        told.acknowledged.lock().expect("not poisoned").len(),
        told.refused.lock().expect("not poisoned").len(),
    );
    println!("{rounds} rounds: {acknowledged} writes acknowledged, {refused} rejected");
    assert!(acknowledged as u64 > 50 * rounds, "{acknowledged}");
}

/// Injects the faults of one round.
fn play(nodes: &mut [Node], dice: &mut Dice, round: u64) {
    let any = usize::try_from(dice.roll(3)).expect("small");
    match round % 5 {
        // During writes: kill the owner, the coordinator or a random node.
        0 => {
            let victim = match dice.roll(3) {
                0 => owner(nodes),
                1 => coordinator(nodes),
                _ => None,
            };
            let down = dice.roll(1500);
            crash(nodes, victim.unwrap_or(any), down, round, None);
        }
        // During a delta sync: restart a node, then kill it or the owner while it catches up.
        1 => {
            let down = 500 + dice.roll(1500);
            crash(nodes, any, down, round, None);
            dice.pause(800);
            let victim = if dice.roll(2) == 0 { Some(any) } else { owner(nodes) };
            let down = dice.roll(500);
            crash(nodes, victim.unwrap_or(any), down, round, None);
        }
        // During a full sync: delete a node's copy, then kill that node or its donor.
        2 | 3 => {
            nodes[any].kill();
            has_whole_copy(&nodes[any], round);
            for dir in generations(&nodes[any]) {
                std::fs::remove_dir_all(dir).expect("the copy is removed");
            }
            nodes[any].start();
            dice.pause(1200);
            let victim = if round % 5 == 2 { Some(any) } else { donor(nodes, any) };
            let down = dice.roll(500);
            crash(nodes, victim.unwrap_or(any), down, round, Some(any));
        }
        // While a healthy copy is being replaced by a forced full sync.
        _ => {
            let body = json!({ "full": true, "force": true });
            let answer = Door::to(&nodes[any]).post("/db/demo/sync", &body);
            assert_eq!(answer.as_ref().map(|a| a.0), Ok(200), "{answer:?}");
            dice.pause(600);
            let down = dice.roll(500);
            crash(nodes, any, down, round, None);
        }
    }
}
