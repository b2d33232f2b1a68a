//! `bench restore`: rebuilds a destroyed cluster of many databases from an encrypted backup, and
//! compares that with one `restore` command per database on another build.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use quorate_tests::{
    CheckOutput as _, Lab, Node, S3_VARIABLES, add_user_with_token, eventually, exchange, quorate,
    start_seaweedfs,
};
use serde_json::{Value, json};

use crate::report;

const DEADLINE: Duration = Duration::from_secs(600);
const FILL: &str = "CREATE TABLE t AS WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 \
    FROM n WHERE i < 1000) SELECT i, hex(randomblob(50)) AS text FROM n";

#[derive(Args)]
pub(crate) struct Options {
    /// The `quorate` binary that restores one database at a time, from a backup of its own
    #[arg(value_name = "FILE")]
    other: PathBuf,
    /// Number of databases, each with 1,000 rows of 100 bytes
    #[arg(long, default_value_t = 200)]
    databases: usize,
}

/// One build, and the location of its backup.
struct Trial<'a> {
    lab: &'a Lab,
    binary: &'a Path,
    url: String,
    flags: Vec<String>,
    names: &'a [String],
}

impl Trial<'_> {
    fn run(&self, args: &[&str]) {
        let mut command = self.lab.program_command(1, self.binary);
        let output = command.args(args).envs(S3_VARIABLES).output().expect("quorate runs");
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    }

    fn start(&self, prefix: &str) -> Vec<Node> {
        let variables = S3_VARIABLES.map(|(name, value)| format!("{name}={value}"));
        let binary = self.binary.to_string_lossy();
        let replace = ["sh", "-c", r#"shift; exec "$0" "$@""#, &binary].map(String::from);
        let mut nodes = Vec::from_iter((1..=3).map(|number| {
            let mut node = self.lab.named(&format!("{prefix}{number}"), 1);
            node.launcher = [&["env".to_owned()], &variables[..], &replace].concat();
            node.flags.extend(self.flags.iter().cloned());
            node.with(["--backup-to", &self.url])
        }));
        nodes.iter_mut().for_each(Node::start);
        eventually("the cluster forms", DEADLINE, || {
            let quorum = nodes[0].get("/status")?.1["quorum"].take();
            (quorum["voters"] == 3).then_some(()).ok_or(quorum.to_string())
        });
        nodes
    }

    /// Creates the databases, every tenth with settings of its own, and waits for their backup.
    fn fill(&self, node: &Node) {
        for (number, name) in self.names.iter().enumerate() {
            let strict = json!({ "writeQuorum": "all", "readQuorum": 2 });
            let settings = if number % 10 == 0 { strict } else { json!({}) };
            node.put_database(name, &settings).expect("created");
            node.execute(name, FILL).expect("filled");
        }
        // The configuration is stored once per second.
        let later = ["-u", "-d", "2 seconds", "+%FT%T.%6NZ"];
        let now = self.lab.run_program(1, Path::new("date"), &later).1;
        eventually("the backup is current", DEADLINE, || {
            let shards = node.get("/status")?.1["backup"]["shards"].take();
            let mut all = shards.as_array().into_iter().flatten();
            let behind = all.find(|shard| shard["current_until"].as_str() < Some(now.trim()));
            behind.map_or(Ok(()), |shard| Err(shard.to_string()))
        });
    }

    fn settings(&self, node: &Node) -> Vec<Value> {
        let config =
            |name| node.get(&format!("/db/{name}")).expect("a response").1["settings"].take();
        self.names.iter().map(config).collect()
    }

    /// Starts a new cluster, and returns it with the seconds that `restore` takes to fill it.
    fn rebuild(&self, restore: impl FnOnce(&str)) -> (Vec<Node>, f64) {
        let nodes = self.start("new");
        let started = Instant::now();
        restore(&nodes[0].data_dir());
        let seconds = started.elapsed().as_secs_f64();
        for (name, node) in self.names.iter().zip(nodes.iter().cycle()) {
            assert_eq!(node.query(name, "SELECT count(*) FROM t"), Ok(vec![json!([1000])]));
        }
        (nodes, seconds)
    }

    fn with_a_loop(&self) -> f64 {
        self.fill(&self.start("old")[0]);
        let restore = |data: &str| {
            for name in self.names {
                self.run(&["restore", name, "--from", &self.url, "--data", data]);
            }
        };
        self.rebuild(restore).1
    }

    fn with_one_command(mut self) -> f64 {
        let (keygen, key) = (Path::new("age-keygen"), self.lab.path_string("backup.key"));
        self.lab.run_program(1, keygen, &["-o", &key]).assert(0, &[]);
        let recipient = self.lab.run_program(1, keygen, &["-y", &key]).1;
        self.flags = vec!["--backup-recipient".to_owned(), recipient.trim().to_owned()];
        let old = self.start("old");
        let token = format!("Bearer {}", add_user_with_token(&old[0], "root", "admin"));
        self.fill(&old[0]);
        let settings = self.settings(&old[0]);
        drop(old);
        let (nodes, seconds) = self.rebuild(|data| {
            self.run(&[
                "restore-cluster",
                "--from",
                &self.url,
                "--identity",
                &key,
                "--yes",
                "--data",
                data,
            ]);
        });
        assert_eq!(self.settings(&nodes[1]), settings);
        let address = nodes[2].http().expect("an address");
        let users = self.lab.inside(1, || exchange(&address, "GET", "/admin/users", &token, ""));
        users.expect("a response").assert(200, &["root"]);
        seconds
    }
}

pub(crate) fn run(options: &Options) {
    let names = Vec::from_iter((0..options.databases).map(|number| format!("tenant_{number}")));
    report::header();
    for store in ["directory", "SeaweedFS"] {
        let [with_a_loop, at_once] = [true, false].map(|is_other| {
            let lab = &Lab::loopback();
            let server = (store == "SeaweedFS").then(|| start_seaweedfs(lab));
            let url = server.as_ref().map_or(lab.path_string("store"), |_| "s3://backups".into());
            let binary = if is_other { &options.other } else { quorate() };
            let trial = Trial { lab, binary, url, flags: Vec::new(), names: &names };
            if is_other { trial.with_a_loop() } else { trial.with_one_command() }
        });
        report::row(&format!("{store}: a loop over restore"), [with_a_loop], "s", "");
        report::row(&format!("{store}: restore-cluster, encrypted"), [at_once], "s", "");
        report::row(&format!("{store}: speed-up"), [with_a_loop / at_once], "x", "at least 5");
    }
}
