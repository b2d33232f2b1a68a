//! Sets up logging to standard error, as text or JSON.

use std::io::{self, IsTerminal, Write};
use std::sync::mpsc::{self, SyncSender};
use std::time::Duration;

use clap::{Args, ValueEnum};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::exit::Failure;

/// Maximum number of buffered lines. Further lines are dropped.
const BUFFERED_LINES_MAX: usize = 10_000;
/// How long an exiting process waits for the buffered lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The logging flags of long-running commands.
#[derive(Args, Debug)]
#[command(next_help_heading = "Logging")]
pub(crate) struct LogArgs {
    /// Log output format
    #[arg(long, env = "QUORATE_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    log_format: LogFormat,
    /// Log filter: a level, and `target=level` for exceptions, such as `warn,quorate_net=debug`
    #[arg(long, env = "QUORATE_LOG", value_name = "FILTER", default_value = "info")]
    log: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

/// Passes lines to the thread that writes them, and never blocks.
#[derive(Clone)]
struct LineQueue(SyncSender<Queued>);

enum Queued {
    Line(Vec<u8>),
    /// Dropped once all earlier lines are written.
    Flush {
        _done: mpsc::Sender<()>,
    },
}

impl LineQueue {
    fn start(mut output: impl Write + Send + 'static) -> io::Result<Self> {
        let (queue, queued) = mpsc::sync_channel(BUFFERED_LINES_MAX);
        std::thread::Builder::new().name("log".into()).spawn(move || {
            for item in queued {
                if let Queued::Line(line) = item {
                    // A full disk or closed terminal must not stop the node.
                    let _ = output.write_all(&line);
                }
            }
        })?;
        Ok(Self(queue))
    }
}

impl Write for LineQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let _ = self.0.try_send(Queued::Line(line.to_vec()));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits for the buffered lines when it is dropped, at most for [`FLUSH_TIMEOUT`].
pub(crate) struct LogGuard(LineQueue);

impl Drop for LogGuard {
    fn drop(&mut self) {
        let (done, flushed) = mpsc::channel();
        // The error must outlive the wait, so that a full queue has the whole time to drain.
        let _rejected = self.0.0.try_send(Queued::Flush { _done: done });
        let _ = flushed.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Starts logging. A separate thread writes the lines, so that a paused terminal or full pipe cannot
/// block the node.
///
/// # Errors
/// [`Failure::Usage`] for an invalid filter.
pub(crate) fn start(args: &LogArgs) -> Result<LogGuard, Failure> {
    let failed = |error: String| Failure::Refused(format!("cannot initialize logging: {error}"));
    let subscriber = tracing_subscriber::registry().with(filter(&args.log)?);
    let queue = LineQueue::start(io::stderr()).map_err(|error| failed(error.to_string()))?;
    let guard = LogGuard(queue.clone());
    let layer =
        tracing_subscriber::fmt::layer().with_writer(move || queue.clone()).with_target(false);
    let colors = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let result = match args.log_format {
        LogFormat::Text => subscriber.with(layer.with_ansi(colors)).try_init(),
        LogFormat::Json => subscriber.with(layer.json().flatten_event(true)).try_init(),
    };
    result.map_err(|error| failed(error.to_string()))?;
    Ok(guard)
}

/// Parses the filter, requiring each bare word to be a level. `Targets` would treat a misspelled
/// level as a module name. Without a bare level, other targets are logged at `info`.
fn filter(log: &str) -> Result<Targets, Failure> {
    let invalid = |problem: &str| {
        Failure::Usage(format!(
            "--log {log}: {problem}; expected a level (off, error, warn, info, debug, trace) or \
             target=level,..."
        ))
    };
    let is_level = |part: &&str| part.parse::<LevelFilter>().is_ok();
    let given = log.split(',').map(str::trim).filter(|part| !part.is_empty());
    let parts = Vec::from_iter(std::iter::once("info").chain(given));
    let mut words = parts.iter().copied().filter(|part| !part.contains('='));
    if let Some(word) = words.find(|word| !is_level(word)) {
        return Err(invalid(&format!("unknown level '{word}'")));
    }
    // `quorate_io::net` is a documented name of `quorate_net`.
    let parts = parts.join(",").replace("quorate_io::", "quorate_");
    let targets = parts.parse::<Targets>().map_err(|e| invalid(&e.to_string()))?;
    // The HTTP client and the AWS signer log requests and responses, including credentials.
    Ok(targets.with_targets([("ureq", LevelFilter::OFF), ("reqsign", LevelFilter::OFF)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_log_level_is_rejected() {
        for log in ["warning", "quorate_net", "info,warning", "verbose,quorate_net=debug"] {
            let problem = filter(log).unwrap_err().to_string();
            assert!(problem.contains("unknown level") && problem.contains("trace"), "{problem}");
        }
        assert!(filter("quorate_net=loud").is_err());
        for log in ["warn", "INFO", "off", "warn,quorate_net=debug", "warn, quorate_net=debug,"] {
            assert!(filter(log).is_ok(), "{log}");
        }
    }

    #[test]
    fn level_is_info_unless_the_filter_sets_it() {
        let level = |log| filter(log).unwrap().default_level();
        assert_eq!([level(""), level("quorate_net=debug")], [Some(LevelFilter::INFO); 2]);
        assert_eq!(level("warn,quorate_net=debug"), Some(LevelFilter::WARN));
        assert!(!filter("warn").unwrap().would_enable("quorate", &tracing::Level::INFO));
    }

    #[test]
    fn both_names_of_a_target_select_it() {
        for log in ["warn,quorate_net=debug", "warn,quorate_io::net=debug"] {
            assert!(filter(log).unwrap().would_enable("quorate_net::link", &tracing::Level::DEBUG));
        }
    }

    #[test]
    fn libraries_that_log_credentials_are_silenced() {
        let targets = filter("trace").unwrap();
        assert!(targets.would_enable("quorate_net", &tracing::Level::TRACE));
        for target in ["ureq::run", "ureq_proto", "reqsign_aws_v4::sign"] {
            assert!(!targets.would_enable(target, &tracing::Level::ERROR), "{target}");
        }
    }

    #[test]
    fn lines_are_dropped_while_the_output_blocks() {
        let (reader, writer) = io::pipe().unwrap();
        let mut queue = LineQueue::start(writer).unwrap();
        for number in 0..3 * BUFFERED_LINES_MAX {
            queue.write_all(format!("{number:099}\n").as_bytes()).unwrap();
        }
        drop(LogGuard(queue));
        let written = io::read_to_string(reader).unwrap();
        let numbers = Vec::from_iter(written.lines().map(|line| line.parse::<usize>().unwrap()));
        assert!(numbers.is_sorted() && numbers.starts_with(&[0, 1, 2]));
        assert!((BUFFERED_LINES_MAX..3 * BUFFERED_LINES_MAX).contains(&numbers.len()));
    }
}
