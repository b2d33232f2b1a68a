//! `quorate playground`: runs a local cluster with a continuous writer, and lets the user kill,
//! freeze and restart its nodes, interactively or from a script.

mod board;
mod cluster;
mod nodes;
mod observer;
mod ports;
mod screen;
mod script;
mod terminal;
mod writer;

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use quorate_client::Client;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::signal::unix::SignalKind;

use self::board::{Board, WriterStats};
use self::nodes::NodeProcess;
use self::observer::StatusPoller;
use self::script::{Script, ScriptStep};
use self::writer::Writer;
use super::signals;
use crate::api_client::connect_failure;
use crate::exit::Failure;

/// Name of the playground's database.
const DATABASE: &str = "demo";
/// The README starts the playground from a development build, whose speed a newcomer should not take
/// for that of Quorate.
const BUILD_NOTICE: Option<&str> = match quorate_system::IS_DEV_BUILD {
    true => Some("figures of a development build; a release is several times faster"),
    false => None,
};
/// Polling interval for nodes and signals while a script waits.
const TICK: Duration = Duration::from_millis(20);
/// Interval between status lines in script mode.
const STATUS_EVERY: Duration = Duration::from_secs(1);
/// Time allowed for in-flight writes at exit. It is longer after a script, whose nodes may have
/// just restarted, than in interactive mode.
const SCRIPT_DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const INTERACTIVE_DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments of `quorate playground`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate playground
  quorate playground --nodes 5
  quorate playground --script 'kill 2; wait 3; start 2; freeze 1 4; wait 6; quit'

All traffic stays on this machine. Keys: 1 to 9 select a node, k kills it, f freezes or resumes it,
s restarts it, t stops it gracefully, q quits. Commands for --script: kill N, stop N, start N,
freeze N [SECONDS], thaw N, wait SECONDS, quit. The exit code is 0 if no write failed or was lost,
and 4 if writes had to wait because there was no quorum.")]
pub(crate) struct PlaygroundArgs {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// Directory for the nodes' data, kept on exit; must be new or empty [default: a temporary
    /// directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Run these `;`-separated commands and print events, instead of the interactive screen
    #[arg(long, value_name = "COMMANDS")]
    script: Option<Script>,
}

pub(crate) fn run(args: &PlaygroundArgs) -> Result<(), Failure> {
    let count = usize::from(args.nodes);
    let highest = args.script.as_ref().map_or(0, Script::highest);
    if highest > count {
        let problem = format!("--script refers to node {highest}, but --nodes is {count}");
        return Err(Failure::Usage(problem));
    }
    if args.script.is_none() {
        terminal::require_terminal()?;
    }
    let (dir, temporary) = work_dir(args.dir.as_deref())?;
    let runtime = crate::output::terminal::runtime()?;
    let interrupted = Arc::new(AtomicBool::new(false));
    watch_signals(&runtime, &interrupted)?;
    let mut playground =
        Playground::start(&dir, count, runtime, interrupted, args.script.is_some())?;
    let result = match &args.script {
        Some(script) => playground.run_script(script),
        None => terminal::run(&mut playground),
    };
    // An interactive user may have killed all nodes, and an interrupted run should exit quickly.
    let strict = args.script.is_some() && result.is_ok();
    let stats = playground
        .shut_down(if strict { SCRIPT_DRAIN_TIMEOUT } else { INTERACTIVE_DRAIN_TIMEOUT }, strict);
    // The nodes have exited, so the directory can be removed.
    drop(temporary);
    let summary = summarize(&stats);
    result?;
    summary
}

/// Sets `interrupted` on SIGINT, SIGTERM or SIGHUP, which triggers a graceful exit.
fn watch_signals(runtime: &Runtime, interrupted: &Arc<AtomicBool>) -> Result<(), Failure> {
    let _context = runtime.enter();
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        let mut signal = signals::catch(kind)?;
        let interrupted = Arc::clone(interrupted);
        runtime.spawn(async move {
            while signal.recv().await.is_some() {
                interrupted.store(true, Ordering::Relaxed);
            }
        });
    }
    Ok(())
}

/// Prints a one-line summary and converts it to the command's result.
fn summarize(stats: &WriterStats) -> Result<(), Failure> {
    let WriterStats { written, errors, refused, outages, lost, duplicated, .. } = stats;
    print_line(&format!(
        "{written} writes, {errors} errors, {lost} lost, {duplicated} duplicated; {outages} \
         outages without quorum, {refused} refused; longest wait {}",
        screen::format_duration(stats.longest)
    ));
    if *errors > 0 || *lost > 0 || *duplicated > 0 {
        let last = stats.last_error.as_deref().unwrap_or("see above");
        return Err(Failure::Refused(format!(
            "some writes failed, were lost or were duplicated; last error: {last}"
        )));
    }
    if *refused > 0 || *outages > 0 {
        return Err(Failure::NoQuorum(
            "there was no quorum for a while, so writes waited or were refused; none were lost"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Prints a line, ignoring errors so that the nodes are still cleaned up if the pipe is closed.
fn print_line(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{text}").and_then(|()| out.flush());
}

/// A running playground. Dropping it kills the nodes.
struct Playground {
    nodes: Vec<NodeProcess>,
    /// For each node, a link that opens its web console as an admin.
    console_links: Vec<String>,
    board: Arc<Board>,
    // Stopped before the nodes are.
    poller: Option<StatusPoller>,
    writer: Option<Writer>,
    runtime: Runtime,
    interrupted: Arc<AtomicBool>,
}

impl Playground {
    /// Starts the nodes and the writer.
    fn start(
        dir: &Path,
        count: usize,
        runtime: Runtime,
        interrupted: Arc<AtomicBool>,
        echo: bool,
    ) -> Result<Self, Failure> {
        print_line(&format!("starting {count} nodes in {}", dir.display()));
        if let Some(notice) = BUILD_NOTICE {
            print_line(&format!("note: these are {notice}"));
        }
        let nodes = cluster::start(dir, count, &interrupted)?;
        let (options, token) = cluster::provision(&nodes)?;
        let link = |node: &NodeProcess| format!("http://127.0.0.1:{}/#{token}", node.http_port);
        let console_links = Vec::from_iter(nodes.iter().map(link));
        print_line(&format!("web console: {}", console_links[0]));
        let names = nodes.iter().map(|node| node.name.clone()).collect();
        let board = Arc::new(Board::new(names, writer::LANES, echo));
        let writer = runtime.block_on(async {
            let client = Client::connect_with(options, DATABASE, None).await;
            let client = client.map_err(|error| connect_failure(&error))?;
            tokio::spawn(observer::follow(client.clone(), Arc::clone(&board)));
            Writer::start(client, Arc::clone(&board)).await
        })?;
        let data = nodes.iter().map(|node| node.data.clone()).collect();
        let poller = StatusPoller::spawn(data, Arc::clone(&board))
            .map_err(|error| Failure::Refused(format!("cannot start a thread: {error}")))?;
        board.event("writer started");
        Ok(Self {
            nodes,
            console_links,
            board,
            poller: Some(poller),
            writer: Some(writer),
            runtime,
            interrupted,
        })
    }

    /// Whether a signal has requested an exit.
    fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    /// Carries out the steps of `script` in order, up to its end or to `quit`.
    fn run_script(&mut self, script: &Script) -> Result<(), Failure> {
        let mut next_status = Instant::now();
        for step in &script.0 {
            match *step {
                ScriptStep::Quit => break,
                ScriptStep::Wait(span) => {
                    let until = Instant::now() + span;
                    while Instant::now() < until && !self.is_interrupted() {
                        self.poll_nodes();
                        if Instant::now() >= next_status {
                            next_status = Instant::now() + STATUS_EVERY;
                            self.print_status();
                        }
                        let remaining = until.saturating_duration_since(Instant::now());
                        std::thread::sleep(TICK.min(remaining));
                    }
                }
                step => self.step(step).map_err(Failure::Refused)?,
            }
            if self.is_interrupted() {
                return Err(Failure::Killed("interrupted".to_owned()));
            }
        }
        Ok(())
    }

    /// Applies one step to a node.
    ///
    /// # Errors
    /// A message if the node is in the wrong state or the operation fails.
    fn step(&mut self, step: ScriptStep) -> Result<(), String> {
        let Some(node) = step.node().and_then(|index| self.nodes.get_mut(index)) else {
            return Ok(());
        };
        let is_alive = node.process.is_alive();
        if is_alive == matches!(step, ScriptStep::Start(_)) {
            let problem =
                if is_alive { "is already running" } else { "is not running; press s to start it" };
            return Err(format!("{} {problem}", node.name));
        }
        let text = match step {
            ScriptStep::Kill(_) => "was killed".to_owned(),
            ScriptStep::Stop(_) => "is shutting down gracefully".to_owned(),
            ScriptStep::Start(_) => "was restarted".to_owned(),
            ScriptStep::Freeze(_, Some(span)) => {
                format!("is frozen for {}", screen::format_duration(span))
            }
            ScriptStep::Freeze(_, None) => "is frozen".to_owned(),
            ScriptStep::Thaw(_) | ScriptStep::Wait(_) | ScriptStep::Quit => "resumed".to_owned(),
        };
        // Record the event first, so that it precedes its effects and they are timed from here.
        self.board.event(format!("{} {text}", node.name));
        if matches!(step, ScriptStep::Kill(_) | ScriptStep::Freeze(..) | ScriptStep::Stop(_)) {
            self.board.record_fault(&node.name);
        }
        let result = match step {
            ScriptStep::Kill(_) => node.kill(),
            ScriptStep::Stop(_) => node.stop(),
            ScriptStep::Start(_) => node.start(),
            ScriptStep::Freeze(_, span) => node.freeze(span),
            ScriptStep::Thaw(_) => node.thaw(),
            ScriptStep::Wait(_) | ScriptStep::Quit => Ok(()),
        };
        result.map_err(|error| format!("{}: {error}", node.name))?;
        self.show_processes();
        Ok(())
    }

    /// Polls the node processes and records their state changes.
    fn poll_nodes(&mut self) {
        for text in self.nodes.iter_mut().filter_map(NodeProcess::poll) {
            self.board.event(text);
        }
        self.show_processes();
    }

    fn show_processes(&self) {
        let mut state = self.board.lock();
        let had_majority = state.has_majority();
        for (row, node) in state.rows.iter_mut().zip(&self.nodes) {
            row.process = node.process;
        }
        state.stats.outages += u64::from(had_majority && !state.has_majority());
    }

    /// Prints a one-line status.
    fn print_status(&self) {
        let state = self.board.lock();
        let node = |row: &board::NodeRow| {
            let owns = if state.is_owner(row) { " X" } else { "" };
            let copy = row.copy_label();
            let lsn = row.lsn.map_or_else(|| "-".to_owned(), |lsn| lsn.to_string());
            format!("{} {}{owns} {copy} {lsn}", row.name, row.process.label())
        };
        let nodes: Vec<String> = state.rows.iter().map(node).collect();
        let WriterStats { written, errors, lost, .. } = state.stats;
        print_line(&format!(
            "{:8.3} s  {} | {written} written, {errors} errors, {lost} lost, longest {}",
            self.board.started.elapsed().as_secs_f64(),
            nodes.join(" | "),
            screen::format_duration(state.stats.longest)
        ));
    }

    /// Stops the writer after a final read-back, then kills the nodes. If `strict` is set, writes
    /// still pending after `timeout` and a failed read-back count as errors.
    fn shut_down(mut self, timeout: Duration, strict: bool) -> WriterStats {
        for node in &mut self.nodes {
            if node.process == nodes::ProcessState::Frozen {
                // Resume the node so that it can respond. If that fails, it is killed below anyway.
                let _ = node.thaw();
            }
        }
        if let Some(writer) = self.writer.take() {
            self.runtime.block_on(writer.finish(timeout, strict));
        }
        drop(self.poller.take());
        self.nodes.clear();
        self.board.lock().stats.clone()
    }
}

/// Returns the directory for the nodes' data: `dir`, which must be new or empty, or else a
/// temporary directory together with the guard that removes it.
fn work_dir(dir: Option<&Path>) -> Result<(PathBuf, Option<TempDir>), Failure> {
    let Some(dir) = dir else {
        let dir = TempDir::with_prefix("quorate-playground-").map_err(|error| {
            Failure::Storage(format!(
                "cannot create a temporary directory (specify one with --dir): {error}"
            ))
        })?;
        return Ok((dir.path().to_owned(), Some(dir)));
    };
    let name = dir.display();
    let unusable = |error| Failure::Storage(format!("--dir {name}: {error}"));
    fs::create_dir_all(dir).map_err(unusable)?;
    if fs::read_dir(dir).map_err(unusable)?.next().is_some() {
        let problem = format!("--dir {name} is not empty; use a new or empty directory");
        return Err(Failure::Usage(problem));
    }
    Ok((fs::canonicalize(dir).map_err(unusable)?, None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_reflects_writer_stats() {
        let stats = WriterStats { written: 9, ..WriterStats::default() };
        let code = |stats: WriterStats| summarize(&stats).map_err(|failure| failure.code());
        assert_eq!(code(stats.clone()), Ok(()));
        assert_eq!(code(WriterStats { errors: 1, ..stats.clone() }), Err(1));
        assert_eq!(code(WriterStats { lost: 1, refused: 1, ..stats.clone() }), Err(1));
        assert_eq!(code(WriterStats { duplicated: 1, ..stats.clone() }), Err(1));
        assert_eq!(code(WriterStats { refused: 1, ..stats }), Err(4));
    }
}
