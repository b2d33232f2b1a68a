//! Databases with a number of copies, in clusters that grow, shrink and lose servers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use quorate_tests::{
    CheckOutput as _, HttpClient, Lab, Node, SETTLE_TIMEOUT, add_user_with_token, add_writer,
    eventually, under_load,
};
use serde_json::{Value, json};

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY)";

/// The servers of the status, by name.
fn servers(node: &Node) -> Result<BTreeMap<String, Value>, String> {
    let (_, status) = node.get("/status")?;
    let servers = status["servers"].as_array().ok_or_else(|| status.to_string())?;
    let named = |it: &Value| (it["name"].as_str().expect("a name").to_owned(), it.clone());
    Ok(servers.iter().map(named).collect())
}

/// The copies of the shard `main`, with their statuses.
fn copies(node: &Node, database: &str) -> BTreeMap<String, String> {
    let (_, view) = node.get(&format!("/db/{database}")).expect("a response");
    serde_json::from_value(view["shards"]["main"]["copies"].clone()).expect("the copies")
}

fn count(node: &Node, database: &str) -> Value {
    node.query(database, "SELECT count(*) FROM t").expect("a result")[0][0].clone()
}

/// Waits until `nodes` hold all `total` copies, each within 10 % of an equal share, and no other files.
fn await_shares(nodes: &[Node], total: usize, timeout: Duration) {
    let began = Instant::now();
    eventually("the copies are spread evenly", timeout, || {
        let servers = servers(&nodes[0])?;
        let of = |node: &Node, key| usize::try_from(servers.get(&node.name)?[key].as_u64()?).ok();
        let files = |node: &Node| {
            let entries = std::fs::read_dir(node.data.join("shards")).into_iter().flatten();
            entries.flatten().filter(|it| it.path().is_dir()).count()
        };
        let shares = Vec::from_iter(
            nodes.iter().map(|it| (of(it, "copies"), of(it, "arriving"), files(it))),
        );
        let is_settled = |(copies, arriving, files): &(Option<usize>, Option<usize>, usize)| {
            (*copies, *arriving) == (Some(*files), Some(0))
                && (files * nodes.len()).abs_diff(total) * 10 <= total
        };
        let placed: u64 = servers.values().filter_map(|it| it["copies"].as_u64()).sum();
        let held: usize = shares.iter().map(|it| it.2).sum();
        let is_done = shares.iter().all(is_settled) && held == total && placed == total as u64;
        if !is_done {
            return Err(format!("{placed} placed: {shares:?}"));
        }
        let moving = nodes[0].get("/status")?.1["moving"].clone();
        if moving == 0 { Ok(()) } else { Err(format!("{moving} moving")) }
    });
    println!("{} servers share {total} copies after {:.0?}", nodes.len(), began.elapsed());
}

/// Set `SCALING_DATABASES` to run it with more databases.
#[test]
fn cluster_grows_to_nine_servers_and_then_loses_four_without_a_failed_request() {
    let databases = std::env::var("SCALING_DATABASES").map_or(30, |it| it.parse().unwrap());
    let timeout = SETTLE_TIMEOUT * 3 + Duration::from_secs(databases as u64);
    let lab = Lab::loopback();
    let file = lab.file("db.json", r#"{ "copies": 3 }"#);
    let mut nodes = lab.nodes_with(9, ["--db-config", &file, "--replace-after", "5s"]);
    lab.start(&mut nodes[..3]);
    for number in 0..databases {
        let name = format!("db{number}");
        nodes[0].put_database(&name, &json!({})).unwrap();
        nodes[0].execute(&name, TABLE).unwrap();
    }
    let (entries, written) =
        ([0, 1].map(|at| HttpClient::for_node(&nodes[at])), AtomicUsize::new(0));
    let write = |worker: usize, is_running: quorate_tests::Running<'_>| {
        while is_running() {
            let id = written.fetch_add(1, Ordering::Relaxed);
            let insert = json!({ "sql": format!("INSERT INTO t VALUES ({id})") });
            let path = format!("/db/db{}/execute", id % databases);
            let (status, body) = entries[worker].post(&path, &insert).unwrap();
            assert_eq!(status, 200, "{path}: {body}");
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    under_load(2, write, || {
        nodes[3..].iter_mut().for_each(Node::start);
        await_shares(&nodes, databases * 3, timeout);
        // One of the first three, and one of those that joined.
        for at in [2, 7] {
            nodes.remove(at).kill();
            await_shares(&nodes, databases * 3, timeout);
        }
        for _ in 0..2 {
            let mut leaver = nodes.pop().unwrap();
            let mut stop = leaver.command(&["stop", "--leave"]);
            let output = stop.output().unwrap();
            assert!(output.status.success(), "{output:?}");
            assert_eq!(leaver.exit_code(), 9, "{}", leaver.log());
            await_shares(&nodes, databases * 3, timeout);
        }
    });
    let written = written.into_inner();
    for number in 0..databases {
        let (name, node) = (format!("db{number}"), &nodes[number % nodes.len()]);
        assert_eq!(count(node, &name), (number..written).step_by(databases).count(), "{name}");
        node.run_ok(&["verify", &name]);
    }
}

/// Waits until no shard is moving and no server has anything to report.
fn await_rest(nodes: &[Node], databases: usize) {
    await_shares(nodes, databases * 3, SETTLE_TIMEOUT * 3);
    eventually("no condition is left", SETTLE_TIMEOUT * 3, || {
        let (_, status) = nodes[0].get("/status")?;
        if status["conditions"] == json!([]) {
            Ok(())
        } else {
            Err(status["conditions"].to_string())
        }
    });
}

/// The last server leaves and joins again and again, and each time takes half of its zone's copies.
#[test]
fn databases_stay_writable_when_any_server_or_zone_is_killed_in_the_middle_of_moves() {
    const DATABASES: usize = 18;
    let lab = Lab::loopback();
    let zones = ["b", "b", "c", "c", "a", "a"].into_iter().enumerate();
    let mut nodes = Vec::from_iter(zones.map(|(at, zone)| lab.node(at + 1).with(["--zone", zone])));
    lab.start(&mut nodes);
    for number in 0..DATABASES {
        let name = format!("db{number}");
        nodes[0].put_database(&name, &json!({ "copies": 3 })).unwrap();
        nodes[0].execute(&name, TABLE).unwrap();
    }
    let (entries, last_id) =
        ([0, 2].map(|at| HttpClient::for_node(&nodes[at])), AtomicUsize::new(0));
    let insert = |entry: usize, database: usize| {
        let id = last_id.fetch_add(1, Ordering::Relaxed);
        let body = json!({ "sql": format!("INSERT INTO t VALUES ({id})") });
        match entries[entry].post(&format!("/db/db{database}/execute"), &body)? {
            (200, _) => Ok((database, id)),
            (status, body) => Err(format!("db{database}: {status} {body}")),
        }
    };
    let write = |entry: usize, is_running: quorate_tests::Running<'_>| {
        let attempts = (0..DATABASES).cycle().take_while(|_| is_running());
        let paced = attempts.inspect(|_| std::thread::sleep(Duration::from_millis(50)));
        Vec::from_iter(paced.filter_map(|database| insert(entry, database).ok()))
    };
    let acknowledged = under_load(2, write, || {
        for victims in [4..6, 0..2, 2..4].into_iter().chain((0..6).map(|at| at..at + 1)) {
            // A round counts only if the moves are caught half done.
            let is_moving = (0..10).any(|_| {
                await_rest(&nodes, DATABASES);
                assert!(nodes[5].command(&["stop", "--leave"]).output().unwrap().status.success());
                assert_eq!(nodes[5].exit_code(), 9);
                nodes[5].start();
                eventually("a copy has arrived", SETTLE_TIMEOUT, || {
                    let server = servers(&nodes[0])?.remove(&nodes[5].name).unwrap_or_default();
                    let has_one = server["copies"].as_u64() > server["arriving"].as_u64();
                    if has_one { Ok(()) } else { Err(server.to_string()) }
                });
                nodes[0].get("/status").unwrap().1["moving"] != 0
            });
            assert!(is_moving);
            nodes[victims.clone()].iter_mut().for_each(Node::kill);
            for database in 0..DATABASES {
                let what = format!("a write succeeds without the servers {victims:?}");
                eventually(&what, SETTLE_TIMEOUT, || {
                    insert(usize::from(victims.contains(&0)), database)
                });
            }
            nodes[victims].iter_mut().for_each(Node::start);
        }
    });
    await_rest(&nodes, DATABASES);
    for database in 0..DATABASES {
        let ids = acknowledged.iter().flatten().filter(|it| it.0 == database);
        let ids = Vec::from_iter(ids.map(|it| it.1.to_string()));
        let query = format!("SELECT count(*) FROM t WHERE id IN ({})", ids.join(","));
        assert_eq!(nodes[0].query(&format!("db{database}"), &query).unwrap()[0][0], ids.len());
    }
}

#[test]
fn every_command_works_through_a_server_without_a_copy() {
    let lab = Lab::loopback();
    let nodes = lab.cluster(3);
    nodes[0].run(&["db", "create", "d", "--copies", "4"]).assert(1, &["start 1 more", "at most 3"]);
    nodes[0].run_ok(&["db", "create", "d", "--copies", "2", "--change-feed", "on"]);
    let holders = copies(&nodes[0], "d");
    let node = nodes.iter().find(|node| !holders.contains_key(&node.name)).expect("one has none");
    node.run_ok(&["sql", "d", "CREATE TABLE t (id INTEGER PRIMARY KEY, b BLOB)"]);
    node.run_ok(&["sql", "d", "INSERT INTO t VALUES (1, randomblob(900000))"]);
    let file = lab.path_string("d.sqlite");
    node.run_ok(&["backup", "d", &file]);
    node.run_ok(&["db", "create", "clone", "--from-db", "d"]);
    node.run_ok(&["db", "create", "loaded", "--from", &file, "--copies", "1"]);
    assert_eq!(["clone", "loaded"].map(|name| copies(node, name).len()), [2, 1]);
    node.run_ok(&["sql", "d", "DELETE FROM t"]);
    node.run_ok(&["restore", "d", &file, "--yes"]);
    assert_eq!(["d", "clone", "loaded"].map(|name| count(node, name)), [1, 1, 1]);
    node.run_ok(&["verify", "d"]);
    node.run(&["status", "--db", "d"]).assert(0, &["copies: n1"]);
    assert_eq!(node.get("/db/d/changes").unwrap().0, 200);
    assert_eq!(node.get("/overview").unwrap().1["shards"].as_array().unwrap().len(), 3);
}

#[test]
fn shard_without_a_quorum_is_recovered_only_on_request_while_the_cluster_runs() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes_with(5, ["--replace-after", "0s"]);
    lab.start(&mut nodes);
    nodes[0].run_ok(&["db", "create", "all"]);
    nodes[0].run_ok(&["db", "create", "p", "--copies", "3"]);
    for sql in [TABLE, "INSERT INTO t VALUES (1)"] {
        for name in ["all", "p"] {
            nodes[0].execute(name, sql).unwrap();
        }
    }
    let holders = copies(&nodes[0], "p");
    nodes.sort_by_key(|node| holders.contains_key(&node.name));
    let (running, lost) = nodes.split_at_mut(3);
    let stopped = format!("{},{}", lost[0].name, lost[1].name);
    let recover = ["db", "recover", "p", "--unsafe", "--stopped", &stopped];
    running[0].run(&recover).assert(1, &["nothing to recover"]);
    // The comparison waits until every copy has the row.
    running[0].run_ok(&["verify", "p"]);
    lost.iter_mut().for_each(Node::kill);

    lab.wait_until(&running[0], "shows both as away", |view| view.with_status("AWAY").len() == 2);
    eventually("the status names the way out", SETTLE_TIMEOUT, || {
        let (_, status) = running[0].run(&["status"]);
        if status.contains("quorate db recover p/main`") { Ok(()) } else { Err(status) }
    });
    // A further copy is requested if one server is seen to fail before the other. It stays empty.
    let mut placed = copies(&running[0], "p");
    assert!(holders.keys().all(|it| placed.remove(it).is_some()), "a copy has been dropped");
    assert!(placed.values().all(|status| status != "ONLINE"), "{placed:?}");
    running[0].run(&recover[..3]).assert(2, &["--unsafe"]);
    running[0].run(&recover[..4]).assert(2, &["--stopped"]);
    running[0].run(&recover).assert(0, &["recovered p", &running[2].name]);
    eventually("it is rebuilt", SETTLE_TIMEOUT, || match copies(&running[0], "p") {
        copies if copies.values().filter(|status| *status == "ONLINE").count() == 3 => Ok(()),
        copies => Err(format!("{copies:?}")),
    });
    for name in ["all", "p"] {
        running[1].execute(name, "INSERT INTO t VALUES (2)").unwrap();
        assert_eq!(count(&running[0], name), 2);
    }

    lost[0].start();
    eventually("the old copy is archived", SETTLE_TIMEOUT, || {
        let archives =
            std::fs::read_dir(lost[0].data.join("backup/databases")).into_iter().flatten();
        archives.flatten().next().map(drop).ok_or_else(|| lost[0].log())
    });
    assert_eq!(count(&lost[0], "p"), 2);
}

#[test]
fn database_that_commits_in_its_zone_needs_no_other() {
    let lab = Lab::loopback();
    let zones = ["rome", "rome", "rome", "austin", "austin"].into_iter().enumerate();
    let mut nodes = Vec::from_iter(zones.map(|(at, zone)| lab.node(at + 1).with(["--zone", zone])));
    lab.start(&mut nodes);
    eventually("all zones are recorded", SETTLE_TIMEOUT, || match servers(&nodes[4])? {
        servers if servers.values().all(|it| it["zone"].is_string()) => Ok(()),
        servers => Err(format!("{servers:?}")),
    });
    let file = lab.file("db.json", r#"{ "writeQuorum": "localDataCenter", "copies": 5 }"#);
    let create = ["db", "create", "d", "--db-config", &file];
    nodes[4]
        .run(&[&create[..], &["--zone", "austin"]].concat())
        .assert(1, &["2 in 'austin', 3 in 'rome'"]);
    nodes[4].run(&create).assert(0, &["commits within zone rome", "quorate db recover"]);
    nodes[4].execute("d", TABLE).unwrap();
    // Two of five copies are a majority in the zone.
    nodes[2..].iter_mut().for_each(Node::kill);
    nodes[0].execute("d", "INSERT INTO t VALUES (1)").unwrap();
}

#[test]
fn admin_of_a_prefix_manages_its_databases_but_not_their_limits() {
    let lab = Lab::loopback();
    let nodes = lab.cluster(1);
    let node = &nodes[0];
    node.run_ok(&["db", "create", "other"]);
    add_writer(&nodes);
    let token = add_user_with_token(node, "saas", "reader");
    node.run_ok(&["user", "grant", "saas", "admin", "tenant_*"]);
    let url = format!("http://{}", node.http().unwrap());
    let run = |args: &[&str]| {
        lab.run_with(1, &[args, &["--url", &url]].concat(), &[("QUORATE_TOKEN", &token)], "")
    };
    run(&["db", "create", "tenant_a", "--change-feed", "on"]).assert(0, &[]);
    node.run_ok(&["db", "config", "tenant_a", "--max-size", "5", "--yes"]);
    run(&["db", "create", "tenant_b", "--from-db", "tenant_a"]).assert(0, &[]);
    assert_eq!(node.get("/db/tenant_b").unwrap().1["settings"]["maxSize"], 5);
    run(&["ps"]).assert(0, &[]);
    let file = lab.file("db.json", "{}");
    for refused in [
        &["db", "create", "shop"][..],
        &["db", "create", "tenant_c", "--copies", "1"],
        &["db", "create", "tenant_c", "--db-config", &file],
        &["db", "create", "tenant_c", "--from-db", "other"],
        &["db", "config", "tenant_a", "--max-size", "0", "--yes"],
        &["db", "drop", "other", "--yes"],
    ] {
        let (code, _, output) = run(refused);
        assert!(code != 0 && output.contains("permission denied"), "{refused:?}: {output}");
    }
    run(&["db", "drop", "tenant_a", "--yes"]).assert(0, &[]);
}

/// SQLite collects the rows of these statements in a temporary file before it inserts the first.
#[test]
fn quota_stops_a_write_in_its_temporary_file_and_leaves_the_transaction_open() {
    let lab = Lab::loopback();
    let nodes = lab.cluster(1);
    nodes[0].run_ok(&["db", "create", "d", "--max-size", "10"]);
    nodes[0].execute("d", "CREATE TABLE t (b)").unwrap();
    let insert = |rows: u32, rest: &str| {
        format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) \
             INSERT INTO t SELECT randomblob(10000) FROM n {rest}"
        )
    };
    for rest in ["RETURNING rowid", "ORDER BY 1", ", (SELECT 1 FROM t LIMIT 1)"] {
        let large = insert(20_000, rest);
        let statements = ["BEGIN IMMEDIATE", "INSERT INTO t VALUES (1)", &large, "COMMIT"];
        let requests = statements.map(|sql| json!({ "type": "execute", "stmt": { "sql": sql } }));
        let reply =
            nodes[0].post_ok("/db/d/v2/pipeline", &json!({ "requests": requests })).unwrap();
        let message = reply["results"][2]["error"]["message"].to_string();
        assert!(message.contains("temporary rows would exceed the quota of 10 MB"), "{reply}");
        assert_eq!(reply["results"][3]["type"], "ok", "{reply}");
    }
    let query = insert(4_000, "").replace(
        "INSERT INTO t SELECT randomblob(10000)",
        "SELECT count(DISTINCT randomblob(10000))",
    );
    nodes[0].execute("d", &query).unwrap();
    nodes[0].execute("d", &insert(800, "ORDER BY 1 RETURNING rowid")).unwrap();
    assert_eq!(nodes[0].query("d", "SELECT count(*) FROM t").unwrap(), [json!([803])]);
}

#[test]
fn usage_sums_the_requests_to_all_servers_and_measures_what_the_quota_counts() {
    let lab = Lab::loopback();
    let nodes = lab.cluster(2);
    nodes[0].run_ok(&["db", "create", "idle"]);
    nodes[0].run_ok(&["db", "create", "d", "--max-size", "5", "--change-feed", "on"]);
    nodes[0].execute("d", "CREATE TABLE t (id INTEGER PRIMARY KEY, b)").unwrap();
    for id in 0..10 {
        let insert = format!("INSERT INTO t VALUES ({}, randomblob(300000))", id % 8);
        assert_eq!(nodes[id % 2].execute("d", &insert).is_ok(), id < 8);
    }
    nodes[1].execute("d", "DELETE FROM t WHERE id > 3 AND b != 'secret'").unwrap();
    nodes[0].run_ok(&["verify", "d"]);
    let (_, report) = nodes[0].get("/db/d/usage").unwrap();
    let (shard, statements) = (&report["shards"][0], report["statements"].as_array().unwrap());
    assert!((1_200_000..1_400_000).contains(&shard["used_bytes"].as_u64().unwrap()), "{report}");
    assert_eq!([&shard["quota_bytes"], &shard["errors"]], [5_000_000, 2], "{report}");
    let insert =
        statements.iter().find(|it| it["sql"] == "INSERT INTO t VALUES (?, randomblob(?))");
    assert_eq!(insert.map(|it| it["requests"].clone()), Some(json!(10)), "{report}");
    assert!(!report.to_string().contains("secret"));
    nodes[1].run(&["db", "usage"]).assert(0, &["5.0 MB", "idle"]);
    nodes[1].run(&["db", "usage", "d"]).assert(0, &["DELETE FROM t WHERE id > ? AND b != ?"]);
    nodes[1].run(&["db", "usage", "missing"]).assert(1, &["missing"]);
}
