//! `quorate shell`: runs SQL interactively or from standard input, failing over between nodes.

mod cluster_tables;
mod completion;
pub(super) mod connect;
mod dot;
mod dump;
mod editor;
mod errors;
mod import;
mod interpreter;
mod output;
mod server_tracker;
mod session;
pub(crate) mod sqlite3;
mod write_queue;

use std::time::{Duration, Instant};

use clap::Args;
use quorate_core::client::LayoutShard;

use self::completion::{CompletionNames, NAMES_MAX};
use self::editor::{Input, LineEditor};
use self::errors::ShellError;
pub(crate) use self::errors::{connect_failure, describe_client_error};
use self::interpreter::Interpreter;
use self::output::OutputMode;
pub(crate) use self::server_tracker::ServerTracker;
use self::session::Session;
use super::script::{standard_input, statement};
use crate::cli::Target;
use crate::exit::Failure;
use crate::output::terminal;
use crate::output::terminal::printable;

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
  echo .dump | quorate shell demo > demo.sql      export the database as SQL
  echo 'SELECT * FROM t;' | quorate shell demo --mode csv

If its node fails, the shell fails over to another; each statement is applied exactly once. With
--data it uses the node's admin token, which the cluster's nodes on this machine accept. To fail
over to other machines, use a user's token and open their client ports (quorate start --client).")]
pub(crate) struct Shell {
    /// DB or DB/SHARD [default: the only database, shard main]
    database: Option<String>,
    #[command(flatten)]
    target: Target,
    /// Output format for results
    #[arg(long, value_enum, default_value_t = OutputMode::Table)]
    mode: OutputMode,
}

pub(crate) fn run(args: &Shell) -> Result<(), Failure> {
    // The client keeps running in the background while the user types.
    let runtime = terminal::runtime()?;
    let connected = runtime.block_on(connect::connect(args.database.as_deref(), &args.target))?;
    run_input(Session::new(runtime, connected, args.mode)?)
}

/// Runs the input of the terminal, or else the script on standard input.
fn run_input(mut session: Session) -> Result<(), Failure> {
    let result = match terminal::is_interactive() {
        true => session.catch_interrupts().and_then(|()| interactive(&mut session)),
        false => run_standard_input(&mut session),
    };
    if session.in_transaction() {
        session.roll_back();
        eprintln!("quorate: the open transaction was rolled back");
    }
    result
}

fn run_standard_input(session: &mut Session) -> Result<(), Failure> {
    let input = standard_input()
        .map_err(|error| Failure::Usage(format!("cannot read standard input: {error}")))?;
    Interpreter::new(session).run_script(input).map(|_| ()).map_err(ShellError::into_failure)
}

fn interactive(session: &mut Session) -> Result<(), Failure> {
    let mut shell = Interpreter::new(session);
    let (mut editor, warning) = LineEditor::new()?;
    println!("quorate {}; .help for help, .quit or Ctrl-D to exit", env!("CARGO_PKG_VERSION"));
    if let Some(warning) = warning {
        println!("{warning}");
    }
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
