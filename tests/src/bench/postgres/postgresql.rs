//! A PostgreSQL primary with two streaming standbys, one of which must confirm each commit.
//!
//! The servers run as the user `postgres`, which the Debian package creates, because PostgreSQL
//! refuses to run as root.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_tests::{Lab, Process, eventually};
use rustix::process::{Pid, Signal, kill_process};

use super::measurement::Measurement;
use super::relay::Relay;
use super::workload::{self, Workload};
use super::{Deployment, Load, TIMEOUT, Variant, pgbench};

/// The directory in which Debian installs each major version.
const VERSIONS: &str = "/usr/lib/postgresql";
/// The ports of the primary and the standbys.
pub(crate) const PORTS: [u16; 3] = [5432, 5433, 5434];
/// The first three settings give Quorate's durability. The others keep the data in the buffer pool,
/// keep checkpoints out of the measurements, and let a transaction create thousands of tables.
const SETTINGS: [&str; 8] = [
    "fsync=on",
    "synchronous_commit=on",
    "synchronous_standby_names=ANY 1 (*)",
    "shared_buffers=512MB",
    "max_wal_size=8GB",
    "checkpoint_timeout=1h",
    "max_locks_per_transaction=1024",
    "unix_socket_directories=",
];

/// Returns the path of `name` in the newest installed version.
pub(super) fn program(name: &str) -> PathBuf {
    let entries = fs::read_dir(VERSIONS).into_iter().flatten().flatten();
    let newest = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()).max();
    let newest = newest.expect("PostgreSQL is missing; install the Debian package postgresql");
    format!("{VERSIONS}/{newest}/bin/{name}").into()
}

pub(super) fn version() -> String {
    let line = output(Command::new(program("postgres")).arg("--version")).expect("run postgres");
    line.split_whitespace().nth(2).expect("a version number").to_owned()
}

/// Builds a command that runs as the user `postgres` and connects to `port` over TCP.
fn command(lab: &Lab, name: &str, port: u16) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--reuid=postgres", "--regid=postgres", "--clear-groups"]).arg(program(name));
    command.env("PGHOST", "127.0.0.1").env("PGPORT", port.to_string());
    command.env("PGUSER", "postgres").env("PGDATABASE", "postgres").env("PGSSLMODE", "disable");
    command.env("HOME", lab.path("postgres")).current_dir(lab.path("postgres"));
    command
}

/// Runs `command`. Returns its standard output, or its standard error if it fails.
pub(super) fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// How a driver reaches the primary, and finds its tables in `schema`.
pub(crate) fn connection_string(schema: &str) -> String {
    format!("host=127.0.0.1 port={} user=postgres options=-csearch_path={schema}", PORTS[0])
}

pub(crate) struct Cluster<'a> {
    lab: &'a Lab,
    servers: Vec<Process>,
    _relay: Option<Relay>,
}

impl<'a> Cluster<'a> {
    /// Starts the cluster. If `delayed`, the standbys reach the primary through a relay.
    pub(crate) fn start_empty(lab: &'a Lab, delayed: bool) -> Self {
        fs::set_permissions(lab.path(""), fs::Permissions::from_mode(0o755)).expect("chmod");
        output(Command::new("install").args(["-d", "-o", "postgres"]).arg(lab.path("postgres")))
            .expect("create the directory");
        let [primary, standbys @ ..] = PORTS;
        let run = |name: &str, port: u16, args: &str| {
            output(command(lab, name, port).args(args.split_whitespace())).expect(name);
        };
        let relay = delayed.then(|| Relay::start(SocketAddr::from(([127, 0, 0, 1], primary))));
        let upstream = relay.as_ref().map_or(primary, |relay| relay.address.port());
        let mut cluster = Self { lab, servers: Vec::new(), _relay: relay };

        run("initdb", primary, &format!("--auth=trust --no-locale --no-sync -D {primary}"));
        cluster.start_server(primary);
        // A base backup forces a checkpoint, after which the first change to each page logs the
        // whole page. Loading afterwards keeps that transient cost out of the measurements.
        for standby in standbys {
            let args = format!("--write-recovery-conf --checkpoint=fast --no-sync -D {standby}");
            run("pg_basebackup", upstream, &args);
            cluster.start_server(standby);
        }
        eventually("both standbys are synchronous candidates", TIMEOUT, || {
            let sql = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
            cluster.psql(primary, sql).and_then(|n| if n == "2" { Ok(()) } else { Err(n) })
        });
        cluster
    }

    /// Like [`Self::start_empty`], and loads pgbench's tables.
    pub(super) fn start(lab: &'a Lab, delayed: bool) -> Self {
        let (cluster, primary) = (Self::start_empty(lab, delayed), PORTS[0]);
        // Free space in each page allows heap-only updates from the start, as in a long run.
        let scale = format!("--scale={}", workload::SCALE);
        cluster.tool("pgbench", primary, &["--initialize", "--fillfactor=95", &scale]);
        for sql in [
            workload::POSTGRES_TABLES,
            workload::COUNTER_SETUP[0],
            workload::COUNTER_SETUP[1],
            "CREATE EXTENSION pg_prewarm",
            "SELECT pg_prewarm('pgbench_accounts'), pg_prewarm('pgbench_accounts_pkey')",
        ] {
            cluster.psql(primary, sql).expect("prepare the tables");
        }
        cluster.await_row(workload::COUNT_ROWS, &[0; 4]);
        cluster
    }

    /// Restarts the primary with a log that has what the change feed has: old and new rows.
    pub(super) fn with_logical_decoding(mut self) -> Self {
        for sql in ["ALTER SYSTEM SET wal_level = logical", "CREATE PUBLICATION p FOR ALL TABLES"] {
            self.psql(PORTS[0], sql).expect(sql);
        }
        for table in ["accounts", "tellers", "branches"] {
            let sql = format!("ALTER TABLE pgbench_{table} REPLICA IDENTITY FULL");
            self.psql(PORTS[0], &sql).expect("log old rows");
        }
        let mut primary = self.servers.remove(0);
        primary.signal(Signal::INT);
        primary.await_exit(TIMEOUT);
        self.start_server(PORTS[0]);
        self
    }

    /// Runs `write`. Returns its result, and how long `pg_recvlogical` takes to fetch its changes
    /// with each output plugin.
    pub(super) fn decode<T>(&self, write: impl FnOnce() -> T) -> (T, [(&str, Duration); 2]) {
        let plugins =
            [("test_decoding", ""), ("pgoutput", "-o proto_version=1 -o publication_names=p")];
        let run = |slot: &str, args: String| {
            let (mut command, began) =
                (command(self.lab, "pg_recvlogical", PORTS[0]), Instant::now());
            command.args(["--dbname=postgres", "--slot", slot]).args(args.split_whitespace());
            output(&mut command).map(|_| began.elapsed()).expect("pg_recvlogical")
        };
        for (plugin, _) in plugins {
            run(plugin, format!("--create-slot --plugin={plugin}"));
        }
        let written = write();
        let end = self.psql(PORTS[0], "SELECT pg_current_wal_flush_lsn()").expect("a position");
        let fetch = |(plugin, options)| {
            let args = format!("--start --endpos={end} --fsync-interval=0 -f /dev/null {options}");
            let time = run(plugin, args);
            run(plugin, "--drop-slot".to_owned());
            (plugin, time)
        };
        (written, plugins.map(fetch))
    }

    /// Starts the server whose data directory is named after `port`.
    fn start_server(&mut self, port: u16) {
        let mut command = command(self.lab, "postgres", port);
        command.args(["-D", &port.to_string()]).args(SETTINGS.iter().flat_map(|s| ["-c", *s]));
        let log = self.lab.path(&format!("postgres-{port}.log"));
        self.servers.push(Process::spawn_logged(&mut command, &log));
        eventually("PostgreSQL accepts connections", TIMEOUT, || self.psql(port, "SELECT 1"));
    }

    /// Runs SQL or a command of `psql` at the primary.
    pub(crate) fn run(&self, sql: &str) -> String {
        self.psql(PORTS[0], sql).expect(sql)
    }

    /// Runs one of PostgreSQL's programs at the server on `port`, and returns its output.
    pub(crate) fn tool(&self, name: &str, port: u16, args: &[&str]) -> String {
        output(command(self.lab, name, port).args(args)).expect(name)
    }

    /// Waits until both standbys have applied the primary's log.
    pub(crate) fn await_standbys(&self) {
        let sql = "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn = pg_current_wal_flush_lsn()";
        eventually("the standbys catch up", TIMEOUT, || {
            self.psql(PORTS[0], sql).and_then(|n| if n == "2" { Ok(()) } else { Err(n) })
        });
    }

    fn psql(&self, port: u16, sql: &str) -> Result<String, String> {
        let args = ["--no-psqlrc", "--no-align", "--tuples-only", "--command", sql];
        output(command(self.lab, "psql", port).args(args))
    }
}

impl Deployment for Cluster<'_> {
    fn measure(&self, _: Variant, workload: Workload, load: Load) -> Measurement {
        let servers = Vec::from_iter(self.servers.iter().map(|server| server.child.id()));
        let command = command(self.lab, "pgbench", PORTS[0]);
        pgbench::run(command, &self.lab.path("postgres"), workload, load, &servers)
    }

    fn query_copies(&self, sql: &str) -> Result<Vec<Vec<i64>>, String> {
        let query = |port: u16| {
            let row = self.psql(port, sql)?;
            row.split('|').map(|field| field.parse().map_err(|_| row.clone())).collect()
        };
        PORTS.into_iter().map(query).collect()
    }
}

impl Drop for Cluster<'_> {
    /// Requests an immediate shutdown. `SIGKILL` would leave child processes and shared memory.
    fn drop(&mut self) {
        for server in self.servers.iter_mut().rev() {
            let _ = kill_process(Pid::from_child(&server.child), Signal::QUIT);
            let _ = server.child.wait();
        }
    }
}
