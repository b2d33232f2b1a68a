//! `bench bulk`: the same programs load rows into PostgreSQL, and into Quorate through its port for them.

use std::process::Command;
use std::time::Instant;

use clap::Args;
use quorate_tests::Lab;

use super::quorate::{client, nodes_for_drivers};
use super::{Deployment as _, postgresql};
use crate::cluster::Quorate;
use crate::report::Samples;

const CREATE: &str = "DROP TABLE IF EXISTS orders; \
    CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, quantity INTEGER, total DOUBLE PRECISION)";
const CHECK: &str = "SELECT count(*), sum(quantity), sum(length(customer)) FROM orders";
const BATCH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/bench/postgres/Batch.java");

#[derive(Args)]
pub(crate) struct Options {
    /// Number of rows to load
    #[arg(long, default_value_t = 100_000)]
    rows: u32,
    /// Number of turns that each system gets; the median is reported
    #[arg(long, default_value_t = 5)]
    rounds: usize,
}

fn seconds(work: impl FnOnce()) -> f64 {
    let start = Instant::now();
    work();
    start.elapsed().as_secs_f64()
}

pub(crate) fn run(lab: &Lab, options: &Options) {
    let postgres = postgresql::Cluster::start_empty(lab, false);
    let cluster = Quorate::start_with(lab, nodes_for_drivers(lab));
    let node = &cluster.nodes[cluster.leader()];
    let line = |id| format!("{id},customer {id},{},{}\n", id % 50, f64::from(id) / 4.0);
    let file = lab.file("orders.csv", &String::from_iter((1..=options.rows).map(line)));
    let urls = [
        format!("127.0.0.1:{}/postgres?user=postgres", postgresql::PORTS[0]),
        format!("{}/bench?password={}", node.postgres().expect("a port"), node.admin_token()),
    ];
    let psql = |system: usize, sql: &str| {
        let mut psql = client("psql", node);
        psql.args(["--no-psqlrc", "--command", sql, &format!("postgresql://{}", urls[system])]);
        postgresql::output(&mut psql).expect(sql);
    };
    let copy = |system| seconds(|| psql(system, &format!("\\copy orders FROM '{file}' CSV")));
    let batch = |system: usize| {
        let mut java = Command::new("java");
        java.args(["-cp", "/usr/share/java/postgresql.jar", BATCH]);
        java.arg(format!("jdbc:postgresql://{}", urls[system])).arg(options.rows.to_string());
        postgresql::output(&mut java).expect("run Java").parse().expect("a time")
    };

    println!("{} rows; PostgreSQL {}", options.rows, postgresql::version());
    println!("{:<13} {:>13} {:>10} {:>14}", "", "PostgreSQL s", "Quorate s", "ratio of rates");
    for (name, load) in [("executeBatch", &batch as &dyn Fn(usize) -> f64), ("COPY", &copy)] {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..options.rounds {
            // Each system finishes its background work before the other's turn.
            psql(0, CREATE);
            times[0].push(load(0));
            let expected = postgres.query_copies(CHECK).expect("a result").remove(0);
            postgres.await_row(CHECK, &expected);
            psql(1, CREATE);
            times[1].push(load(1));
            assert_eq!(node.query("bench", CHECK), Ok(vec![serde_json::json!(expected)]));
            node.run_ok(&["verify", "bench"]);
        }
        let [theirs, ours] = times.map(|it| Samples::from_iter(it).median());
        println!("{name:<13} {theirs:>13.3} {ours:>10.3} {:>14.2}", theirs / ours);
    }
}
