//! Log lines: on standard error, for people or for programs.

use std::io::{self, IsTerminal};

use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use crate::cli::LogFormat;
use crate::exit::Failure;

/// Lines that wait for whoever reads them; what comes then is lost.
const WAITING_MAX: usize = 10_000;

/// Starts writing log lines, until what it returns is dropped. A thread of their own writes them: a terminal that
/// is stopped, or a pipe that nobody reads, would hold up whoever has something to say.
///
/// # Errors
/// [`Failure::Usage`] for a filter that cannot be read.
pub(crate) fn start(log: &str, format: LogFormat) -> Result<WorkerGuard, Failure> {
    let filter = filter(log)?;
    let (writer, guard) =
        NonBlockingBuilder::default().buffered_lines_limit(WAITING_MAX).finish(io::stderr());
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer)
        // It would tell of a line that cannot be written where that line was to go, and panic when
        // that fails as well: a full disk or a closed terminal would end the node.
        .log_internal_errors(false)
        .with_target(false);
    let colors = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let done = match format {
        LogFormat::Text => builder.with_ansi(colors).try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    };
    done.map_err(|error| Failure::Refused(format!("logging does not start: {error}")))?;
    Ok(guard)
}

/// A word alone is a level here. The filter would take any other one for the name of a module, of which all is
/// written, and nothing of the rest.
fn filter(log: &str) -> Result<EnvFilter, Failure> {
    let wrong = |problem: &str| {
        Failure::Usage(format!(
            "--log {log}: {problem}; give a level (off, error, warn, info, debug, trace) or \
             target=level,..."
        ))
    };
    let is_level = |part: &&str| part.parse::<LevelFilter>().is_ok();
    let mut words = log.split(',').map(str::trim).filter(|part| !part.contains(['=', '[']));
    if let Some(word) = words.find(|word| !is_level(word)) {
        return Err(wrong(&format!("'{word}' is no level")));
    }
    // The HTTP client and the AWS signer log requests and responses, including credentials.
    EnvFilter::try_new(format!("{log},ureq=off,reqsign=off"))
        .map_err(|error| wrong(&error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_level_that_is_none_is_refused() {
        for log in ["warning", "quorate_core", "info,warning", "verbose,quorate_io=debug"] {
            let problem = filter(log).unwrap_err().to_string();
            assert!(problem.contains("is no level") && problem.contains("trace"), "{problem}");
        }
        assert!(filter("quorate_io=loud").is_err());
        for log in ["warn", "INFO", "off", "warn,quorate_io=debug", "[join]=trace"] {
            assert!(filter(log).is_ok(), "{log}");
        }
    }
}
