//! Corrupt log segments: repair in place, automatic rejoin, and recovery without a quorum.

use std::fs::{self, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, await_copies_online, await_exact_ids,
    await_insert, await_verified, copy_dir, eventually, files_under, ids, list_dir, with_database,
    with_database_on,
};

const BLOCK: usize = 4096;

fn insert_marked(node: &Node, numbers: Range<u64>) {
    for number in numbers {
        let statement = format!("INSERT INTO t(id, writer) VALUES({number}, 'mark-{number}')");
        node.run_ok(&["sql", "demo", &statement]);
    }
}

/// Three nodes whose copies all have the rows `0..8`.
fn with_marked_rows(lab: &Lab) -> Vec<Node> {
    let nodes = with_database(lab, 3);
    await_copies_online(&nodes);
    insert_marked(&nodes[0], 0..8);
    await_exact_ids(&nodes, &(0..8).collect());
    nodes
}

/// The segment that contains `mark`, its content, and the mark's offset.
fn find_in_log(node: &Node, mark: &str) -> (PathBuf, Vec<u8>, usize) {
    let find_mark = |path: PathBuf| {
        let bytes = fs::read(&path).ok()?;
        let offset = bytes.windows(mark.len()).position(|part| part == mark.as_bytes())?;
        Some((path, bytes, offset))
    };
    list_dir(node.data.join("log")).into_iter().find_map(find_mark).expect("the mark is in the log")
}

/// Overwrites the log where `place` says, given the offset of `mark`.
fn overwrite(node: &Node, mark: &str, place: impl Fn(usize) -> Range<usize>, with: fn(u8) -> u8) {
    let (path, bytes, offset) = find_in_log(node, mark);
    let range = place(offset);
    let changed: Vec<u8> = bytes[range.clone()].iter().copied().map(with).collect();
    let file = OpenOptions::new().write(true).open(path).expect("the segment opens");
    file.write_all_at(&changed, range.start as u64).expect("the segment is written");
}

/// Flips one bit in the entry that contains `mark`.
fn corrupt_entry(node: &Node, mark: &str) {
    overwrite(node, mark, |at| at..at + 1, |byte| byte ^ 1);
}

/// Zeroes `count` blocks from the one with `mark`. Two destroy both copies of its frame's records.
fn zero_blocks(node: &Node, mark: &str, count: usize) {
    overwrite(node, mark, |at| at / BLOCK * BLOCK..(at / BLOCK + count) * BLOCK, |_| 0);
}

fn owner(nodes: &[Node]) -> usize {
    eventually("the shard has an owner", SETTLE_TIMEOUT, || {
        let database = nodes[0].get("/db/demo")?.1;
        let owner = &database["shards"]["main"]["owner"];
        nodes.iter().position(|node| *owner == node.name).ok_or(database.to_string())
    })
}

fn node_id(node: &Node) -> String {
    eventually("the node answers", SETTLE_TIMEOUT, || node.view()).node
}

/// Waits until the nodes are a healthy cluster that accepts row 8, and has the rows before it.
fn assert_serves_all_rows(lab: &Lab, nodes: &[Node]) {
    lab.await_cluster(nodes);
    await_insert(&nodes[0], 8, SETTLE_TIMEOUT);
    await_copies_online(nodes);
    await_exact_ids(nodes, &(0..9).collect());
    await_verified(&nodes[0], "demo");
}

/// Waits until the status of `adviser` says to run the recovery on the server `name`.
fn await_advice(adviser: &Node, name: &str) {
    eventually("the status names the recovery", SETTLE_TIMEOUT, || {
        let (_, output) = adviser.run(&["status"]);
        let text = output.split_whitespace().collect::<Vec<_>>().join(" ");
        text.contains(&format!("`quorate recover --unsafe` on {name}.")).then_some(()).ok_or(output)
    });
}

fn recover(node: &Node) {
    await_advice(node, &node.name);
    crate::recovery::recover_as_advised(node, &["recover", "--unsafe"]);
}

#[test]
fn applied_entry_that_is_corrupt_at_both_followers_is_not_needed() {
    let lab = Lab::loopback();
    let mut nodes = with_marked_rows(&lab);
    let (owner, before) = (owner(&nodes), nodes.iter().map(node_id).collect::<Vec<_>>());
    let followers: Vec<usize> = (0..3).filter(|at| *at != owner).collect();
    for at in &followers {
        nodes[*at].stop();
        corrupt_entry(&nodes[*at], "mark-3");
        nodes[*at].start();
        nodes[*at].await_log("is unreadable", SETTLE_TIMEOUT);
        lab.await_cluster(&nodes);
    }
    // Both vote again: they continue without the owner.
    nodes[owner].kill();
    await_insert(&nodes[followers[0]], 8, SETTLE_TIMEOUT);
    nodes[owner].start();
    nodes[followers[0]].restart();
    assert_serves_all_rows(&lab, &nodes);
    assert_eq!(nodes.iter().map(node_id).collect::<Vec<_>>(), before);
    assert!(nodes.iter().all(|node| node.archived_copies().is_empty()));
    let reports = nodes[followers[0]].log().matches("log store corruption detected").count();
    assert_eq!(reports, 1, "repaired damage is not reported again");
}

#[test]
fn lost_block_with_the_last_write_is_survived_by_every_server_at_once() {
    let lab = Lab::loopback();
    let mut nodes = with_marked_rows(&lab);
    let before: Vec<String> = nodes.iter().map(node_id).collect();
    nodes.iter_mut().for_each(Node::kill);
    nodes.iter().for_each(|node| zero_blocks(node, "mark-7", 1));
    nodes.iter_mut().for_each(Node::start);
    assert_serves_all_rows(&lab, &nodes);
    assert_eq!(nodes.iter().map(node_id).collect::<Vec<_>>(), before);
}

#[test]
fn backup_continues_after_an_entry_that_no_server_can_read() {
    let lab = Lab::loopback();
    let store = lab.path_string("store");
    let mut nodes = with_database_on(&lab, lab.nodes_with(1, ["--backup-to", &store]));
    let await_backup = |rows: i64| {
        eventually("the backup has all rows", SETTLE_TIMEOUT, || {
            let file = lab.path_string("restored.sqlite");
            let _ = fs::remove_file(&file);
            lab.run(1, &["restore", "demo", "--from", &store, "--output", &file]).check(0, &[])?;
            let conn = rusqlite::Connection::open(&file).expect("a SQLite file");
            let count = conn.query_row("SELECT count(*) FROM t", [], |row| row.get::<_, i64>(0));
            if count == Ok(rows) { Ok(()) } else { Err(format!("{count:?}")) }
        });
    };
    await_backup(0);
    // Write without a backup, so that it has to read these entries from the log later.
    nodes[0].stop();
    let flags = nodes[0].flags.clone();
    nodes[0].flags.retain(|flag| flag != "--backup-to" && *flag != store);
    nodes[0].start();
    lab.await_cluster(&nodes);
    insert_marked(&nodes[0], 0..8);
    nodes[0].stop();
    corrupt_entry(&nodes[0], "mark-3");
    nodes[0].flags = flags;
    nodes[0].start();
    await_backup(8);
    await_insert(&nodes[0], 8, SETTLE_TIMEOUT);
    await_backup(9);
}

#[test]
fn server_that_lost_records_rejoins_by_itself_and_keeps_its_files() {
    let lab = Lab::loopback();
    let mut nodes = with_marked_rows(&lab);
    let wipe_segments = |node: &Node| {
        for path in list_dir(node.data.join("log")) {
            fs::write(path, vec![0x55; 1 << 20]).expect("the segment is written");
        }
    };
    let damages: [&dyn Fn(&Node); 2] = [&|node| zero_blocks(node, "mark-3", 2), &wipe_segments];
    for (at, damage) in [owner(&nodes), (owner(&nodes) + 1) % 3].into_iter().zip(damages) {
        let before = node_id(&nodes[at]);
        nodes[at].kill();
        damage(&nodes[at]);
        nodes[at].start();
        lab.wait_until(&nodes[at], "it has a new identity", |view| view.node != before);
        assert_serves_all_rows(&lab, &nodes);
        let kept = files_under(&nodes[at].data.join("backup/clusters"));
        let copy = kept.iter().find(|path| path.ends_with("copy.sqlite")).expect("the old copy");
        let conn = rusqlite::Connection::open(copy).expect("a SQLite file");
        let rows = conn.query_row("SELECT count(*) FROM t WHERE id < 8", [], |row| row.get(0));
        assert_eq!(rows, Ok(8));
    }
}

#[test]
fn two_damaged_servers_wait_for_the_advised_recovery() {
    let lab = Lab::loopback();
    let mut nodes = with_marked_rows(&lab);
    let before: Vec<String> = nodes.iter().map(node_id).collect();
    for node in &mut nodes[..2] {
        node.kill();
        zero_blocks(node, "mark-3", 2);
    }
    nodes[..2].iter_mut().for_each(Node::start);
    nodes.iter().for_each(|node| await_advice(node, "n3"));
    assert_eq!(nodes.iter().map(node_id).collect::<Vec<_>>(), before);
    // A damaged server cannot know which databases exist.
    let pipeline = nodes[0].post("/db/other/v2/pipeline", &serde_json::json!({ "requests": [] }));
    for answer in [nodes[0].get("/db"), nodes[0].get("/db/other"), pipeline] {
        let (code, body) = answer.expect("a response");
        assert!(code == 503 && body.to_string().contains("log is damaged"), "{code} {body}");
    }
    assert_eq!(nodes[2].get("/db/other").expect("a response").0, 404);
    recover(&nodes[2]);
    assert_serves_all_rows(&lab, &nodes);
}

/// With no other server, the node's own copy is the only source of data.
#[test]
fn single_server_that_lost_records_is_recovered_as_advised() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 1);
    insert_marked(&nodes[0], 0..8);
    nodes[0].kill();
    zero_blocks(&nodes[0], "mark-3", 2);
    nodes[0].start();
    recover(&nodes[0]);
    assert_serves_all_rows(&lab, &nodes);
}

/// Imitates a power failure that loses the copy's writes from `mark-4` on. The log still has them.
fn with_copy_behind_the_log(lab: &Lab) -> Vec<Node> {
    let mut nodes = with_database(lab, 1);
    insert_marked(&nodes[0], 0..4);
    nodes[0].stop();
    let (shards, synced) = (nodes[0].data.join("shards"), nodes[0].data.join("synced"));
    copy_dir(&shards, &synced);
    nodes[0].start();
    lab.await_cluster(&nodes);
    insert_marked(&nodes[0], 4..8);
    nodes[0].kill();
    fs::remove_dir_all(&shards).expect("removed");
    fs::rename(&synced, &shards).expect("renamed");
    nodes
}

#[test]
fn recovery_keeps_log_entries_after_lost_records() {
    let lab = Lab::loopback();
    let mut nodes = with_copy_behind_the_log(&lab);
    zero_blocks(&nodes[0], "mark-1", 2);
    nodes[0].start();
    recover(&nodes[0]);
    assert_serves_all_rows(&lab, &nodes);
}

#[test]
fn acknowledged_entry_that_exists_nowhere_is_given_up_only_by_the_operator() {
    let lab = Lab::loopback();
    let mut nodes = with_copy_behind_the_log(&lab);
    corrupt_entry(&nodes[0], "mark-7");
    nodes[0].start();
    eventually("the status names the recovery", SETTLE_TIMEOUT, || {
        let (_, output) = nodes[0].run(&["status"]);
        output.contains("`quorate db recover demo/main`").then_some(()).ok_or(output)
    });
    nodes[0].run_ok(&["db", "recover", "demo/main", "--unsafe"]);
    await_insert(&nodes[0], 8, SETTLE_TIMEOUT);
    assert_eq!(ids(&nodes[0]), Ok((0..7).chain([8]).collect()));
}
