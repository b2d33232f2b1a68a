//! The `status`, `stop`, `server` and `completions` commands.

pub(crate) mod db;
pub(crate) mod db_configure;
pub(crate) mod merge;
pub(crate) mod playground;
pub(crate) mod proxy;
pub(crate) mod recover;
pub(crate) mod restore;
pub(crate) mod shell;
pub(crate) mod start;
pub(crate) mod sync_backup;
pub(crate) mod user;
pub(crate) mod verify;

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};
use std::{io, thread};

use clap::CommandFactory as _;
use serde_json::json;

use crate::api::view::StatusView;
use crate::api_client::Client;
use crate::cli::{Cli, Role, Server, Status, Stop, Target};
use crate::exit::Failure;
use crate::http::{ChangeRequest, ChangeResponse, ServerAction, StopResponse};
use crate::output::table;
use crate::output::table::Screen;
use crate::output::terminal::shell_quote;

/// ANSI sequence that clears the screen and moves the cursor to the top.
const CLEAR: &str = "\x1b[2J\x1b[H";

/// Runs `quorate status`.
pub(crate) fn status(args: &Status) -> Result<(), Failure> {
    if let Some(seconds) = args.wait {
        wait_until_ready(&args.target, Duration::from_secs(seconds))?;
    }
    if !args.watch {
        return show(&Client::find(&args.target)?.get(&args.path())?, args, false);
    }
    let pause = Duration::try_from_secs_f64(args.interval.max(0.1)).map_err(|error| {
        Failure::Usage(format!(
            "invalid --interval {}: {error}; expected seconds, such as 0.5",
            args.interval
        ))
    })?;
    loop {
        // Resolve the node each time, because a restart may change its address.
        match Client::find(&args.target).and_then(|client| client.get(&args.path())) {
            Ok(view) => show(&view, args, true)?,
            Err(failure @ Failure::Usage(_)) => return Err(failure),
            Err(failure) => {
                clear();
                eprintln!("quorate: {failure}");
            }
        }
        thread::sleep(pause);
    }
}

/// Polls `/readyz`. After `timeout`, returns the last reason why the node was not ready.
fn wait_until_ready(target: &Target, timeout: Duration) -> Result<(), Failure> {
    let start = Instant::now();
    // The probe needs no credentials, so do not prompt for a password on every attempt.
    let target = Target { user: None, ..target.clone() };
    loop {
        match Client::find(&target).and_then(|client| client.check_ready()) {
            Err(Failure::NoNode(_) | Failure::NoQuorum(_)) if start.elapsed() < timeout => {
                thread::sleep(Duration::from_millis(100));
            }
            result => return result,
        }
    }
}

fn clear() {
    if io::stdout().is_terminal() {
        print!("{CLEAR}");
        let _ = io::stdout().flush();
    }
}

fn show(view: &StatusView, args: &Status, watching: bool) -> Result<(), Failure> {
    let terminal = io::stdout().is_terminal();
    let text = if args.json {
        // With --watch, print one JSON object per line.
        let text =
            if watching { serde_json::to_string(view) } else { serde_json::to_string_pretty(view) };
        text.map_err(|error| Failure::Refused(error.to_string()))? + "\n"
    } else {
        let colors = terminal && std::env::var_os("NO_COLOR").is_none();
        let width = comfy_table::Table::new().width().map(usize::from);
        let data_dir = args.target.http.is_none().then(|| shell_quote(&args.target.data));
        table::render(
            &StatusView { data_dir, ..view.clone() },
            args.shows_servers(),
            Screen { width, colors },
        )
    };
    if watching && !args.json {
        clear();
    }
    write_stdout(text.as_bytes())
}

/// Runs `quorate completions`.
pub(crate) fn completions(shell: clap_complete::Shell) -> Result<(), Failure> {
    // Buffered, because the generator panics on a write error such as a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "quorate", &mut script);
    write_stdout(&script)
}

fn write_stdout(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        // The reader closed the pipe, as `head` does.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
        other => other
            .map_err(|error| Failure::Refused(format!("cannot write to standard output: {error}"))),
    }
}

/// Runs `quorate stop`.
pub(crate) fn stop(args: &Stop) -> Result<(), Failure> {
    let client = Client::find(&args.target)?;
    let StopResponse { in_good_order, reason } = client.post("/admin/stop", &json!({}))?;
    if in_good_order {
        println!("the node at {} has stopped: {reason}", client.label);
        return Ok(());
    }
    Err(Failure::LeaveUnconfirmed(format!("the node at {} has stopped: {reason}", client.label)))
}

/// Runs `quorate server`.
pub(crate) fn server(args: &Server) -> Result<(), Failure> {
    let (server, todo, target) = match args {
        Server::Remove { server, target } => (server, ServerAction::Remove, target),
        Server::SetRole { server, role: Role::Master, target } => {
            (server, ServerAction::SetMaster, target)
        }
        Server::SetRole { server, role: Role::Replica, target } => {
            (server, ServerAction::SetReplica, target)
        }
        Server::SetStatic { server, target } => (server, ServerAction::SetStatic, target),
        Server::SetDynamic { server, target } => (server, ServerAction::SetDynamic, target),
        Server::SetOwner { database, server, target, .. } => {
            return crate::commands::db_configure::set_owner(database, server.as_deref(), target);
        }
        Server::SetOffline { database, server, target } => {
            return crate::commands::db_configure::set_offline(database, server, true, target);
        }
        Server::SetOnline { database, server, target } => {
            return crate::commands::db_configure::set_offline(database, server, false, target);
        }
    };
    let request = ChangeRequest { server: server.clone(), todo };
    let version = committed_version(Client::find(target)?.post("/admin/server", &request)?)?;
    let done = match todo {
        ServerAction::Remove => "was removed from the cluster",
        ServerAction::SetMaster => "is a master",
        ServerAction::SetReplica => "is a replica",
        ServerAction::SetStatic => "is static: it remains a member while it is down",
        ServerAction::SetDynamic => "is dynamic: it is removed when it goes down",
    };
    println!("{server} {done} (configuration version {version})");
    Ok(())
}

/// Returns the version of the cluster configuration after a change.
///
/// # Errors
/// The [`Failure`] that corresponds to an unsuccessful response.
pub(crate) fn committed_version(answer: ChangeResponse) -> Result<u64, Failure> {
    match answer {
        ChangeResponse::Done { version, pending } => {
            warn_if_pending(&pending);
            Ok(version)
        }
        ChangeResponse::Refused { error } => Err(Failure::Refused(error)),
        ChangeResponse::NoQuorum { error } => Err(Failure::NoQuorum(error)),
        ChangeResponse::OutcomeUnknown { error } => Err(Failure::OutcomeUnknown(error)),
    }
}

/// Warns about servers on which a committed change has not taken effect yet.
pub(crate) fn warn_if_pending(servers: &[String]) {
    if !servers.is_empty() {
        eprintln!(
            "warning: the change is committed but not yet usable on {}; do not repeat it. Check \
             `quorate status --all`",
            servers.join(", ")
        );
    }
}
