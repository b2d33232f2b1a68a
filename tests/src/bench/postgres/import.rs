//! `bench import`: loading and writing a CSV file, compared with PostgreSQL's `COPY`.

use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::process::{Command, Stdio};
use std::time::Instant;

use clap::Args;
use quorate_tests::{Lab, quorate};

use super::{Deployment as _, postgresql};
use crate::cluster::Quorate;

const CREATE: &str = "CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, quantity INTEGER, \
    total DOUBLE PRECISION, day DATE, note TEXT)";
const CHECK: &str =
    "SELECT count(*), sum(quantity), sum(length(customer)), count(note) FROM orders";

#[derive(Args)]
pub(crate) struct Options {
    /// Number of rows in the file
    #[arg(long, default_value_t = 1_000_000)]
    rows: u64,
    /// Number of turns that each system gets; the median is reported
    #[arg(long, default_value_t = 5)]
    rounds: usize,
}

pub(crate) fn run(lab: &Lab, options: &Options) {
    let (postgres, cluster) = (postgresql::Cluster::start(lab, false), Quorate::start(lab));
    let (file, memory) = (lab.path_string("orders.csv"), lab.path_string("memory"));
    write_orders(&file, options.rows);
    let node = &cluster.nodes[0];
    // Returns the peak memory in megabytes.
    let command = |args: &[&str]| {
        let mut time = Command::new("time");
        time.args(["--format=%M", "--output", &memory]).arg(quorate()).args(args);
        let status = time.args(["--data", &node.data_dir()]).stdout(Stdio::null()).status();
        assert!(status.expect("run GNU time").success(), "{args:?}");
        let kib: u64 =
            fs::read_to_string(&memory).expect("a file").trim().parse().expect("a number");
        kib * 1024 / 1_000_000
    };
    let (mut times, mut peaks) = ([const { Vec::new() }; 4], [0; 2]);
    let mut timed = |series: usize, work: &mut dyn FnMut()| {
        let start = Instant::now();
        work();
        times[series].push(start.elapsed().as_secs_f64());
    };
    for round in 0..options.rounds {
        // Each system finishes its background work before the other's turn.
        postgres
            .run(&format!("DROP TABLE IF EXISTS orders; {CREATE} WITH (autovacuum_enabled = off)"));
        timed(0, &mut || _ = postgres.run(&format!("\\copy orders FROM '{file}' CSV HEADER")));
        let expected = postgres.query_copies(CHECK).expect("a result").remove(0);
        postgres.await_row(CHECK, &expected);
        timed(2, &mut || _ = postgres.run("\\copy orders TO '/dev/null' CSV HEADER"));
        postgres.run("CHECKPOINT");

        let database = format!("round{round}");
        node.run_ok(&["db", "create", &database]);
        node.run_ok(&["sql", &database, CREATE]);
        timed(1, &mut || peaks[0] = peaks[0].max(command(&["import", &database, &file])));
        assert_eq!(node.query(&database, CHECK), Ok(vec![serde_json::json!(expected)]));
        node.run_ok(&["verify", &database]);
        timed(3, &mut || {
            peaks[1] = peaks[1].max(command(&["export", &database, "--table", "orders"]))
        });
    }
    let medians = times.map(|mut series| {
        series.sort_by(f64::total_cmp);
        series[series.len() / 2]
    });
    let megabytes = fs::metadata(&file).expect("a file").len() / 1_000_000;
    println!("{} rows, {megabytes} MB; PostgreSQL {}", options.rows, postgresql::version());
    println!(
        "{:<8} {:>13} {:>10} {:>6} {:>11}",
        "", "PostgreSQL s", "Quorate s", "ratio", "command MB"
    );
    for ((name, seconds), peak) in ["import", "export"].iter().zip(medians.chunks(2)).zip(peaks) {
        let (theirs, ours) = (seconds[0], seconds[1]);
        println!("{name:<8} {theirs:>13.2} {ours:>10.2} {:>6.2} {peak:>11}", ours / theirs);
    }
    println!("targets for the import: a ratio of at most 1, and under 100 MB with --rows 10000000");
}

fn write_orders(path: &str, rows: u64) {
    let mut file = BufWriter::new(File::create(path).expect("create the file"));
    let mut random = fastrand::Rng::with_seed(1);
    writeln!(file, "id,customer,quantity,total,day,note").expect("write the header");
    for id in 1..=rows {
        let (customer, quantity, cents) =
            (random.u32(..100_000), random.u32(1..50), random.u32(..100_000));
        let (month, day) = (random.u32(1..=12), random.u32(1..=28));
        let note = ["", "\"ring twice, then wait\"", "leave at the door", ""][random.usize(..4)];
        let total = format!("{}.{:02}", cents / 100, cents % 100);
        writeln!(
            file,
            "{id},customer {customer},{quantity},{total},2026-{month:02}-{day:02},{note}"
        )
        .expect("write a row");
    }
    file.flush().expect("write the file");
}
