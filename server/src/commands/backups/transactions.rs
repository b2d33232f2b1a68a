//! `quorate backups transactions`: finds a transaction in the continuous backup.

use std::fmt::Write as _;

use clap::Args;
use quorate_backup_store::{Committed, format_time, read_time};
use quorate_node::WallTime;
use quorate_service::undo::{Search, TransactionView};
use quorate_sqlite::RowCounts;

use super::timeline::{Point, find_history};
use super::{StoreArgs, working_dir};
use crate::args::Target;
use crate::exit::Failure;
use crate::output::{print, print_json};

/// Arguments of `quorate backups transactions`.
#[derive(Args, Debug)]
pub(crate) struct Transactions {
    /// DB or DB/SHARD [default shard: main]
    database: String,
    /// The start of the period, such as '2 hours ago' or '2026-03-01 13:00' [default: an hour before its end]
    #[arg(long, value_name = "TIME", value_parser = read_time, allow_hyphen_values = true)]
    since: Option<WallTime>,
    /// The end of the period [default: the last write in the backup]
    #[arg(long, value_name = "TIME", value_parser = read_time, allow_hyphen_values = true)]
    until: Option<WallTime>,
    /// List only transactions that have changed this table. May be repeated
    #[arg(long, value_name = "NAME")]
    table: Vec<String>,
    /// List only transactions that have changed at least this many rows of those tables, or have dropped one
    #[arg(long, value_name = "N", default_value_t = 0)]
    min_rows: u64,
    /// The timeline to use, or a prefix of it, if `quorate backups list` shows several
    #[arg(long, value_name = "ID")]
    timeline: Option<String>,
    #[command(flatten)]
    store: StoreArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) fn run(args: &Transactions) -> Result<(), Failure> {
    let (reader, dir) = (args.store.open(&args.target)?, working_dir(None)?);
    let point = args.until.or(args.since).map_or(Point::End, Point::Time);
    let history =
        find_history(&reader, (&args.database, args.timeline.as_deref()), point, dir.path())?;
    let search = Search {
        since: args.since,
        until: args.until,
        tables: &args.table,
        min_rows: args.min_rows,
    };
    let period = search.period(&history);
    let (since, until) = (*period.start(), *period.end());
    if since > until {
        return Err(Failure::usage("--since must not be later than --until"));
    }
    let mut listed =
        reader.transactions(&history, (&period, usize::MAX), |it| search.selects(it))?;
    let first = history.catalog.snapshots.first().map(|it| it.taken.time).filter(|it| *it > since);
    if let Some(first) = first
        && (args.since.is_some() || listed.found.is_empty())
    {
        eprintln!("warning: the backup begins at {}", format_time(first));
    }
    listed.gaps.iter().for_each(|gap| eprintln!("warning: {gap}"));
    if args.json {
        return print_json(&Vec::from_iter(listed.found.iter().map(TransactionView::from)));
    }
    if listed.found.is_empty() {
        let (since, until) = (format_time(since), format_time(until));
        let has_more = args.since.is_none() && first.is_none();
        let hint = if has_more { "; --since looks further back" } else { "" };
        return print(&format!("no matching transaction from {since} to {until}{hint}\n"));
    }
    print(&format_table(listed.found.make_contiguous()))
}

/// The user of a transaction, as it is shown.
pub(super) fn user_of(transaction: &Committed) -> String {
    match (&transaction.user, transaction.place.number) {
        (Some(name), _) => one_line(name),
        (None, Some(_)) => "(admin token)".to_owned(),
        (None, None) => "(unknown)".to_owned(),
    }
}

/// Escapes the control characters of a name.
pub(super) fn one_line(name: &str) -> String {
    match name.contains(char::is_control) {
        true => name.escape_debug().to_string(),
        false => name.to_owned(),
    }
}

/// One line for each table of each transaction. A period can have millions, so they are not laid out together.
fn format_table(found: &[Committed]) -> String {
    let id_width = found.last().map_or(0, |it| it.place.index.0.to_string().len()) + 3;
    let user_width = found.iter().map(|it| user_of(it).chars().count()).max().unwrap_or(0).max(4);
    let mut text = String::new();
    let mut line = |[id, time, user]: [&str; 3],
                    [inserted, updated, deleted]: [&dyn std::fmt::Display; 3],
                    table: &str| {
        let _ = writeln!(
            text,
            "{id:id_width$}  {time:27}  {user:user_width$}  {inserted:>8}  {updated:>8}  {deleted:>8}  {table}"
        );
    };
    line(["ID", "TIME", "USER"], [&"INSERTED", &"UPDATED", &"DELETED"], "TABLE");
    for transaction in found {
        let (TransactionView { id, time, tables, other, .. }, user) =
            (TransactionView::from(transaction), user_of(transaction));
        for (table, RowCounts { inserted, updated, deleted }) in tables {
            line([&id, &time, &user], [inserted, updated, deleted], &one_line(table));
        }
        for change in other {
            line([&id, &time, &user], [&"-"; 3], &format!("({})", one_line(&change)));
        }
    }
    text
}
