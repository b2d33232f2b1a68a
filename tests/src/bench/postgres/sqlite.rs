//! Plain SQLite in this process: one connection, no network and no replication.

use quorate_sqlite_sys as _;
use quorate_tests::Lab;
use rusqlite::{Connection, params_from_iter};

use super::measurement::{Measurement, Recorder};
use super::workload::{self, Arguments, Workload};
use super::{Deployment, Load, Variant};

/// Every commit is durable, and the cache is as large as PostgreSQL's buffer pool.
const SETTINGS: &str =
    "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA cache_size = -524288";

pub(super) struct Database(Connection);

impl Database {
    pub(super) fn create(lab: &Lab) -> Self {
        let connection = Connection::open(lab.path("plain.db")).expect("create the database");
        let setup = workload::sqlite_setup().join(";");
        let script = format!("BEGIN; {setup}; COMMIT; {SETTINGS}");
        connection.execute_batch(&script).expect("load the tables");
        let database = Self(connection);
        // This also fills the cache.
        database.await_row(workload::CHECK_BALANCES, &workload::BALANCED);
        database
    }

    fn run_operation(&self, workload: Workload) -> rusqlite::Result<()> {
        let (statements, mut arguments) = (workload.statements(), Arguments::random());
        let is_transaction = statements.len() > 1;
        if is_transaction {
            self.0.prepare_cached("BEGIN IMMEDIATE")?.execute([])?;
        }
        for statement in statements {
            let mut prepared = self.0.prepare_cached(statement.sql)?;
            let values = params_from_iter(statement.parameters.iter().map(|p| arguments.get(*p)));
            if prepared.column_count() > 0 {
                let first = prepared.query_row(values, |row| row.get(0))?;
                arguments.set_count(first);
            } else {
                assert_eq!(prepared.execute(values)?, 1, "{}", statement.sql);
            }
        }
        if is_transaction {
            self.0.prepare_cached("COMMIT")?.execute([])?;
        }
        Ok(())
    }
}

impl Deployment for Database {
    fn measure(&self, _: Variant, workload: Workload, load: Load) -> Measurement {
        let recorder = Recorder::start(load, &[]);
        while let Some(began) = recorder.begin() {
            self.run_operation(workload).expect("run an operation");
            recorder.complete(began);
        }
        recorder.finish()
    }

    fn query_copies(&self, sql: &str) -> Result<Vec<Vec<i64>>, String> {
        let row = self.0.query_row(sql, [], |row| {
            (0..row.as_ref().column_count()).map(|column| row.get(column)).collect()
        });
        Ok(vec![row.map_err(|error| error.to_string())?])
    }
}
