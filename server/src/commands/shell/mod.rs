//! `quorate shell`: runs SQL interactively or from standard input, failing over between nodes.

mod cluster_tables;
mod completion;
pub(super) mod connect;
mod destination;
mod dot;
mod editor;
pub(super) mod errors;
mod files;
mod interpreter;
mod load;
mod server_tracker;
pub(super) mod session;
mod settings;
pub(crate) mod sqlite3;
mod write_queue;

use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use quorate_node::client::LayoutShard;
use quorate_service::escape::printable;

use self::completion::{CompletionNames, NAMES_MAX};
use self::editor::{Input, LineEditor};
use self::errors::ShellError;
pub(crate) use self::errors::describe_client_error;
use self::interpreter::Interpreter;
pub(super) use self::load::load_script;
pub(crate) use self::server_tracker::ServerTracker;
use self::session::Session;
pub(super) use self::settings::Settings;
use super::input::{self, TextEncoding};
use super::row_format::FormatArgs;
use super::script::statement;
use crate::args::Target;
use crate::exit::Failure;
use crate::output::terminal;

/// Maximum time that loading completion names may delay the prompt.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(300);
/// Completion names are reloaded after this long, since other clients also change the schema.
const COMPLETION_TTL: Duration = Duration::from_secs(20);

/// Arguments of `quorate shell`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate shell demo                              connect to the node on this machine
  quorate shell --url quorate://db1,db2/demo      connect to any server; token in QUORATE_TOKEN
  quorate shell demo < tables.sql                 run a script, stopping at the first error
  echo 'SELECT * FROM t;' | quorate shell demo --csv

If its node fails, the shell fails over to another; each statement is applied exactly once. With
--data it uses the node's admin token, which the cluster's nodes on this machine accept. To fail
over to other machines, use a user's token and open their client ports (quorate start --client).")]
pub(crate) struct Shell {
    /// DB or DB/SHARD [default: the only database, shard main]
    database: Option<String>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    format: FormatArgs,
    /// Encoding of a script without a byte order mark, such as windows-1252 [default: utf-8]
    #[arg(long, value_name = "NAME", value_parser = TextEncoding::parse)]
    encoding: Option<TextEncoding>,
}

pub(crate) fn run(args: &Shell) -> Result<(), Failure> {
    let session = Session::connect(args.database.as_deref(), &args.target)?;
    run_input(session, Settings::new(args.format.format()), args.encoding.unwrap_or_default())
}

/// Runs the input of the terminal, or else the script on standard input.
fn run_input(
    mut session: Session,
    mut settings: Settings,
    encoding: TextEncoding,
) -> Result<(), Failure> {
    settings.destination.uses_pager = terminal::is_interactive();
    let mut shell = Interpreter::new(&mut session, &mut settings);
    let result = if terminal::is_interactive() {
        interactive(shell)
    } else {
        let input = input::Input::open(Path::new("-"), encoding).map_err(Failure::Usage)?;
        let result = shell.run_script(&input);
        drop(shell);
        result.map(drop).map_err(ShellError::into_failure)
    };
    if session.in_transaction() {
        session.roll_back();
        eprintln!("quorate: the open transaction was rolled back");
    }
    result
}

fn interactive(mut shell: Interpreter<'_>) -> Result<(), Failure> {
    let (mut editor, warning) = LineEditor::new()?;
    println!("quorate {}; .help for help, .quit or Ctrl-D to exit", env!("CARGO_PKG_VERSION"));
    if let Some(warning) = warning {
        println!("{warning}");
    }
    shell.session.catch_interrupts()?;
    let mut names_loaded_at: Option<Instant> = None;
    loop {
        if let Some(notice) = shell.session.failover_notice() {
            println!("{notice}");
        }
        if names_loaded_at.is_none_or(|at| at.elapsed() > COMPLETION_TTL) {
            editor.set_completions(names(shell.session));
            names_loaded_at = Some(Instant::now());
        }
        let text = match editor.read(&shell.session.prompt())? {
            Input::Text(text) => text,
            Input::Interrupted => continue,
            Input::Eof => return Ok(()),
        };
        // This also forgets a Ctrl-C that was meant for the pager.
        shell.session.catch_interrupts()?;
        let trimmed = text.trim();
        if trimmed.starts_with('.') {
            let changes_names = [".u", ".r", ".i"].iter().any(|start| trimmed.starts_with(start));
            if changes_names {
                names_loaded_at = None;
            }
            match shell.command(trimmed) {
                Ok(true) => {}
                Ok(false) => return Ok(()),
                Err(problem) => eprintln!("{}", printable(&problem.message)),
            }
            continue;
        }
        for stmt in statement::split(&text) {
            let first = statement::first_word(stmt.text);
            if matches!(first.as_str(), "CREATE" | "DROP" | "ALTER" | "COMMIT" | "END") {
                names_loaded_at = None;
            }
            if let Err(problem) = shell.statement(stmt.text) {
                eprintln!("error: {}", printable(&problem.message));
                // Later statements may depend on this one.
                break;
            }
        }
    }
}

/// Loads the names for completion, on a best-effort basis.
fn names(session: &Session) -> CompletionNames {
    let layout = session.layout();
    let names = |shard: &LayoutShard| {
        [shard.database.clone(), format!("{}/{}", shard.database, shard.name)]
    };
    let mut databases: Vec<String> = layout.shards.iter().flat_map(names).collect();
    databases.sort_unstable();
    databases.dedup();
    let sql = format!(
        "SELECT m.name, c.name FROM sqlite_schema m, pragma_table_xinfo(m.name) c \
         WHERE m.type IN ('table', 'view') AND m.name NOT LIKE '\\_quorate%' ESCAPE '\\' LIMIT {NAMES_MAX}"
    );
    let mut tables: Vec<(String, Vec<String>)> = Vec::new();
    for row in session.try_query(&sql, COMPLETION_TIMEOUT).into_iter().flatten() {
        let (Ok(table), Ok(column)) = (row.get::<String>(0), row.get::<String>(1)) else {
            continue;
        };
        match tables.last_mut().filter(|(last, _)| *last == table) {
            Some((_, columns)) => columns.push(column),
            None => tables.push((table, vec![column])),
        }
    }
    CompletionNames { tables, databases }
}
