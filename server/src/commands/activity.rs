//! `quorate ps` and `quorate cancel`: shows and ends running statements and open transactions.

use clap::Args;
use quorate_node::configuration::MAIN;
use quorate_service::api::activity::{ActivityList, ActivityView};
use ureq::http::Method;

use crate::api_client::{Client, segment};
use crate::args::Target;
use crate::exit::Failure;
use crate::output::{print, print_json, table};

/// The table shows this many characters of SQL.
const SQL_CHARS_MAX: usize = 60;

/// Arguments of `quorate ps`.
#[derive(Args, Debug)]
#[command(after_help = "\
States:
  running      SQLite is executing the statement
  idle         the transaction waits for its client's next statement; SQL is its last
  blocked      waits for the write lock, or for the rows of another concurrent transaction
  waiting      waits for an owner, a quorum or a reader
  committing   the changes are being replicated

LOCK marks the holder of a database's write lock. End an entry with `quorate cancel ID`.")]
pub(crate) struct Ps {
    /// Show only this database
    database: Option<String>,
    /// Print JSON, with up to 500 bytes of each statement
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// Arguments of `quorate cancel`.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  quorate cancel n1:4711

The statement or the whole transaction is rolled back, and its client gets an error. A commit that \
has begun is not interrupted.")]
pub(crate) struct Cancel {
    /// An ID from `quorate ps`
    id: String,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn ps(Ps { database, json, target }: &Ps) -> Result<(), Failure> {
    let client = Client::find(target)?;
    if let Some(database) = database {
        // Otherwise a misspelled name would look like an idle database.
        client.get::<serde_json::Value>(&format!("/db/{database}"))?;
    }
    let mut list: ActivityList = client.get("/admin/activity")?;
    list.activity.retain(|view| database.as_ref().is_none_or(|name| *name == view.database));
    if *json {
        return print_json(&list);
    }
    if !list.unanswered.is_empty() {
        eprintln!("warning: the list lacks {}, which did not respond", list.unanswered.join(", "));
    }
    print(&format_activity(&list.activity))
}

pub(crate) fn cancel(Cancel { id, target }: &Cancel) -> Result<(), Failure> {
    let path = format!("/admin/activity/{}", segment(id));
    Client::find(target)?.change::<()>(Method::DELETE, &path, &())?;
    print(&format!("{id} has ended\n"))
}

fn format_activity(activity: &[ActivityView]) -> String {
    if activity.is_empty() {
        return "no running statements or open transactions\n".to_owned();
    }
    let mut table = table(&["ID", "USER", "CLIENT", "DATABASE", "AGE", "STATE", "LOCK", "SQL"]);
    for view in activity {
        let database = full_name(&view.database, &view.shard);
        let age = format!("{}.{} s", view.age_ms / 1000, view.age_ms % 1000 / 100);
        let suffix = if view.transaction { " in transaction" } else { "" };
        let (state, sql) = (format!("{}{suffix}", view.state), one_line(&view.sql));
        let lock = if view.holds_lock { "write" } else { "-" };
        let client = view.client.map_or_else(|| "-".to_owned(), |address| address.to_string());
        table.add_row([&view.id, &view.user, &client, &database, &age, &state, lock, &sql]);
    }
    format!("{table}\n")
}

/// The name of a shard as commands take it.
pub(super) fn full_name(database: &str, shard: &str) -> String {
    if shard == MAIN { database.to_owned() } else { format!("{database}/{shard}") }
}

/// Shortens a client's text, and keeps it from controlling the operator's terminal.
pub(super) fn one_line(sql: &str) -> String {
    let words = sql.split(|c: char| c.is_whitespace() || c.is_control());
    let text = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");
    match text.char_indices().nth(SQL_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sql_is_shown_on_one_line_without_control_characters() {
        assert_eq!(one_line("SELECT\n\t 1 --\u{1b}"), "SELECT 1 --");
        assert_eq!(one_line(&"é".repeat(61)), "é".repeat(60) + "…");
    }
}
