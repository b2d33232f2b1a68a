//! Independent clients that never retry see no error when the owner fails or changes. Requires pip.
//!
//! `FAILOVER_ROUNDS` sets the number of faults in each test.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::{SystemTime, UNIX_EPOCH};

use quorate_client::{Client, Error, ReadConsistency};
use quorate_tests::drivers::{Language, script};
use quorate_tests::{
    Lab, Node, Proxy, Running, SETTLE_TIMEOUT, add_writer, await_copies_online, client_library,
    connect, eventually, under_load, url, with_database_on,
};
use serde_json::{Value, json};

use super::proxy::{owner, seed_url};

/// The clients run on host 1, and the nodes on these.
const HOSTS: [usize; 3] = [2, 3, 4];
/// The number of the Rust client in the column `writer`.
const RUST_CLIENT: i64 = 6;

/// The endpoint of three of the six processes. The others use the client library.
#[derive(Clone, Copy)]
enum Endpoint {
    OwnProxy,
    Node,
}

fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("a time after 1970").as_secs_f64()
}

/// The transaction of `transfers.py`. Returns the generated id.
async fn transfer(client: &Client) -> Result<i64, Error> {
    let mut transaction = client.begin().await?;
    for (account, amount) in [(1, -1), (2, 1)] {
        let sql = "SELECT balance FROM accounts WHERE id = ?";
        let (balance,) = transaction.fetch_one::<(i64,)>(sql, (account,)).await?;
        let sql = "UPDATE accounts SET balance = ? WHERE id = ?";
        transaction.execute(sql, (balance + amount, account)).await?;
    }
    let entry = transaction.execute("INSERT INTO t VALUES (NULL, ?, 12)", (RUST_CLIENT,)).await?;
    transaction.commit().await?;
    Ok(entry.last_insert_rowid().expect("a generated id"))
}

/// Waits until every writer has committed again, as seen by `node`.
fn await_all_writers(node: &Node) {
    let query = |sql: String| {
        let body = node.post_ok("/db/demo/query", &json!({ "sql": sql }))?;
        body["results"][0]["rows"][0][0].as_i64().ok_or(body.to_string())
    };
    let last = || query("SELECT coalesce(max(id), 0) FROM t".into());
    let last = eventually("the table is readable", SETTLE_TIMEOUT, last);
    eventually("every writer commits", SETTLE_TIMEOUT, || {
        let writers = query(format!("SELECT count(DISTINCT writer) FROM t WHERE id > {last}"))?;
        if writers > RUST_CLIENT { Ok(()) } else { Err(format!("{writers} writers")) }
    });
}

/// Starts six processes. Each has its own connections, and all kinds use both `BEGIN` and `BEGIN IMMEDIATE`.
fn start_writers(
    lab: &Lab,
    (nodes, token): (&[Node], &str),
    endpoint: Endpoint,
) -> (Vec<Child>, Vec<Proxy>) {
    let (python, script) = script(Language::Python, "transfers.py");
    let (url, token_file) = (url(nodes, "tls=off"), lab.file("token", token));
    let pointer = lab.file("app.quorate", &format!("url = {url}\ntoken-file = {token_file}\n"));
    let mut proxies = Vec::new();
    let mut command = |writer: usize| -> Command {
        let arguments = [["BEGIN", "BEGIN IMMEDIATE"][writer % 2], &writer.to_string()];
        let Some(node) = nodes.get(writer) else {
            let mut command = lab.program_command(1, &client_library().join("quorate"));
            command.args(["run", "--", "/usr/bin/python3"]).arg(&script).args(arguments);
            command.arg(&pointer);
            return command;
        };
        let address = match endpoint {
            Endpoint::Node => node.http().expect("an HTTP address"),
            Endpoint::OwnProxy => {
                let flags = ["--url", &seed_url(nodes, ""), "--allow-plaintext"];
                proxies.push(Proxy::start(lab, &format!("proxy{writer}"), &flags));
                proxies[writer].address.clone()
            }
        };
        let mut command = lab.program_command(1, Path::new(&python));
        command.arg(&script).args(arguments).args([&format!("http://{address}/db/demo"), token]);
        command
    };
    let spawn = |writer| command(writer).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let children = (0..6).map(spawn).collect::<Result<_, _>>().expect("Python runs");
    (children, proxies)
}

/// Checks that the database has exactly the transfers in `writers`, by id, and that none was lost.
async fn check_transfers(client: Client, writers: BTreeMap<i64, i64>) {
    let client = client.read_consistency(ReadConsistency::Linearizable);
    let stored = client.fetch::<(i64, i64)>("SELECT id, writer FROM t", ()).await;
    assert!(BTreeMap::from_iter(stored.expect("the rows are read")) == writers);
    let sql = "SELECT balance, (SELECT sum((number % 10 = a.id) - (number / 10 = a.id)) FROM t) \
               FROM accounts a";
    for (balance, expected) in client.fetch::<(i64, i64)>(sql, ()).await.expect("the balances") {
        assert_eq!(balance, expected);
    }
}

/// Runs the writers while `disrupt` is called for each round, and prints the pauses of their commits.
fn run_transfers_during(endpoint: Endpoint, disrupt: impl Fn(&Lab, &mut [Node], usize)) {
    // Several of these at once can slow a transaction beyond the time for which a plain `BEGIN` keeps its lock.
    static RUNNING: Mutex<()> = Mutex::new(());
    let _turn = RUNNING.lock();
    let rounds = std::env::var("FAILOVER_ROUNDS").map_or(3, |it| it.parse().expect("a number"));
    let lab = Lab::bridged(4);
    let node = |host| {
        let [http, client] = [("http", 2480), ("client", 2424)]
            .map(|(flag, port)| format!("--{flag}=10.77.0.{host}:{port}"));
        lab.node(host).with([&http, &client, "--allow-plaintext"])
    };
    let mut nodes = with_database_on(&lab, HOSTS.map(node).into());
    let token = add_writer(&nodes);
    let accounts = "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER);
                    INSERT INTO accounts VALUES (1, 0), (2, 0), (3, 0)";
    nodes[0].run_ok(&["sql", "demo", accounts]);
    let url = url(&nodes, &format!("tls=off&token={token}"));
    let (mut children, _proxies) = start_writers(&lab, (&nodes, &token), endpoint);
    let rust_client = |_, is_running: Running<'_>| {
        lab.run_async(1, async || {
            let (client, mut ids) = (connect(&url).await, Vec::new());
            while is_running() {
                ids.push(transfer(&client).await.expect("the transfer commits"));
            }
            ids
        })
    };
    let mut starts = Vec::new();
    let ids = under_load(1, rust_client, || {
        await_all_writers(&nodes[0]);
        for round in 0..rounds {
            starts.push(now());
            disrupt(&lab, &mut nodes, round);
            lab.await_cluster(&nodes);
            await_copies_online(&nodes);
            await_all_writers(&nodes[0]);
        }
    });
    children.iter_mut().for_each(|child| drop(child.stdin.take()));
    let mut writers = BTreeMap::from_iter(ids.concat().into_iter().map(|id| (id, RUST_CLIENT)));
    let mut times = Vec::<f64>::new();
    for (writer, child) in (0..).zip(children) {
        let output = child.wait_with_output().expect("the writer exits");
        let report: Value = serde_json::from_slice(&output.stdout).expect("a JSON report");
        assert_eq!(report["errors"], json!([]), "writer {writer}");
        for id in serde_json::from_value::<Vec<i64>>(report["ids"].clone()).expect("ids") {
            assert_eq!(writers.insert(id, writer), None, "two writers got the id {id}");
        }
        times.extend(serde_json::from_value::<Vec<f64>>(report["times"].clone()).expect("times"));
    }
    print_pauses(times, &starts);
    lab.run_async(1, async || check_transfers(connect(&url).await, writers.clone()).await);
}

/// Prints the longest time without a commit in each of the rounds that begin at `starts`.
fn print_pauses(mut times: Vec<f64>, starts: &[f64]) {
    times.sort_by(f64::total_cmp);
    let mut pauses = vec![0.0_f64; starts.len()];
    for [earlier, later] in times.array_windows() {
        if let Some(round) = starts.iter().rposition(|start| start < later) {
            pauses[round] = pauses[round].max(later - earlier);
        }
    }
    pauses.sort_by(f64::total_cmp);
    println!("{} commits; longest pause of each round, in seconds: {pauses:.2?}", times.len());
}

/// Makes the owner fail with `fail`, and calls `repair` once every writer has continued without it.
fn replace_the_owner(fail: impl Fn(&Lab, &mut Node, usize), repair: impl Fn(&Lab, &mut Node)) {
    run_transfers_during(Endpoint::OwnProxy, |lab, nodes, _| {
        let name = owner(nodes).name.clone();
        let index = nodes.iter().position(|node| node.name == name).expect("the owner");
        fail(lab, &mut nodes[index], HOSTS[index]);
        await_all_writers(&nodes[(index + 1) % nodes.len()]);
        repair(lab, &mut nodes[index]);
    });
}

#[test]
fn no_transaction_notices_a_kill() {
    replace_the_owner(|_, node, _| node.kill(), |_, node| node.start());
}

#[test]
fn no_transaction_notices_a_freeze() {
    replace_the_owner(|_, node, _| node.freeze(), |_, node| node.thaw());
}

#[test]
fn no_transaction_notices_a_cut() {
    replace_the_owner(|lab, _, host| lab.unplug(host), |lab, _| lab.heal());
}

#[test]
fn no_transaction_notices_that_the_owner_stops() {
    replace_the_owner(|_, node, _| assert_eq!(node.stop(), 0), |_, node| node.start());
}

#[test]
fn no_driver_notices_a_change_of_the_static_owner() {
    run_transfers_during(Endpoint::Node, |_, nodes, round| {
        let former = owner(nodes).name.clone();
        let other = nodes.iter().find(|node| node.name != former).expect("a node").name.clone();
        let next = if round % 3 == 2 { "--none" } else { &other };
        nodes[0].run_ok(&["server", "set-owner", "demo", next]);
        eventually("the owner changes", SETTLE_TIMEOUT, || match &owner(nodes).name {
            name if name == next || next == "--none" => Ok(()),
            name => Err(name.clone()),
        });
    });
}
