//! `quorate backups undo`: puts the rows that a transaction deleted or overwrote back into the live database.

use std::sync::Once;
use std::time::Duration;

use clap::Args;
use quorate_backup_store::{Committed, format_time};
use quorate_client::{Client, Error};
use quorate_node::backup::LogPlace;
use quorate_node::sql::connection::{ConnectionError, Transport};
use quorate_node::sql::{Op, Response, Statements, TransactionKey};
use quorate_service::undo::{LastCommit, TIMEOUT, WriteError, write};
use quorate_sqlite::{self as sqlite, TablePlan};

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
const CONFLICTS_SHOWN_MAX: usize = 20;
/// A longer wait for the backup is explained.
const SILENT_WAIT: Duration = Duration::from_secs(5);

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

pub(super) fn run(args: &Undo) -> Result<(), Failure> {
    let Undo { database, place, .. } = args;
    let (reader, dir, runtime) =
        (args.store.open(&args.target)?, working_dir(None)?, terminal::runtime()?);
    let client = runtime.block_on(connect(Some(database), &args.target))?.client.timeout(TIMEOUT);
    let history =
        find_history(&reader, (database, args.timeline.as_deref()), Point::Entry, dir.path())?;
    let last = runtime.block_on(LastCommit::read(&mut Link(client.clone())));
    let (last, note) = (last.map_err(|error| failure(error, &client))?, Once::new());
    let explain = |waited| {
        if waited > SILENT_WAIT {
            note.call_once(|| eprintln!("note: waiting for the backup to get the latest writes"));
        }
    };
    let (transaction, undo) = last
        .await_backup(&reader, history, explain)
        .and_then(|history| {
            reader.undo(&history, *place, (&args.table, args.remove_inserted), dir.path())
        })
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
    let run = |undo, commits| {
        let work = write((place.to_string(), undo), commits, Link(client.clone()));
        runtime.block_on(work).map_err(|error| failure(error, &client))
    };
    // Without --yes, the first run only checks, so that the user is not asked about a plan that fails.
    let (mut result, undo) = run(undo, args.yes)?;
    if !args.yes && !args.dry_run && result.conflicts.is_empty() {
        confirm(&format!("write these rows to {database}?"), "pass --yes to carry out this plan")?;
        (result, _) = run(undo, true)?;
    }
    for (table, count) in &result.renumbered {
        eprintln!(
            "note: newer rows use the hidden rowid of {count} of the rows of {}. These keep their primary key, and \
             get another rowid",
            one_line(table)
        );
    }
    if args.json {
        print_json(&result)?;
    }
    match (result.conflicts.is_empty(), args.json) {
        (false, _) => Err(refusal(database, *place, &result.conflicts)),
        (true, true) => Ok(()),
        (true, false) if result.applied => {
            print(&format!("undid transaction {place} of {database}\n"))
        }
        (true, false) => print("no conflicts; nothing was changed\n"),
    }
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

fn refusal(database: &str, place: LogPlace, conflicts: &[String]) -> Failure {
    let shown = conflicts.iter().take(CONFLICTS_SHOWN_MAX);
    let mut lines = String::from_iter(shown.flat_map(|it| ["\n  ".to_owned(), one_line(it)]));
    if conflicts.len() > CONFLICTS_SHOWN_MAX {
        lines +=
            &format!("\n  and {} more, which --json lists", conflicts.len() - CONFLICTS_SHOWN_MAX);
    }
    Failure::Refused(format!(
        "transaction {place} cannot be undone; nothing was changed:{lines}\nChange \
         these rows and run the command again, or leave a table out with --table. `quorate restore {database} --before {place} --as NAME` \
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

fn failure(error: WriteError, client: &Client) -> Failure {
    let error = match error {
        WriteError::Undo(error) => {
            return Failure::Refused(format!("{error}; nothing was changed"));
        }
        WriteError::Sql(ConnectionError::Request(error)) => Error::from(error),
        WriteError::Sql(error) => return Failure::refused(error),
    };
    let message = describe_client_error(&error, &client.layout());
    match error {
        Error::OutcomeUnknown { .. } => Failure::OutcomeUnknown(message),
        Error::PermissionDenied(_) => Failure::PermissionDenied(message),
        Error::Sql(_) => Failure::Refused(format!("{message}; nothing was changed")),
        _ => Failure::Refused(message),
    }
}
