//! `quorate status`: shows a node's view of the cluster.

use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};
use std::{io, thread};

use clap::Args;
use percent_encoding::NON_ALPHANUMERIC;
use quorate_service::api::view::StatusView;
use quorate_service::escape::shell_quote;

use crate::api_client::Client;
use crate::args::Target;
use crate::exit::Failure;
use crate::output::status::{Parts, Screen, render, servers};
use crate::output::{print, print_json, terminal};

/// ANSI sequence that clears the screen and moves the cursor to the top.
const CLEAR: &str = "\x1b[2J\x1b[H";
/// A shorter `--interval` is raised to this.
const INTERVAL_SECONDS_MIN: f64 = 0.1;
/// How often `--wait` asks whether the node is ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments of `quorate status`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate status                          the node on this machine
  quorate status --data /srv/quorate
  quorate status --url http://127.0.0.1:2481 --json
  quorate status --watch                  refresh every second until Ctrl-C
  quorate status --db                     owner (X) and copies (o) of each shard
  quorate status --db shop --latency      one database, plus replication latency
  quorate status --all --json

The first line says whether everything works (OK), or else what to do first (WAIT, WARNING or
CRITICAL). Each line that begins with `!` is a problem, with its next step.

With --db, --latency or --messages, the node queries all servers and waits up to two seconds.
Servers that do not respond are listed, and their values are shown as `?`.")]
pub(crate) struct Status {
    #[command(flatten)]
    target: Target,
    /// Show the server table (the default if no other section is selected)
    #[arg(long)]
    servers: bool,
    /// Show the owner, copies, quorums and write availability of each shard, for all databases or
    /// for NAME
    #[arg(long, value_name = "NAME", num_args = 0..=1, default_missing_value = "")]
    db: Option<String>,
    /// Show replication latency: the time from an owner sending an entry until it is durable on
    /// each other server
    #[arg(long)]
    latency: bool,
    /// Show traffic between servers by message kind, including queued and dropped messages
    #[arg(long)]
    messages: bool,
    /// Also show ids, the Raft term and log positions
    #[arg(long)]
    verbose: bool,
    /// Show all sections, and what --verbose does
    #[arg(long)]
    all: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// First wait until the node is running and ready for writes, for 60 seconds unless given
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "60")]
    wait: Option<u64>,
    /// Refresh until interrupted
    #[arg(long)]
    watch: bool,
    /// Refresh interval for --watch, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 1.0, requires = "watch")]
    interval: f64,
}

impl Status {
    /// Whether to show the server table.
    fn shows_servers(&self) -> bool {
        let other = self.db.is_some() || self.latency || self.messages;
        self.servers || self.all || !other
    }

    /// The request path and query string for the selected sections.
    fn path(&self) -> String {
        let database = self.db.as_deref().or(self.all.then_some(""));
        let name = |name| percent_encoding::utf8_percent_encode(name, NON_ALPHANUMERIC);
        let params = [
            database.map(|database| format!("db={}", name(database))),
            (self.latency || self.all).then(|| "latency=true".to_owned()),
            (self.messages || self.all).then(|| "messages=true".to_owned()),
        ];
        let query = params.into_iter().flatten().collect::<Vec<_>>().join("&");
        if query.is_empty() { "/status".to_owned() } else { format!("/status?{query}") }
    }
}

pub(crate) fn run(args: &Status) -> Result<(), Failure> {
    if let Some(seconds) = args.wait {
        wait_until_ready(&args.target, Duration::from_secs(seconds))?;
    }
    if !args.watch {
        return show(&Client::find(&args.target)?.get(&args.path())?, args, false);
    }
    let pause =
        Duration::try_from_secs_f64(args.interval.max(INTERVAL_SECONDS_MIN)).map_err(|error| {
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

/// Runs `quorate server list`, which prints only the servers of the status.
pub(super) fn list_servers(target: &Target, json: bool) -> Result<(), Failure> {
    let view: StatusView = Client::find(target)?.get("/status")?;
    if json {
        print_json(&view.servers)
    } else {
        print(&(servers(&view, true, false).trim_fmt() + "\n"))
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
                thread::sleep(READY_POLL_INTERVAL);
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
    if args.json && watching {
        // One JSON object per line.
        return print(&(serde_json::to_string(view).map_err(Failure::refused)? + "\n"));
    } else if args.json {
        return print_json(view);
    }
    let colors = io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let screen = Screen { width: terminal::width().map(usize::from), colors };
    let mut view = view.clone();
    if args.target.url().is_none() {
        let directory = shell_quote(&args.target.data_dir());
        view.conditions.iter_mut().for_each(|c| c.set_data_dir(&view.name, &directory));
    }
    let text = render(
        &view,
        Parts { servers: args.shows_servers(), internals: args.verbose || args.all },
        screen,
    );
    if watching {
        clear();
    }
    print(&text)
}
