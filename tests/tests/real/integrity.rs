//! One damaged copy of three: it is not served, does not spread, and does not reach the backup.

use quorate_tests::{
    CheckOutput as _, Checksum, Lab, Node, SETTLE_TIMEOUT, await_copies_online, await_rows,
    create_big_table, damage_copy, eventually, with_database_on,
};
use serde_json::{Value, json};

const RIGHT: &str = "pay-0000100";
const WRONG: &str = "pay-0000900";
const AMOUNT: &str = "SELECT amount FROM money WHERE id = 1";

/// Starts three nodes with one row in the table `money`. Returns them with the owner first.
fn start(lab: &Lab, constraint: &str, flags: &[&str]) -> Vec<Node> {
    let mut nodes = lab.nodes(3);
    nodes.iter_mut().for_each(|node| node.flags.extend(flags.iter().map(ToString::to_string)));
    let mut nodes = with_database_on(lab, nodes);
    let create = format!("CREATE TABLE money (id INTEGER PRIMARY KEY, amount {constraint}, note)");
    nodes[0].sql("demo", &create).assert(0, &[]);
    nodes[0].sql("demo", &format!("INSERT INTO money VALUES (1, '{RIGHT}', '')")).assert(0, &[]);
    await_rows(&nodes, "demo", AMOUNT, &json!([[RIGHT]]), SETTLE_TIMEOUT);
    await_copies_online(&nodes);
    let owner = eventually("the shard has an owner", SETTLE_TIMEOUT, || owner(&nodes[0]));
    nodes.sort_by_key(|node| node.name != owner);
    nodes
}

fn shard_row(node: &Node) -> Result<Value, String> {
    Ok(node.get("/status?db=demo")?.1["shards"][0].take())
}

fn owner(node: &Node) -> Result<String, String> {
    let shard = shard_row(node)?;
    shard["owner"].as_str().map(str::to_owned).ok_or(shard.to_string())
}

/// Changes one bit of the last occurrence of the amount in the copy of `nodes[at]`, and waits until
/// every node has its former role.
fn flip(nodes: &mut [Node], at: usize, checksum: Checksum) {
    nodes[at].stop();
    let values = (RIGHT.as_bytes(), WRONG.as_bytes());
    damage_copy(&nodes[at].newest_copy(), values, |offsets| offsets[offsets.len() - 1], checksum);
    nodes[at].start();
    eventually("the nodes have their former roles", SETTLE_TIMEOUT, || {
        nodes[at].get("/readyz").and_then(|(code, body)| match code {
            200 => owner(&nodes[at]).and_then(|o| (o == nodes[0].name).then_some(()).ok_or(o)),
            _ => Err(body.to_string()),
        })
    });
    await_copies_online(nodes);
}

/// Waits until all copies are right and equal, and checks that only `replaced` were archived.
#[track_caller]
fn await_repaired(nodes: &[Node], replaced: &[usize]) {
    for at in replaced {
        eventually("the copy is archived", 2 * SETTLE_TIMEOUT, || {
            let archived = nodes[*at].archived_copies();
            if archived.is_empty() { Err(nodes[*at].log()) } else { Ok(()) }
        });
    }
    eventually("all copies agree", SETTLE_TIMEOUT, || {
        nodes[0].run(&["verify", "demo"]).check(0, &[])
    });
    await_rows(nodes, "demo", AMOUNT, &json!([[RIGHT]]), SETTLE_TIMEOUT);
    for (_, node) in nodes.iter().enumerate().filter(|(at, _)| !replaced.contains(at)) {
        assert_eq!(node.archived_copies().len(), 0, "{} was intact", node.name);
    }
}

#[test]
fn a_write_that_meets_a_bad_page_runs_on_an_intact_copy() {
    let lab = Lab::loopback();
    let mut nodes = start(&lab, "", &[]);
    nodes[0].sql("demo", "CREATE TABLE copied (amount)").assert(0, &[]);
    flip(&mut nodes, 0, Checksum::Stale);
    let update = "UPDATE money SET note = 'seen' WHERE id = 1";
    nodes[1].execute("demo", update).expect("the update succeeds");
    await_repaired(&nodes, &[0]);

    // This statement would spread a wrong value without any conflict.
    flip(&mut nodes, 0, Checksum::Stale);
    nodes[0].execute("demo", "INSERT INTO copied SELECT amount FROM money").expect("it succeeds");
    await_rows(&nodes, "demo", "SELECT amount FROM copied", &json!([[RIGHT]]), SETTLE_TIMEOUT);
}

#[test]
fn a_bad_page_of_an_index_does_not_admit_a_duplicate() {
    let lab = Lab::loopback();
    let mut nodes = start(&lab, "UNIQUE", &[]);
    flip(&mut nodes, 0, Checksum::Stale);
    let insert = format!("INSERT INTO money VALUES (2, '{RIGHT}', '')");
    eventually("the constraint is enforced", SETTLE_TIMEOUT, || {
        let error = nodes[1].execute("demo", &insert).expect_err("a duplicate is never accepted");
        if error.contains("UNIQUE constraint failed") { Ok(()) } else { Err(error) }
    });
    await_repaired(&nodes, &[0]);
}

#[test]
fn a_read_that_meets_a_bad_page_is_answered_from_an_intact_copy() {
    let lab = Lab::loopback();
    let mut nodes = start(&lab, "", &[]);
    for (at, consistency, replaced) in [(1, "local", &[1][..]), (0, "linearizable", &[0, 1])] {
        flip(&mut nodes, at, Checksum::Stale);
        let query = json!({ "sql": AMOUNT, "consistency": consistency });
        let response = nodes[at].post_ok("/db/demo/query", &query).expect("the read succeeds");
        assert!(response.to_string().contains(RIGHT), "{response}");
        await_repaired(&nodes, replaced);
    }
}

#[test]
fn a_read_does_not_wait_for_the_replacement_of_the_damaged_copy() {
    let lab = Lab::loopback();
    let mut nodes = start(&lab, "", &["--copy-rate", "1"]);
    // The replacement takes longer than a request may.
    create_big_table(&nodes[0], 8);
    flip(&mut nodes, 0, Checksum::Stale);
    let query = json!({ "sql": AMOUNT, "consistency": "linearizable" });
    let response = nodes[0].post_ok("/db/demo/query", &query).expect("the read succeeds");
    assert!(response.to_string().contains(RIGHT), "{response}");
}

#[test]
fn a_forced_full_sync_does_not_fetch_a_wrong_copy() {
    for checksum in [Checksum::Stale, Checksum::Valid] {
        let lab = Lab::loopback();
        let mut nodes = start(&lab, "", &[]);
        flip(&mut nodes, 1, checksum);
        nodes[2].run_ok(&["sync", "demo", "--full", "--force"]);
        await_repaired(&nodes, &[1, 2]);
    }
}

#[test]
fn a_scrub_repairs_an_idle_owner_and_is_shown_in_the_status() {
    for (constraint, checksum) in
        [("", Checksum::Stale), ("", Checksum::Valid), ("UNIQUE", Checksum::Valid)]
    {
        let lab = Lab::loopback();
        let mut nodes = start(&lab, constraint, &[]);
        nodes[0].run(&["status", "--db", "demo"]).assert(0, &["last scrub: none since startup"]);
        nodes[0].stop();
        let values = (RIGHT.as_bytes(), WRONG.as_bytes());
        damage_copy(&nodes[0].newest_copy(), values, |at| at[at.len() - 1], checksum);
        nodes[0].start_with(&["--scrub-interval", "1"]);
        await_repaired(&nodes, &[0]);
        eventually("the status shows the scrub", SETTLE_TIMEOUT, || {
            nodes[1].run(&["status", "--db", "demo"]).check(0, &["last scrub: main ", " s ago"])
        });
    }
}

#[test]
fn a_follower_that_rejects_an_entry_yields_to_the_two_that_applied_it() {
    let lab = Lab::loopback();
    let mut nodes = start(&lab, "", &[]);
    flip(&mut nodes, 1, Checksum::Valid);
    nodes[0].execute("demo", "UPDATE money SET note = 'seen'").expect("the update succeeds");
    await_repaired(&nodes, &[1]);
}

#[test]
fn an_entry_from_a_wrong_owner_stops_the_shard_and_the_operator_chooses_a_copy() {
    let duplicate = format!("INSERT INTO money VALUES (2, '{RIGHT}', '')");
    let cases = [
        ("", "UPDATE money SET note = 'seen'", 1, json!([[RIGHT, ""]])),
        ("", "UPDATE money SET note = 'seen'", 0, json!([[WRONG, "seen"]])),
        ("UNIQUE", &duplicate, 2, json!([[RIGHT, ""]])),
    ];
    for (constraint, write, chosen, rows) in cases {
        let lab = Lab::loopback();
        let mut nodes = start(&lab, constraint, &[]);
        flip(&mut nodes, 0, Checksum::Valid);
        nodes[0].execute("demo", write).expect("no check of the owner can notice the damage");
        for restart in [true, false] {
            for node in &nodes {
                let complete = format!("{} (has applied the whole log)", nodes[0].name);
                let stopped = [1, 2].map(|at| format!("{} (lacks the writes", nodes[at].name));
                let advice = ["STUCK", "cannot tell", &complete, &stopped[0], &stopped[1]];
                eventually("the status names every choice", SETTLE_TIMEOUT, || {
                    let (code, output) = node.run(&["status"]);
                    (code, Vec::from_iter(output.split_whitespace()).join(" ")).check(0, &advice)
                });
                let refusal = node.query("demo", AMOUNT).expect_err("no value is served");
                assert!(refusal.contains("is stuck"), "{refusal}");
                assert_eq!(node.get("/readyz?db=demo").expect("a response").0, 503);
                assert_eq!(node.archived_copies().len(), 0);
            }
            if restart {
                nodes.iter_mut().for_each(Node::kill);
                lab.start(&mut nodes);
            }
        }
        eventually("verify says which copies agree", SETTLE_TIMEOUT, || {
            let output = nodes[0].run(&["verify", "demo", "--json"]).check(11, &["No majority"])?;
            let report = serde_json::Deserializer::from_str(&output).into_iter::<Value>().next();
            let report = report.expect("a report").expect("JSON");
            let agrees = |at: usize| &report[0]["copies"][&nodes[at].name]["agrees_with"];
            let is_expected = *agrees(0) == json!([]) && *agrees(1) == json!([nodes[2].name]);
            if is_expected { Ok(()) } else { Err(output) }
        });

        let files = [0, 1, 2].map(|at| lab.path_string(&format!("{at}.sqlite")));
        for (node, file) in nodes.iter().zip(&files) {
            node.run_ok(&["backup", "demo/main", file, "--allow-stale"]);
        }
        lab.run_program(0, "sqldiff".as_ref(), &[&files[1], &files[0]]).assert(0, &["money"]);
        let file = &files[chosen];
        nodes[chosen].run(&["restore", "demo/main", file, "--yes"]).assert(0, &["LOST"]);
        await_rows(&nodes, "demo", "SELECT amount, note FROM money", &rows, SETTLE_TIMEOUT);
        eventually("writes resume", SETTLE_TIMEOUT, || {
            nodes[1].execute("demo", "DELETE FROM money")
        });
    }
}

#[test]
fn a_snapshot_that_other_copies_contradict_is_not_uploaded() {
    for checksum in [Checksum::Stale, Checksum::Valid] {
        let lab = Lab::loopback();
        let store = lab.path_string("store");
        let mut nodes = start(&lab, "", &["--backup-to", &store, "--backup-interval", "200ms"]);
        nodes[0]
            .flags
            .extend(["--backup-snapshot-interval=1s", "--backup-retention=2s"].map(String::from));
        nodes[0].stop();
        damage_copy(
            &nodes[0].newest_copy(),
            (RIGHT.as_bytes(), WRONG.as_bytes()),
            |at| at[0],
            checksum,
        );
        nodes[0].start();
        let (file, mut id) = (lab.path("restored.sqlite"), 0);
        let restore =
            ["restore", "demo", "--from", &store, "--output", &lab.path_string("restored.sqlite")];
        eventually("the owner is replaced", 2 * SETTLE_TIMEOUT, || {
            id += 1;
            let _refused = quorate_tests::insert(&nodes[1], id);
            if lab.run(1, &restore).0 == 0 {
                let restored = rusqlite::Connection::open(&file).expect("a database");
                assert_eq!(restored.query_row(AMOUNT, [], |row| row.get(0)), Ok(RIGHT.to_owned()));
                std::fs::remove_file(&file).expect("removed");
            }
            if nodes[0].archived_copies().is_empty() { Err(nodes[0].log()) } else { Ok(()) }
        });
        await_repaired(&nodes, &[0]);
        eventually("the backup is intact", SETTLE_TIMEOUT, || {
            lab.run(1, &["backups", "verify", "--from", &store]).check(0, &[])
        });
    }
}
