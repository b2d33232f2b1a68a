//! A connection through each interface that has a driver in Rust.

use std::collections::BTreeMap;
use std::path::Path;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{Client, Statement, Value};
use quorate_tests::Node;
use rusqlite::types::ValueRef;
use tokio_postgres::types::{ToSql, Type};

use super::json::{HranaDriver, HttpDriver};
use super::work::Mode;
use crate::postgres::postgresql;
use crate::writers::Error;

/// The rows of all statements, one after another.
pub(super) type Table = Vec<Vec<Value>>;

/// The number of statements that a PostgreSQL pipeline has in flight.
const PIPELINE_DEPTH: usize = 256;

pub(super) trait Driver {
    /// Runs `statements` in `database`.
    async fn run(
        &mut self,
        database: &str,
        mode: Mode,
        statements: &[Statement],
    ) -> Result<Table, Error>;
}

pub(super) enum AnyDriver {
    Rust(RustDriver),
    Http(HttpDriver),
    Hrana(HranaDriver),
    Postgres(PostgresDriver),
    Sqlite(SqliteDriver),
}

impl Driver for AnyDriver {
    async fn run(
        &mut self,
        database: &str,
        mode: Mode,
        statements: &[Statement],
    ) -> Result<Table, Error> {
        match self {
            Self::Rust(driver) => driver.run(database, mode, statements).await,
            Self::Http(driver) => driver.run(database, mode, statements).await,
            Self::Hrana(driver) => driver.run(database, mode, statements).await,
            Self::Postgres(driver) => driver.run(database, mode, statements).await,
            Self::Sqlite(driver) => driver.run(database, mode, statements).await,
        }
    }
}

pub(super) struct RustDriver(Client);

impl RustDriver {
    pub(super) async fn connect(node: &Node, database: &str) -> Result<Self, Error> {
        let url = format!("quorate://{}/{database}?token={}", node.client()?, node.admin_token());
        Ok(Self(Client::connect(&url).await?))
    }
}

impl Driver for RustDriver {
    async fn run(
        &mut self,
        database: &str,
        mode: Mode,
        statements: &[Statement],
    ) -> Result<Table, Error> {
        let (client, mut table) = (self.0.database(database), Table::new());
        match mode {
            Mode::Autocommit => {
                for Statement { sql, args, .. } in statements {
                    if !sql.starts_with("SELECT") {
                        client.execute(sql, args.clone()).await?;
                        continue;
                    }
                    let rows = client.query(sql, args.clone()).await?;
                    table.extend(rows.into_iter().map(|row| row.values().to_vec()));
                }
            }
            Mode::Transaction => {
                let mut transaction = client.begin().await?;
                for Statement { sql, args, .. } in statements {
                    transaction.execute(sql, args.clone()).await?;
                }
                transaction.commit().await?;
            }
            Mode::Bulk => {
                let add = |batch: quorate_client::Batch, it: &Statement| {
                    batch.add(&it.sql, it.args.clone())
                };
                statements.iter().fold(client.batch(), add).run().await?;
            }
        }
        Ok(table)
    }
}

/// `tokio-postgres`, which prepares each statement that has parameters once. A database is a schema.
pub(super) struct PostgresDriver {
    client: tokio_postgres::Client,
    prepared: BTreeMap<String, tokio_postgres::Statement>,
}

impl PostgresDriver {
    pub(super) async fn connect(schema: &str) -> Result<Self, Error> {
        let (client, connection) =
            tokio_postgres::connect(&postgresql::connection_string(schema), tokio_postgres::NoTls)
                .await?;
        tokio::spawn(connection);
        Ok(Self { client, prepared: BTreeMap::new() })
    }

    async fn prepare(&mut self, Statement { sql, args, .. }: &Statement) -> Result<(), Error> {
        if args.is_empty() || self.prepared.contains_key(sql) {
            return Ok(());
        }
        let numbered =
            (1..=args.len()).fold(sql.clone(), |sql, n| sql.replacen('?', &format!("${n}"), 1));
        let types = Vec::from_iter(args.iter().map(|value| match value {
            Value::Integer(_) => Type::INT8,
            Value::Blob(_) => Type::BYTEA,
            _ => Type::TEXT,
        }));
        self.prepared.insert(sql.clone(), self.client.prepare_typed(&numbered, &types).await?);
        Ok(())
    }

    /// Takes one round trip.
    async fn query(&self, Statement { sql, args, .. }: &Statement) -> Result<Table, Error> {
        let args = Vec::from_iter(args.iter().map(|value| match value {
            Value::Integer(it) => it as &(dyn ToSql + Sync),
            Value::Text(it) => it,
            Value::Blob(it) => it,
            other => unreachable!("no work has the parameter {other:?}"),
        }));
        let rows = match self.prepared.get(sql) {
            Some(prepared) => self.client.query(prepared, &args).await?,
            None => self.client.query_typed(sql, &[]).await?,
        };
        let value = |row: &tokio_postgres::Row, at: usize| match *row.columns()[at].type_() {
            Type::INT4 => Value::Integer(row.get::<_, i32>(at).into()),
            Type::INT8 => row.get::<_, Option<i64>>(at).map_or(Value::Null, Value::Integer),
            Type::BYTEA => Value::Blob(row.get(at)),
            _ => Value::Text(row.get(at)),
        };
        Ok(rows.iter().map(|row| (0..row.len()).map(|at| value(row, at)).collect()).collect())
    }
}

impl Driver for PostgresDriver {
    async fn run(&mut self, _: &str, mode: Mode, statements: &[Statement]) -> Result<Table, Error> {
        for statement in statements {
            self.prepare(statement).await?;
        }
        if mode != Mode::Autocommit {
            self.client.batch_execute("BEGIN").await?;
        }
        let depth = if mode == Mode::Bulk { PIPELINE_DEPTH } else { 1 };
        let results = stream::iter(statements).map(|it| self.query(it)).buffered(depth);
        let table = results.try_concat().await?;
        if mode != Mode::Autocommit {
            self.client.batch_execute("COMMIT").await?;
        }
        Ok(table)
    }
}

/// SQLite in this process, with a file in a directory for each database.
pub(super) struct SqliteDriver {
    dir: Box<Path>,
    files: BTreeMap<String, rusqlite::Connection>,
}

impl SqliteDriver {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.into(), files: BTreeMap::new() }
    }
}

impl Driver for SqliteDriver {
    async fn run(
        &mut self,
        database: &str,
        mode: Mode,
        statements: &[Statement],
    ) -> Result<Table, Error> {
        if !self.files.contains_key(database) {
            let conn = rusqlite::Connection::open(self.dir.join(database))?;
            conn.query_row("PRAGMA journal_mode = WAL", [], |_| Ok(()))?;
            conn.execute_batch("PRAGMA synchronous = FULL")?;
            self.files.insert(database.to_owned(), conn);
        }
        let (conn, mut table) = (&self.files[database], Table::new());
        let transaction =
            (mode != Mode::Autocommit).then(|| conn.unchecked_transaction()).transpose()?;
        for Statement { sql, args, .. } in statements {
            let mut prepared = conn.prepare_cached(sql)?;
            let width = prepared.column_count();
            let args = args.iter().map(|value| match value {
                Value::Integer(it) => ValueRef::Integer(*it),
                Value::Text(it) => ValueRef::Text(it.as_bytes()),
                Value::Blob(it) => ValueRef::Blob(it),
                other => unreachable!("no work has the parameter {other:?}"),
            });
            let mut rows = prepared.query(rusqlite::params_from_iter(args))?;
            while let Some(row) = rows.next()? {
                let value = |at| match row.get_ref_unwrap(at) {
                    ValueRef::Null => Value::Null,
                    ValueRef::Integer(it) => Value::Integer(it),
                    ValueRef::Real(it) => Value::Real(it),
                    ValueRef::Text(it) => Value::Text(String::from_utf8_lossy(it).into_owned()),
                    ValueRef::Blob(it) => Value::Blob(it.to_vec()),
                };
                table.push((0..width).map(value).collect());
            }
        }
        transaction.map(rusqlite::Transaction::commit).transpose()?;
        Ok(table)
    }
}
