//! Sets up logging to standard error, as text or JSON.

use std::io;
use std::io::IsTerminal;

use clap::{Args, ValueEnum};
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use crate::exit::Failure;

/// Maximum number of buffered lines. Further lines are dropped.
const BUFFERED_LINES_MAX: usize = 10_000;

/// The logging flags of long-running commands.
#[derive(Args, Debug)]
pub(crate) struct LogArgs {
    /// Log output format
    #[arg(long, env = "QUORATE_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    log_format: LogFormat,
    /// Log filter: a level, or `target=level,...`
    #[arg(long, env = "QUORATE_LOG", value_name = "FILTER", default_value = "info")]
    log: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Starts logging until the returned guard is dropped. A separate thread writes the lines, so that
/// a paused terminal or full pipe cannot block the node.
///
/// # Errors
/// [`Failure::Usage`] for an invalid filter.
pub(crate) fn start(args: &LogArgs) -> Result<WorkerGuard, Failure> {
    let filter = filter(&args.log)?;
    let (writer, guard) =
        NonBlockingBuilder::default().buffered_lines_limit(BUFFERED_LINES_MAX).finish(io::stderr());
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer)
        // Otherwise a failed write is reported to stderr, which panics if that fails too, so a full
        // disk or closed terminal would stop the node.
        .log_internal_errors(false)
        .with_target(false);
    let colors = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let result = match args.log_format {
        LogFormat::Text => builder.with_ansi(colors).try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    };
    result.map_err(|error| Failure::Refused(format!("cannot initialize logging: {error}")))?;
    Ok(guard)
}

/// Parses the filter, requiring each bare word to be a level. `EnvFilter` would treat a misspelled
/// level as a module name and silence everything else.
fn filter(log: &str) -> Result<EnvFilter, Failure> {
    let invalid = |problem: &str| {
        Failure::Usage(format!(
            "--log {log}: {problem}; expected a level (off, error, warn, info, debug, trace) or \
             target=level,..."
        ))
    };
    let is_level = |part: &&str| part.parse::<LevelFilter>().is_ok();
    let mut words = log.split(',').map(str::trim).filter(|part| !part.contains(['=', '[']));
    if let Some(word) = words.find(|word| !is_level(word)) {
        return Err(invalid(&format!("unknown level '{word}'")));
    }
    // The HTTP client and the AWS signer log requests and responses, including credentials.
    EnvFilter::try_new(format!("{log},ureq=off,reqsign=off"))
        .map_err(|error| invalid(&error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_log_level_is_rejected() {
        for log in ["warning", "quorate_core", "info,warning", "verbose,quorate_io=debug"] {
            let problem = filter(log).unwrap_err().to_string();
            assert!(problem.contains("unknown level") && problem.contains("trace"), "{problem}");
        }
        assert!(filter("quorate_io=loud").is_err());
        for log in ["warn", "INFO", "off", "warn,quorate_io=debug", "[join]=trace"] {
            assert!(filter(log).is_ok(), "{log}");
        }
    }
}
