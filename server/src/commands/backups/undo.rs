//! `quorate backups undo`: puts the rows that a transaction deleted or overwrote back into the live database.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use quorate_backup_store::{BackupReader, Committed, History, format_time};
use quorate_client::{Client, Error};
use quorate_node::Index;
use quorate_node::backup::LogPlace;
use quorate_node::sql::application::{Application, Definitions, Feature};
use quorate_node::sql::connection::{Connection, ConnectionError, Transport};
use quorate_node::sql::{Op, Response, Statement, Statements, TransactionKey, Value};
use quorate_sqlite::{self as sqlite, Conflicts, TablePlan, UndoError, UndoOutcome};
use serde_json::json;
use tokio::runtime::Runtime;

use super::timeline::{Point, find_history};
use super::transactions::{one_line, user_of};
use super::{StoreArgs, working_dir};
use crate::args::Target;
use crate::commands::shell::connect::connect;
use crate::commands::shell::describe_client_error;
use crate::exit::Failure;
use crate::output::terminal::{self, confirm};
use crate::output::{print, print_json, table};

/// A refusal names at most this many rows.
const CONFLICTS_SHOWN_MAX: usize = 100;
/// The time limit of one request. The commit replicates all rows.
const TIMEOUT: Duration = Duration::from_secs(600);
/// How often the store is listed again for an entry that it lacks, once a second.
const POLLS: u32 = 5;

/// Arguments of `quorate backups undo`.
#[derive(Args, Debug)]
pub(crate) struct Undo {
    /// DB or DB/SHARD [default shard: main]
    database: String,
    /// The transaction, as listed by `quorate backups transactions`
    #[arg(value_name = "ID")]
    place: LogPlace,
    /// Undo only its changes to this table. May be repeated [default: all tables]
    #[arg(long, value_name = "NAME")]
    table: Vec<String>,
    /// Also delete all rows that the transaction inserted
    #[arg(long)]
    remove_inserted: bool,
    /// The timeline to use, or a prefix of it, if `quorate backups list` shows several
    #[arg(long, value_name = "ID")]
    timeline: Option<String>,
    /// Show the plan and any conflicts, and change nothing
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    store: StoreArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

impl From<UndoError> for Failure {
    fn from(error: UndoError) -> Self {
        Self::Refused(format!("{error}; nothing was changed"))
    }
}

pub(super) fn run(args: &Undo) -> Result<(), Failure> {
    let Undo { database, place, .. } = args;
    let (reader, dir, runtime) =
        (args.store.open(&args.target)?, working_dir(None)?, terminal::runtime()?);
    let client = runtime.block_on(connect(Some(database), &args.target))?.client.timeout(TIMEOUT);
    let history =
        find_history(&reader, (database, args.timeline.as_deref()), Point::Entry, dir.path())?;
    let history = await_entry(&reader, history, place.index)?;
    let (transaction, undo) = reader
        .undo(&history, *place, (&args.table, args.remove_inserted), dir.path())
        .map_err(|error| {
            Failure::Refused(format!(
                "cannot undo transaction {place} of {database}: {error}. Nothing was changed"
            ))
        })?;
    let plan = format_plan(database, &transaction, &undo);
    if args.json {
        eprint!("{plan}")
    } else {
        print(&plan)?
    }
    if !args.yes && !args.dry_run {
        confirm(&format!("write these rows to {database}?"), "pass --yes to carry out this plan")?;
    }
    let mut live = Live { runtime: &runtime, client: Link(client), sql: Connection::default() };
    let outcome = live.write(&undo, !args.dry_run);
    runtime.block_on(live.sql.roll_back(&mut live.client));
    let UndoOutcome { conflicts, renumbered } = outcome?;
    for (table, count) in renumbered.iter() {
        eprintln!(
            "note: newer rows use the hidden rowid of {count} of the rows of {}. These keep their primary key, and \
             get another rowid",
            one_line(table)
        );
    }
    let is_applied = conflicts.is_empty() && !args.dry_run;
    if args.json {
        let conflicts = Vec::from_iter(
            conflicts.iter().map(|(subject, problem)| format!("{subject} {problem}")),
        );
        print_json(&json!({
            "id": place.to_string(), "applied": is_applied, "tables": undo.tables(), "conflicts": conflicts,
            "renumbered": renumbered,
        }))?;
    }
    match (conflicts.is_empty(), args.json) {
        (false, _) => Err(refusal(database, *place, &conflicts)),
        (true, true) => Ok(()),
        (true, false) if is_applied => print(&format!("undid transaction {place} of {database}\n")),
        (true, false) => print("no conflicts; nothing was changed\n"),
    }
}

/// Waits until the backup has the entry at `index`, which may have only just been committed.
fn await_entry(
    reader: &BackupReader,
    mut history: History,
    index: Index,
) -> Result<History, Failure> {
    let mut polls = 0..POLLS;
    while history.last_index() < index {
        if polls.next().is_none() {
            return Err(Failure::Refused(format!(
                "the backup ends at LSN {}, before LSN {index}; nothing was changed. `quorate status` shows whether it \
                 is behind",
                history.last_index()
            )));
        }
        std::thread::sleep(Duration::from_secs(1));
        history = reader.histories(vec![history.timeline])?.remove(0);
    }
    Ok(history)
}

fn format_plan(database: &str, transaction: &Committed, undo: &sqlite::Undo) -> String {
    let mut rows = table(&[
        "TABLE",
        "DELETED: PUT BACK",
        "UPDATED: SET BACK",
        "INSERTED: REMOVED",
        "INSERTED: KEPT",
    ]);
    for TablePlan { table, reinserted, reverted, removed, kept } in undo.tables() {
        let counts = [reinserted, reverted, removed, kept].map(|it| it.to_string());
        rows.add_row([one_line(&table)].into_iter().chain(counts));
    }
    let (place, time, user) =
        (transaction.place, format_time(transaction.time), user_of(transaction));
    let mut text =
        format!("transaction {place} of {database}, committed at {time} by {user}\n{rows}\n");
    for index in undo.indexes() {
        text.extend(["The full-text index ", &one_line(index), " is rebuilt.\n"]);
    }
    if place.number.is_none() {
        text += "This log entry has no labels, so all of its transactions are undone together.\n";
    }
    text
}

fn refusal(database: &str, place: LogPlace, conflicts: &Conflicts) -> Failure {
    let shown = conflicts.iter().take(CONFLICTS_SHOWN_MAX);
    let mut lines = String::from_iter(shown.flat_map(|(subject, problem)| {
        ["\n  ".to_owned(), one_line(subject), format!(" {problem}")]
    }));
    if conflicts.len() > CONFLICTS_SHOWN_MAX {
        lines +=
            &format!("\n  and {} more, which --json lists", conflicts.len() - CONFLICTS_SHOWN_MAX);
    }
    Failure::Refused(format!(
        "transaction {place} cannot be undone; nothing was changed:{lines}\nChange these rows and run the \
         command again, or leave a table out with --table. `quorate restore {database} --before {place} --as NAME` \
         shows the old rows"
    ))
}

struct Link(Client);

impl Transport for Link {
    async fn send(&mut self, op: Op, statements: Statements) -> Response {
        self.0.send(op, statements).await
    }

    fn transaction_key(&mut self) -> TransactionKey {
        quorate_client::transaction_key()
    }
}

/// A connection to the live database.
struct Live<'a> {
    runtime: &'a Runtime,
    client: Link,
    sql: Connection,
}

impl Live<'_> {
    /// Runs `undo` in one transaction. Leaves that open unless it `commits` and there are no conflicts.
    fn write(&mut self, undo: &sqlite::Undo, commits: bool) -> Result<UndoOutcome, Failure> {
        let has_foreign_keys = self.execute("PRAGMA foreign_keys")? == [[Value::Integer(1)]];
        let without_triggers =
            Application::new(&Definitions::default(), Feature::Triggers as u8, BTreeMap::new());
        self.sql.set_application(without_triggers.map(Arc::new));
        self.sql.set_foreign_keys(false);
        self.execute("BEGIN EXCLUSIVE")?;
        let outcome = undo.run(has_foreign_keys, |statements| {
            let results = self.runtime.block_on(self.sql.execute_all(&mut self.client, statements));
            results.map_err(|error| self.failure(error))
        })?;
        if commits && outcome.conflicts.is_empty() {
            self.execute("COMMIT")?;
        }
        Ok(outcome)
    }

    fn execute(&mut self, sql: &str) -> Result<Vec<Vec<Value>>, Failure> {
        let result = self.runtime.block_on(self.sql.execute(&mut self.client, Statement::new(sql)));
        result.map(|it| it.rows).map_err(|error| self.failure(error))
    }

    fn failure(&self, error: ConnectionError) -> Failure {
        let ConnectionError::Request(error) = error else { return Failure::refused(error) };
        let error = Error::from(error);
        let message = describe_client_error(&error, &self.client.0.layout());
        match error {
            Error::OutcomeUnknown { .. } => Failure::OutcomeUnknown(message),
            Error::PermissionDenied(_) => Failure::PermissionDenied(message),
            Error::Sql(_) => Failure::Refused(format!("{message}; nothing was changed")),
            _ => Failure::Refused(message),
        }
    }
}
