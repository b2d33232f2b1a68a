//! Times the commands that move or check a whole database, beside those of PostgreSQL and SQLite.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Instant;

use quorate_tests::{CheckOutput as _, check_complete_copies, measure as wait_for};

use super::report::{Line, Times};
use super::work::{Dialect, fill};
use super::{Bench, Interface, TIMEOUT};
use crate::postgres::postgresql::PORTS;

/// The size in megabytes of the smaller database. The larger has ten times that.
pub(super) const MEGABYTES: usize = 100;
const ROW_BYTES: usize = 500;
const TOTALS: &str = "SELECT count(*), sum(n), sum(length(body)) FROM t";

/// The three systems, in the order of [`Line::seconds`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum System {
    Quorate,
    Postgres,
    Sqlite,
}

/// Runs a command on a system, checks its result, and returns its time in seconds.
type Run = fn(&Stage<'_>, System) -> f64;

/// Each command may use the files of those before it, and creates them if it was selected alone.
pub(super) const COMMANDS: [(&str, Run); 8] = [
    ("join", |it, system| it.join(system)),
    ("full sync", |it, system| it.full_sync(system)),
    ("verify", |it, system| it.verify(system)),
    ("clone", |it, system| it.clone_database(system)),
    ("backup", |it, system| it.backup(system)),
    ("restore", |it, system| it.restore(system)),
    ("CSV export", |it, system| it.export(system)),
    ("CSV import", |it, system| it.import(system)),
];

/// A database with one table and one index, under the same name on all systems.
pub(super) struct Stage<'a> {
    bench: &'a Bench<'a>,
    name: String,
    /// The result of [`TOTALS`].
    totals: String,
}

pub(super) fn measure(
    bench: &Bench<'_>,
    megabytes: usize,
    commands: &[(&'static str, Run)],
) -> Vec<Line> {
    let stage = Stage::load(bench, megabytes);
    let systems = [System::Quorate, System::Postgres, System::Sqlite];
    let line = |&(name, run): &(&'static str, Run)| {
        let mut times = Times::new(systems);
        times.take_turns(bench.options.rounds, |system| run(&stage, system));
        let seconds = systems.map(|it| times.median(it));
        Line { name, size: megabytes, interface: Interface::Command, seconds }
    };
    let lines = commands.iter().map(line).inspect(|line| eprintln!("{}", line.row(&[]))).collect();
    bench.postgres.run(&format!("DROP DATABASE {}", stage.name));
    bench.drop_databases(&[stage.name]);
    lines
}

const SCHEMA: &str =
    "CREATE TABLE t (id INTEGER PRIMARY KEY, n INTEGER, body TEXT); CREATE INDEX by_n ON t (n)";

impl<'a> Stage<'a> {
    fn load(bench: &'a Bench<'a>, megabytes: usize) -> Self {
        let mut stage = Self { bench, name: bench.create_database(), totals: String::new() };
        bench.postgres.run(&format!("CREATE DATABASE {}", stage.name));
        let rows = megabytes * 1_000_000 / ROW_BYTES;
        for system in [System::Quorate, System::Postgres, System::Sqlite] {
            // Text that does not repeat, so that neither a link nor a file can compress it away.
            let dialect =
                if system == System::Postgres { Dialect::Postgres } else { Dialect::Sqlite };
            let hashes = Vec::from_iter((0..15).map(|it| format!("md5((i * 15 + {it})::text)")));
            let body = dialect.pick("hex(randomblob(240))".to_owned(), hashes.join(" || "));
            let insert = fill("t", rows, &format!("i, i % 9973 * 7919 % 100003, {body}"));
            stage.sql(system, &stage.name, &format!("{SCHEMA}; {insert}"));
        }
        bench.postgres.tool("vacuumdb", PORTS[0], &["--analyze", &stage.name]);
        stage.totals = stage.sql(System::Sqlite, &stage.name, TOTALS);
        stage
    }

    /// Runs SQL with the system's shell, and returns its rows.
    fn sql(&self, system: System, database: &str, sql: &str) -> String {
        let output = match system {
            System::Quorate => {
                let args = ["shell", database, "--mode=list", "--no-header"];
                self.bench.owner(&self.name).run_with(&args, &[], &format!("{sql};")).assert(0, &[])
            }
            System::Postgres => {
                self.bench.postgres.tool("psql", PORTS[0], &["-XAtq", database, "-c", sql])
            }
            System::Sqlite => self.sqlite(database, &[sql]),
        };
        output.trim().to_owned()
    }

    fn quorate(&self, args: &[&str]) -> String {
        self.bench.owner(&self.name).run_ok(args)
    }

    fn sqlite(&self, database: &str, commands: &[&str]) -> String {
        let mut shell = Command::new("sqlite3");
        shell
            .arg("-bail")
            .arg(self.bench.files().join(database))
            .args(commands)
            .stderr(Stdio::inherit());
        let output = shell.output().expect("run sqlite3");
        assert!(output.status.success(), "{shell:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// A path at which all systems may write.
    fn file(&self, system: System, extension: &str) -> String {
        let file = format!("{}-{}.{extension}", self.name, system as u8);
        self.bench.files().join(file).display().to_string()
    }

    fn timed<T>(&self, work: impl FnOnce() -> T) -> f64 {
        self.bench.settle(std::slice::from_ref(&self.name));
        let began = Instant::now();
        work();
        began.elapsed().as_secs_f64()
    }

    /// Times `work`, which must leave the data in the database `copy`, and then drops that.
    fn timed_copy<T>(&self, system: System, work: impl FnOnce() -> T) -> f64 {
        let seconds = self.timed(work);
        assert_eq!(self.sql(system, "copy", TOTALS), self.totals);
        match system {
            System::Quorate => _ = self.quorate(&["db", "drop", "copy", "--yes"]),
            System::Postgres => _ = self.bench.postgres.run("DROP DATABASE copy"),
            System::Sqlite => {
                fs::remove_file(self.bench.files().join("copy")).expect("remove the copy")
            }
        }
        seconds
    }

    /// Copies SQLite's file, or PostgreSQL's cluster as for a new standby.
    fn copy_files(&self, system: System) -> f64 {
        let (files, target) = (self.bench.files(), self.file(system, "copy"));
        if system == System::Postgres {
            let args = ["--checkpoint=fast", "--pgdata", &target];
            let seconds = self.timed(|| self.bench.postgres.tool("pg_basebackup", PORTS[0], &args));
            fs::remove_dir_all(&target).expect("remove the standby");
            return seconds;
        }
        self.timed_copy(system, || {
            fs::copy(files.join(&self.name), files.join("copy")).expect("copy the file");
            fs::File::open(files.join("copy"))
                .and_then(|file| file.sync_all())
                .expect("sync the file");
        })
    }

    /// A new server, from its start until its copy is online.
    fn join(&self, system: System) -> f64 {
        if system != System::Quorate {
            return self.copy_files(system);
        }
        let (mut node, owner) = (self.bench.spare_node(), self.bench.owner(&self.name));
        let seconds = self.timed(|| {
            node.start();
            wait_for(TIMEOUT, || check_complete_copies(owner, &self.name, 4))
                .expect("the copy comes online");
        });
        let totals = node.local_query(&self.name, TOTALS).expect("query the new copy");
        assert_eq!(totals[0].to_string(), format!("[{}]", self.totals.replace('|', ",")));
        // The new node may have become the owner.
        owner.run_ok(&["server", "remove", &node.name]);
        node.kill();
        fs::remove_dir_all(&node.data).expect("remove the node");
        self.bench.lab.await_cluster(&self.bench.cluster.nodes);
        seconds
    }

    /// Replaces a sound copy, which includes a comparison of all copies.
    fn full_sync(&self, system: System) -> f64 {
        if system != System::Quorate {
            return self.copy_files(system);
        }
        let owner = &self.bench.owner(&self.name).name;
        let follower =
            self.bench.cluster.nodes.iter().find(|it| it.name != *owner).expect("a follower");
        self.timed(|| follower.run_ok(&["sync", &self.name, "--full", "--force"]))
    }

    /// Checks the pages and indexes of every copy.
    fn verify(&self, system: System) -> f64 {
        let (name, postgres) = (&self.name, &self.bench.postgres);
        match system {
            System::Quorate => self.timed(|| self.quorate(&["verify", name, "--timeout=600"])),
            System::Postgres => {
                self.sql(system, name, "CREATE EXTENSION IF NOT EXISTS amcheck");
                let check = |port| {
                    postgres.tool("pg_amcheck", port, &["--heapallindexed", "--table=t", name])
                };
                self.timed(|| {
                    std::thread::scope(|scope| {
                        PORTS.map(|port| _ = scope.spawn(move || check(port)))
                    })
                })
            }
            System::Sqlite => {
                self.timed(|| assert_eq!(self.sql(system, name, "PRAGMA integrity_check"), "ok"))
            }
        }
    }

    fn clone_database(&self, system: System) -> f64 {
        let (name, copy) = (&self.name, self.bench.files().join("copy"));
        self.timed_copy(system, || match system {
            System::Quorate => self.quorate(&["db", "create", "copy", "--from-db", name]),
            System::Postgres => {
                self.bench.postgres.run(&format!("CREATE DATABASE copy TEMPLATE {name}"))
            }
            System::Sqlite => self.sql(system, name, &format!("VACUUM INTO '{}'", copy.display())),
        })
    }

    fn backup(&self, system: System) -> f64 {
        let (name, file) = (&self.name, &self.file(system, "backup"));
        let _ = fs::remove_file(file);
        self.timed(|| match system {
            System::Quorate => self.quorate(&["backup", name, file]),
            System::Postgres => {
                self.bench.postgres.tool("pg_dump", PORTS[0], &["-Fc", "-Z0", "-f", file, name])
            }
            System::Sqlite => self.sqlite(name, &[&format!(".backup '{file}'")]),
        })
    }

    fn restore(&self, system: System) -> f64 {
        let (file, postgres) = (&self.file(system, "backup"), &self.bench.postgres);
        if !fs::exists(file).expect("look for the backup") {
            self.backup(system);
        }
        self.timed_copy(system, || match system {
            System::Quorate => self.quorate(&["db", "create", "copy", "--from", file]),
            System::Postgres => {
                postgres.run("CREATE DATABASE copy");
                postgres.tool("pg_restore", PORTS[0], &["--dbname=copy", file])
            }
            System::Sqlite => self.sqlite("copy", &[&format!(".restore '{file}'")]),
        })
    }

    fn export(&self, system: System) -> f64 {
        let (name, file) = (&self.name, &self.file(system, "csv"));
        let _ = fs::remove_file(file);
        self.timed(|| match system {
            System::Quorate => self.quorate(&["export", name, file, "--table=t"]),
            System::Postgres => self.sql(system, name, &format!("\\copy t TO '{file}' CSV HEADER")),
            System::Sqlite => self.sqlite(
                name,
                &[".headers on", ".mode csv", &format!(".once '{file}'"), "SELECT * FROM t"],
            ),
        })
    }

    fn import(&self, system: System) -> f64 {
        let file = &self.file(system, "csv");
        if !fs::exists(file).expect("look for the file") {
            self.export(system);
        }
        match system {
            System::Quorate => _ = self.quorate(&["db", "create", "copy"]),
            System::Postgres => _ = self.bench.postgres.run("CREATE DATABASE copy"),
            System::Sqlite => {}
        }
        self.sql(system, "copy", SCHEMA);
        self.timed_copy(system, || match system {
            System::Quorate => self.quorate(&["import", "copy", file, "--table=t"]),
            System::Postgres => {
                self.sql(system, "copy", &format!("\\copy t FROM '{file}' CSV HEADER"))
            }
            System::Sqlite => self.sqlite("copy", &[&format!(".import --csv --skip 1 '{file}' t")]),
        })
    }
}
