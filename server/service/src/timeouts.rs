//! The configurable time limits of requests and transactions.

use std::time::Duration;

use clap::Args;
use quorate_node::shard::ShardLimits;

use crate::Error;

const HEADING: &str = "Time limits, in seconds";
const REQUEST_DEFAULT: Duration = Duration::from_secs(10);
const SHUTDOWN_DELAY_DEFAULT: Duration = Duration::from_millis(250);
/// Keeps a whole shutdown within the minute that `quorate stop` and service managers allow.
const SHUTDOWN_DELAY_SECONDS_MAX: f64 = 30.0;
const SECONDS_MAX: f64 = 30.0 * 86_400.0;
/// The shortest timeout that a flag accepts. An error message repeats the number.
const SECONDS_MIN: f64 = 0.1;

/// The limits that a node or proxy applies to its own clients.
#[derive(Args, Clone, Copy, Default, Debug)]
#[non_exhaustive]
pub struct ClientTimeouts {
    /// How long an HTTP or libSQL request may wait for the write lock, an owner or a quorum. A
    /// statement that is running is not affected [default: 10]
    #[arg(long, env = "QUORATE_REQUEST_TIMEOUT", value_name = "SECONDS", value_parser = seconds,
        help_heading = HEADING)]
    pub request_timeout: Option<Duration>,
    /// How long a graceful shutdown keeps serving after /readyz has started to fail, so that load
    /// balancers notice [default: 0.25]
    #[arg(long, env = "QUORATE_SHUTDOWN_DELAY", value_name = "SECONDS",
        value_parser = delay_seconds, help_heading = HEADING)]
    pub shutdown_delay: Option<Duration>,
}

impl ClientTimeouts {
    /// The defaults, except for the request timeout.
    pub(crate) fn with_request(timeout: Duration) -> Self {
        Self { request_timeout: Some(timeout), ..Self::default() }
    }

    /// How long a request may wait without making progress.
    pub fn request(self) -> Duration {
        self.request_timeout.unwrap_or(REQUEST_DEFAULT)
    }

    /// How long a shutdown keeps accepting connections.
    pub(crate) fn shutdown_delay(self) -> Duration {
        self.shutdown_delay.unwrap_or(SHUTDOWN_DELAY_DEFAULT)
    }
}

/// The limits of a node, which also apply to the requests that other nodes forward to it.
#[derive(Args, Clone, Copy, Default, Debug)]
#[non_exhaustive]
pub struct NodeTimeouts {
    #[command(flatten)]
    pub client: ClientTimeouts,
    /// How long the statements of one request may run [default: 3600]
    #[arg(long, env = "QUORATE_STATEMENT_TIMEOUT", value_name = "SECONDS", value_parser = seconds,
        help_heading = HEADING)]
    pub statement_timeout: Option<Duration>,
    /// How long a transaction may stay open [default: 3600]
    #[arg(long, env = "QUORATE_TRANSACTION_TIMEOUT", value_name = "SECONDS", value_parser = seconds,
        help_heading = HEADING)]
    pub transaction_timeout: Option<Duration>,
    /// How long a transaction may hold the write lock while it is idle and another writer waits
    /// [default: 5, or 60 while the client library shows that its process is running]
    #[arg(long, env = "QUORATE_IDLE_LOCK_TIMEOUT", value_name = "SECONDS", value_parser = seconds,
        help_heading = HEADING)]
    pub idle_lock_timeout: Option<Duration>,
    /// How long a transaction may be idle if no other writer waits for it [default: 300]
    #[arg(long, env = "QUORATE_IDLE_TRANSACTION_TIMEOUT", value_name = "SECONDS",
        value_parser = seconds, help_heading = HEADING)]
    pub idle_transaction_timeout: Option<Duration>,
    /// How often each copy is checked and compared with the others in the background
    /// [default: 86400]
    #[arg(long, env = "QUORATE_SCRUB_INTERVAL", value_name = "SECONDS", value_parser = seconds,
        help_heading = HEADING)]
    pub scrub_interval: Option<Duration>,
}

impl NodeTimeouts {
    pub(crate) fn check(self) -> Result<(), Error> {
        let check = |flag, value: Option<Duration>, range| {
            Error::unless_within(flag, value.map(|it| it.as_secs_f64()), range)
        };
        for (flag, value) in [
            ("--request-timeout", self.client.request_timeout),
            ("--statement-timeout", self.statement_timeout),
            ("--transaction-timeout", self.transaction_timeout),
            ("--idle-lock-timeout", self.idle_lock_timeout),
            ("--idle-transaction-timeout", self.idle_transaction_timeout),
            ("--scrub-interval", self.scrub_interval),
        ] {
            check(flag, value, SECONDS_MIN..=SECONDS_MAX)?;
        }
        check("--shutdown-delay", self.client.shutdown_delay, 0.0..=SHUTDOWN_DELAY_SECONDS_MAX)
    }

    /// The default shard limits with these timeouts.
    pub(crate) fn shard_limits(self) -> ShardLimits {
        let defaults = ShardLimits::default();
        ShardLimits {
            statement_timeout: self.statement_timeout.unwrap_or(defaults.statement_timeout),
            interactive_timeout: self.transaction_timeout.unwrap_or(defaults.interactive_timeout),
            interactive_idle_timeout: self
                .idle_lock_timeout
                .unwrap_or(defaults.interactive_idle_timeout),
            live_idle_timeout: self.idle_lock_timeout.unwrap_or(defaults.live_idle_timeout),
            scrub_interval: self.scrub_interval.unwrap_or(defaults.scrub_interval),
            abandoned_timeout: self.idle_transaction_timeout.unwrap_or(defaults.abandoned_timeout),
            ..defaults
        }
    }
}

fn delay_seconds(text: &str) -> Result<Duration, &'static str> {
    let range = 0.0..=SHUTDOWN_DELAY_SECONDS_MAX;
    let seconds = text.parse().ok().filter(|seconds| range.contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or("expected a number of seconds from 0 to 30")
}

fn seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().filter(|seconds| (SECONDS_MIN..=SECONDS_MAX).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or("expected a number of seconds from 0.1 to 30 days")
}
