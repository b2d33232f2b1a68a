//! Times a [`Work`] through each interface, and compares the results.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::slice;
use std::time::Instant;

use futures_util::future::try_join_all;
use quorate_client::{Statement, Value};
use quorate_tests::{Node, quorate};
use serde_json::json;

use super::drivers::{AnyDriver, Driver as _, PostgresDriver, RustDriver, SqliteDriver, Table};
use super::json::{HranaDriver, HttpDriver, encode};
use super::report::{Line, Times};
use super::work::{Dialect, Mode, Work};
use super::{Bench, Interface};
use crate::block_on;
use crate::postgres::postgresql;
use crate::writers::{Error, Http};

/// The number of clients of a work with several databases.
const CLIENTS: usize = 16;

/// A system, and the driver through which it is used.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Contestant {
    Quorate(Interface),
    Postgres { is_python: bool },
    Sqlite { is_python: bool },
}

/// Seconds, and a checksum of the results.
type Measurement = (f64, u32);

/// One work at one size, set up on all systems.
struct Stage<'a> {
    bench: &'a Bench<'a>,
    /// The first one also names PostgreSQL's schema.
    databases: Vec<String>,
    owner: &'a Node,
    sqlite: Work,
    postgres: Work,
}

pub(super) fn measure(
    bench: &Bench<'_>,
    name: &'static str,
    size: usize,
    build: impl Fn(Dialect) -> Work,
) -> Vec<Line> {
    let sqlite = build(Dialect::Sqlite);
    let applies = |interface: &Interface| match interface {
        Interface::Command => false,
        Interface::Rust => !sqlite.needs_connection() || sqlite.mode == Mode::Transaction,
        Interface::Http => !sqlite.needs_connection(),
        Interface::Hrana => true,
        Interface::Library => sqlite.databases == 0,
        Interface::Batching => sqlite.is_uniform(),
    };
    let interfaces = Vec::from_iter(bench.interfaces.iter().copied().filter(applies));
    if interfaces.is_empty() {
        return Vec::new();
    }
    let databases = Vec::from_iter((0..sqlite.databases.max(1)).map(|_| bench.create_database()));
    let owner = bench.owner(&databases[0]);
    let stage = Stage { bench, databases, owner, sqlite, postgres: build(Dialect::Postgres) };
    stage.set_up().expect("set up the work");

    let rivals = |interface: Interface| {
        let is_python = matches!(interface, Interface::Library | Interface::Batching);
        [
            Contestant::Quorate(interface),
            Contestant::Postgres { is_python },
            Contestant::Sqlite { is_python },
        ]
    };
    let mut times = Times::new(interfaces.iter().flat_map(|it| rivals(*it)));
    let mut expected = None;
    times.take_turns(bench.options.rounds, |contestant| {
        let (seconds, checksum) = stage
            .measure(contestant)
            .unwrap_or_else(|error| panic!("{name}, {contestant:?}: {error:?}"));
        assert_eq!(
            checksum,
            *expected.get_or_insert(checksum),
            "{name}: {contestant:?} has other results"
        );
        seconds
    });
    bench.drop_databases(&stage.databases);
    let line = |interface| Line {
        name,
        size,
        interface,
        seconds: rivals(interface).map(|it| times.median(it)),
    };
    interfaces.into_iter().map(line).collect()
}

fn parse(statements: &[String]) -> Vec<Statement> {
    statements.iter().map(Statement::new).collect()
}

/// A CRC-32 of the rows, with commas between their values.
fn checksum(table: &Table) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    for row in table {
        for (at, value) in row.iter().enumerate() {
            match value {
                Value::Integer(it) => crc.update(it.to_string().as_bytes()),
                Value::Text(it) => crc.update(it.as_bytes()),
                Value::Blob(it) => crc.update(it),
                other => unreachable!("no work has the result {other:?}"),
            }
            crc.update(if at + 1 < row.len() { b"," } else { b"\n" });
        }
    }
    crc.finalize()
}

impl Stage<'_> {
    fn work(&self, contestant: Contestant) -> &Work {
        if matches!(contestant, Contestant::Postgres { .. }) {
            &self.postgres
        } else {
            &self.sqlite
        }
    }

    fn connect(&self, contestant: Contestant) -> Result<AnyDriver, Error> {
        let (owner, database) = (self.owner, &self.databases[0]);
        Ok(match contestant {
            Contestant::Quorate(Interface::Http) => {
                AnyDriver::Http(HttpDriver(Http::to_node(owner)?))
            }
            Contestant::Quorate(Interface::Hrana) => {
                AnyDriver::Hrana(HranaDriver::new(Http::to_node(owner)?))
            }
            Contestant::Quorate(_) => {
                AnyDriver::Rust(block_on(RustDriver::connect(owner, database))?)
            }
            Contestant::Postgres { .. } => {
                AnyDriver::Postgres(block_on(PostgresDriver::connect(database))?)
            }
            Contestant::Sqlite { .. } => AnyDriver::Sqlite(SqliteDriver::new(&self.bench.files())),
        })
    }

    /// Runs `statements` in each database, or once for PostgreSQL.
    fn prepare(&self, driver: &mut AnyDriver, statements: &[String]) -> Result<(), Error> {
        let count = match driver {
            _ if statements.is_empty() => 0,
            AnyDriver::Postgres(_) => 1,
            _ => self.databases.len(),
        };
        for database in &self.databases[..count] {
            block_on(driver.run(database, Mode::Bulk, &parse(statements)))?;
        }
        Ok(())
    }

    fn set_up(&self) -> Result<(), Error> {
        let is_python = false;
        for system in [
            Contestant::Quorate(Interface::Rust),
            Contestant::Postgres { is_python },
            Contestant::Sqlite { is_python },
        ] {
            let mut driver = self.connect(system)?;
            self.prepare(&mut driver, &self.work(system).setup)?;
            // This also creates SQLite's file, in WAL mode.
            block_on(driver.run(
                &self.databases[0],
                Mode::Autocommit,
                &[Statement::new("SELECT 1")],
            ))?;
        }
        if self.sqlite.setup.iter().any(|sql| sql.contains("INSERT INTO t ")) {
            self.bench.postgres.run(&format!("VACUUM ANALYZE {}.t", self.databases[0]));
        }
        Ok(())
    }

    fn measure(&self, contestant: Contestant) -> Result<Measurement, Error> {
        let database = &self.databases[0];
        let target = match contestant {
            Contestant::Quorate(interface @ (Interface::Library | Interface::Batching)) => {
                let option = if interface == Interface::Batching { "&batch-inserts" } else { "" };
                format!(
                    "quorate://{}/{database}?token={}{option}",
                    self.owner.client()?,
                    self.owner.admin_token()
                )
            }
            Contestant::Postgres { is_python: true } => postgresql::connection_string(database),
            Contestant::Sqlite { is_python: true } => {
                self.bench.files().join(database).display().to_string()
            }
            _ => return self.measure_rust(contestant),
        };
        self.measure_python(contestant, &target)
    }

    fn measure_rust(&self, contestant: Contestant) -> Result<Measurement, Error> {
        let work = self.work(contestant);
        let is_parallel = work.databases > 0 && !matches!(contestant, Contestant::Sqlite { .. });
        let clients = if is_parallel { CLIENTS } else { 1 };
        let mut drivers =
            (0..clients).map(|_| self.connect(contestant)).collect::<Result<Vec<_>, _>>()?;
        self.prepare(&mut drivers[0], &work.reset)?;
        self.bench.settle(&self.databases);

        let began = Instant::now();
        let mut table = match work.databases {
            0 => block_on(drivers[0].run(&self.databases[0], work.mode, &work.timed))?,
            _ => {
                let all = work.timed.iter().zip(self.databases.iter().cycle());
                let client = async |(number, driver): (usize, &mut AnyDriver)| {
                    for (statement, database) in all.clone().skip(number).step_by(clients) {
                        driver.run(database, work.mode, slice::from_ref(statement)).await?;
                    }
                    Ok::<_, Error>(())
                };
                block_on(try_join_all(drivers.iter_mut().enumerate().map(client)))
                    .map(|_| Table::new())?
            }
        };
        let seconds = began.elapsed().as_secs_f64();
        let check = [Statement::new(work.check)];
        table.extend(block_on(drivers[0].run(&self.databases[0], Mode::Autocommit, &check))?);
        Ok((seconds, checksum(&table)))
    }

    fn measure_python(&self, contestant: Contestant, target: &str) -> Result<Measurement, Error> {
        let (work @ Work { reset, mode, timed, check, .. }, python) =
            (self.work(contestant), &self.bench.options.python);
        let job = json!({ "target": target, "reset": reset, "mode": mode, "is_uniform": work.is_uniform(), "check": check });
        let timed = Vec::from_iter(timed.iter().map(|it| encode(it, false))).join(",");
        let mut command = Command::new(python);
        if let Contestant::Quorate(_) = contestant {
            command = Command::new(quorate());
            command.arg("run").arg(python);
        }
        command
            .args(["-c", include_str!("client.py")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn()?;
        let mut input = child.stdin.take().expect("a pipe");
        let mut output = BufReader::new(child.stdout.take().expect("a pipe")).lines();
        writeln!(input, r#"{{"timed":[{timed}],{}"#, &job.to_string()[1..])?;
        output.next().ok_or("Python has failed")??;
        self.bench.settle(&self.databases);
        drop(input);
        let line = output.next().ok_or("Python has failed")??;
        child.wait()?;
        let (seconds, checksum) = line.split_once(' ').ok_or("no result")?;
        Ok((seconds.parse()?, checksum.parse()?))
    }
}
