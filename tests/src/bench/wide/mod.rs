//! `bench wide`: each feature through each interface, at two sizes, beside replicated PostgreSQL and
//! plain SQLite.
//!
//! `docs/performance.md` describes the method and its limits.

mod commands;
mod drivers;
mod json;
mod report;
mod statements;
mod work;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use clap::{Args, ValueEnum};
use quorate_tests::{Lab, Node, check_complete_copies, client_library, eventually};

use crate::cluster::Quorate;
use crate::postgres::{postgresql, selected};

/// How long a copy may take to catch up or to be transferred.
const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Args)]
pub(crate) struct Options {
    /// Run only the works whose names contain one of these texts, separated by commas
    #[arg(long, value_delimiter = ',')]
    works: Vec<String>,
    /// Interfaces to use, separated by commas [default: all]
    #[arg(long, value_delimiter = ',')]
    interfaces: Vec<Interface>,
    /// The sizes, as multiples of the smaller default, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "1,10")]
    scales: Vec<usize>,
    /// Number of turns that each system gets; the median is reported
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// A Python interpreter that has the package psycopg
    #[arg(long, default_value = "python3")]
    python: PathBuf,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum)]
enum Interface {
    /// The Rust client, beside tokio-postgres
    Rust,
    /// The HTTP API, beside tokio-postgres
    Http,
    /// Hrana over HTTP, beside tokio-postgres
    Hrana,
    /// Python's sqlite3 on the client library, beside psycopg
    Library,
    /// The same with the setting batch-inserts
    Batching,
    /// The quorate command, beside PostgreSQL's programs
    Command,
}

impl std::fmt::Display for Interface {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.to_possible_value().expect("no variant is hidden").get_name())
    }
}

/// The running systems.
struct Bench<'a> {
    options: &'a Options,
    interfaces: Vec<Interface>,
    lab: &'a Lab,
    cluster: Quorate,
    postgres: postgresql::Cluster<'a>,
    /// The last number in the name of a database or a node.
    last_number: AtomicUsize,
}

pub(crate) fn run(options: &Options) {
    client_library();
    let lab = Lab::loopback().without_time_limit();
    lab.inside(1, || {
        let (postgres, cluster) =
            (postgresql::Cluster::start_empty(&lab, false), Quorate::start(&lab));
        let (interfaces, last_number) = (selected(&options.interfaces), 3.into());
        let bench = Bench { options, interfaces, lab: &lab, cluster, postgres, last_number };
        bench.clear_files();
        report::print(bench.measure_all());
    });
}

impl Bench<'_> {
    fn measure_all(&self) -> Vec<report::Line> {
        let Options { works, scales, .. } = self.options;
        let is_selected = |name: &str| works.is_empty() || works.iter().any(|it| name.contains(it));
        let mut lines = Vec::new();
        for (name, size, build) in work::WORKS.into_iter().filter(|it| is_selected(it.0)) {
            for size in scales.iter().map(|scale| scale * size) {
                let measured =
                    statements::measure(self, name, size, |dialect| build(dialect, size));
                measured.iter().for_each(|line| eprintln!("{}", line.row(&lines)));
                lines.extend(measured);
            }
        }
        let commands =
            Vec::from_iter(commands::COMMANDS.into_iter().filter(|it| is_selected(it.0)));
        if self.interfaces.contains(&Interface::Command) && !commands.is_empty() {
            lines.extend(
                scales
                    .iter()
                    .flat_map(|it| commands::measure(self, it * commands::MEGABYTES, &commands)),
            );
        }
        lines
    }

    /// The directory of SQLite's databases, and of the files that commands write.
    fn files(&self) -> PathBuf {
        self.lab.path("files")
    }

    fn clear_files(&self) {
        let _ = fs::remove_dir_all(self.files());
        fs::create_dir(self.files()).expect("create the directory");
        // PostgreSQL's programs run as another user.
        fs::set_permissions(self.files(), fs::Permissions::from_mode(0o777)).expect("chmod");
    }

    fn next_number(&self) -> usize {
        self.last_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn spare_node(&self) -> Node {
        self.lab.node(self.next_number())
    }

    /// Creates a database, and a schema of the same name in PostgreSQL.
    fn create_database(&self) -> String {
        let (name, node) = (format!("d{}", self.next_number()), &self.cluster.nodes[0]);
        node.put_database(&name, &serde_json::json!({})).expect("create a database");
        self.postgres.run(&format!("CREATE SCHEMA {name}"));
        eventually("all copies are online", TIMEOUT, || check_complete_copies(node, &name, 3));
        name
    }

    fn drop_databases(&self, names: &[String]) {
        for name in names {
            self.cluster.nodes[0].run_ok(&["db", "drop", name, "--yes"]);
        }
        self.postgres.run(&format!("DROP SCHEMA {} CASCADE", names.join(", ")));
        self.clear_files();
    }

    fn owner(&self, database: &str) -> &Node {
        &self.cluster.nodes[self.cluster.owner(database)]
    }

    /// Waits until the copies of both systems have caught up, so that no turn pays for an earlier one.
    fn settle(&self, databases: &[String]) {
        for node in &self.cluster.nodes {
            let lsn = |consistency: &str| {
                let query = serde_json::json!({ "sql": "SELECT 1", "consistency": consistency });
                Ok::<_, String>(
                    node.post_ok(&format!("/db/{}/query", databases[0]), &query)?["lsn"].as_u64(),
                )
            };
            eventually("the copy catches up", TIMEOUT, || {
                match (lsn("linearizable")?, lsn("local")?) {
                    (latest, local) if local >= latest => Ok(()),
                    behind => Err(format!("{behind:?}")),
                }
            });
        }
        self.postgres.await_standbys();
        rustix::fs::sync();
    }
}
