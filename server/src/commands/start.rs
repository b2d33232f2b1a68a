//! `quorate start`: gives a node the process, with its user, log and signals.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use clap::Args;
use quorate_service::listener::raise_open_files;
use quorate_service::{Error, Node, Settings};
use rustix::process::geteuid;
use tracing::{info, warn};

use super::logging::LogArgs;
use super::signals::StopSignals;
use super::{logging, signals};
use crate::exit::Failure;

/// How often `--ends-with` checks for the parent process, on systems that do not signal its exit.
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `quorate start`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate start --data a       try it out: your nodes on this machine find each other over loopback
  quorate start --standalone   a throwaway node for tests, which prints its URLs

Across machines, create a cluster password once and copy the file to each of them:
  (umask 077; head -c 32 /dev/urandom | base64 > password)
  quorate start --password-file password --join db1,db2,db3 --expect 3
For TLS, users and backup, see docs/operations/production.md.

Every flag has a variable, such as QUORATE_PASSWORD_FILE for --password-file. A flag overrides its
variable, which overrides the configuration files.
SIGTERM or SIGINT (Ctrl-C) starts a graceful shutdown; a second signal stops the node immediately.")]
#[command(mut_args = |arg| arg.hide_env(true))]
pub(crate) struct Start {
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    log: LogArgs,
    /// Exit when this parent process exits. Used by the playground
    #[arg(long, hide = true, value_name = "PID")]
    ends_with: Option<u32>,
}

/// Starts a node and returns when it has stopped.
pub(crate) fn run(args: &Start, cli: &clap::Command) -> Result<(), Failure> {
    args.settings.data_dir().map(switch_to_owner).transpose()?;
    if let Some(parent) = args.ends_with {
        exit_with_parent(parent)?;
    }
    let _logging = logging::start(&args.log)?;
    crate::args::check_variables(cli, "start")?;
    raise_open_files();
    quorate_system::Allocator::limit_retention();
    // A signal must not leave the temporary directory behind. Any other node may wait for a name
    // server before it is prepared, and must remain interruptible meanwhile.
    let early = args.settings.standalone.then(StopSignals::catch_early).transpose()?;
    let (failed, failure) = mpsc::channel();
    Node::run(&args.settings, |node| {
        if let Some(database) = args.settings.standalone_database() {
            tokio::spawn(print_urls(node.clone(), database.to_owned(), failed));
        }
        handle_signals(node, early.map_or_else(StopSignals::catch, Ok)?)
    })?;
    failure.try_recv().map_or(Ok(()), |error| Err(error.into()))
}

/// Creates the database of a standalone node and prints its URLs, or else stops the node.
async fn print_urls(node: Node, database: String, failed: mpsc::Sender<Error>) {
    if let Err(error) = node.create_database(&database).await {
        // A signal during the start is no failure.
        if !node.is_stopping() {
            let _ = failed.send(error);
        }
        return node.begin_stop();
    }
    let urls = [node.url(&database), node.http_url(&database)];
    let lines = String::from_iter(urls.into_iter().flatten().map(|url| url + "\n"));
    // One write, so that a caller who closes the pipe after the first line does no harm.
    let _ = std::io::stdout().write_all(lines.as_bytes());
}

/// The first SIGTERM or SIGINT starts a graceful shutdown, and the second exits immediately.
fn handle_signals(node: Node, stops: StopSignals) -> Result<(), Error> {
    let (leaving, killed) = (node.clone(), node.clone());
    let leave = move || {
        leaving.begin_stop();
        info!("shutting down gracefully; a second signal stops immediately");
    };
    let stop = move || {
        warn!("second signal received; stopping without a graceful shutdown");
        killed.clean_up_before_exit();
    };
    signals::on_hangup(move || node.reload_certificate())?;
    stops.listen(leave, stop, "a second signal interrupted the graceful shutdown");
    Ok(())
}

/// Arranges for this process to exit when `parent` does, even if the parent is killed.
fn exit_with_parent(parent: u32) -> Result<(), Failure> {
    use std::os::unix::process::parent_id;
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(|error| Failure::Refused(format!("--ends-with {parent}: {error}")))?;
    // The parent may have exited before the signal was requested.
    if parent_id() != parent {
        return Err(Failure::Refused(format!("--ends-with {parent}: not the parent process")));
    }
    if cfg!(not(target_os = "linux")) {
        std::thread::spawn(move || {
            while parent_id() == parent {
                std::thread::sleep(PARENT_POLL_INTERVAL);
            }
            std::process::exit(1);
        });
    }
    Ok(())
}

/// If running as root on another user's directory, as with `sudo quorate start`, re-executes as
/// that user. Otherwise root would create files that the owner cannot write, and would follow
/// symlinks that the owner controls.
///
/// # Errors
/// [`Failure::Refused`] if the owner cannot execute this program.
pub(crate) fn switch_to_owner(data: &Path) -> Result<(), Failure> {
    let owner = match data.metadata() {
        Ok(meta) if geteuid().is_root() && meta.uid() != 0 => meta,
        _ => {
            // After a re-exec through `/proc/self/exe`, the process would be named `exe`.
            let _ = fs::write("/proc/self/comm", "quorate");
            return Ok(());
        }
    };
    let (shown, user) = (data.display(), owner.uid());
    eprintln!("quorate: {shown} is owned by user {user}; switching to that user");
    let mut args = std::env::args_os();
    // The link in /proc also works if the owner cannot enter the executable's directory.
    let program = if cfg!(target_os = "linux") {
        "/proc/self/exe".into()
    } else {
        std::env::current_exe().unwrap_or_else(|_| "quorate".into())
    };
    let mut command = Command::new(program);
    command.arg0(args.next().unwrap_or_else(|| "quorate".into())).args(args);
    // The generated password is in the home directory of the owner, not in that of root.
    command.env_remove("HOME");
    let error = command.uid(user).gid(owner.gid()).exec();
    Err(Failure::Refused(format!(
        "{shown} is owned by user {user}, but switching to that user failed ({error}); run the \
         command as that user"
    )))
}
