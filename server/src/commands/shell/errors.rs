//! Converts client errors to shell messages and exit codes.

use quorate_core::client::Layout;
use quorate_core::shard::ShardError;
use quorate_io::client::{ConnectError, Error, SqlErrorKind};

use crate::exit::Failure;

/// A shell error: its message, and the [`Failure`] variant that sets the exit code if it ends a
/// script.
#[derive(Debug)]
pub(super) struct ShellError {
    pub(super) message: String,
    kind: fn(String) -> Failure,
}

impl ShellError {
    /// The error for a failed statement.
    pub(super) fn from_client(error: &Error, layout: &Layout) -> Self {
        Self { message: describe_client_error(error, layout), kind: kind(error) }
    }

    /// An error whose outcome is unknown.
    pub(super) fn outcome_unknown(message: &str) -> Self {
        Self { message: message.to_owned(), kind: Failure::OutcomeUnknown }
    }

    /// Prefixes the message with a script line number.
    pub(super) fn on_line(self, line: usize) -> Self {
        Self { message: format!("line {line}: {}", self.message), ..self }
    }

    pub(super) fn into_failure(self) -> Failure {
        (self.kind)(self.message)
    }
}

/// An error raised by the shell itself.
impl From<String> for ShellError {
    fn from(message: String) -> Self {
        Self { message, kind: Failure::Refused }
    }
}

/// Chooses the same exit code as `quorate sql`. Above all, it distinguishes writes that were or may
/// have been applied from those that were not.
fn kind(error: &Error) -> fn(String) -> Failure {
    match error {
        Error::OutcomeUnknown { .. } | Error::Closed => Failure::OutcomeUnknown,
        Error::Shard(
            ShardError::OutcomeUnknown | ShardError::SessionExpired | ShardError::Superseded,
        ) => Failure::OutcomeUnknown,
        Error::Shard(ShardError::CommittedBelowQuorum { .. } | ShardError::AlreadyDone { .. }) => {
            Failure::UnderReplicated
        }
        Error::Shard(ShardError::OwnerAway { .. }) => Failure::OwnerAway,
        Error::Shard(
            ShardError::NoQuorum { .. }
            | ShardError::NotOwner { .. }
            | ShardError::Unavailable(_)
            | ShardError::TimedOut,
        )
        | Error::TimedOut { .. } => Failure::NoQuorum,
        Error::PermissionDenied(_) | Error::Refused(_) => Failure::PermissionDenied,
        _ => Failure::Refused,
    }
}

/// Converts a connection error, adding advice.
pub(crate) fn connect_failure(error: &ConnectError) -> Failure {
    match error {
        ConnectError::InvalidUrl { .. } | ConnectError::Tls { .. } => {
            Failure::Usage(error.to_string())
        }
        ConnectError::Refused { reason } => Failure::PermissionDenied(format!(
            "the cluster rejected this client: {reason}. Pass a user token with QUORATE_TOKEN, \
             --token or --token-file, or use --data on a node's host"
        )),
        ConnectError::Resolve { .. } | ConnectError::NoServer { .. } => Failure::NoNode(format!(
            "{error}. Check that the nodes are running (`quorate status`) and that this is their \
             client address (`quorate start --client`, port 2424 by default)"
        )),
        ConnectError::Random => Failure::Refused(error.to_string()),
    }
}

/// Describes why a statement failed.
pub(crate) fn describe_client_error(error: &Error, layout: &Layout) -> String {
    match error {
        Error::Sql(sql) => match sql.kind {
            SqlErrorKind::Timeout => format!("{sql}. No changes were made"),
            _ => sql.to_string(),
        },
        Error::Shard(ShardError::NoQuorum { missing, needed, voters }) => {
            let names: Vec<String> = missing.iter().map(|node| layout.name_of(*node)).collect();
            format!(
                "no quorum: this shard requires {needed} of its {voters} voting servers; \
                 unreachable: {}. No changes were made; start one of them, or see `quorate \
                 status` for how to recover",
                names.join(", ")
            )
        }
        Error::Shard(ShardError::CommittedBelowQuorum { .. } | ShardError::AlreadyDone { .. }) => {
            format!("{error}. The write was applied; do not retry it")
        }
        Error::OutcomeUnknown { last_error } => {
            format!(
                "outcome unknown: {last_error}. Check whether the statement was applied before \
                 retrying"
            )
        }
        Error::TimedOut { last_error } => {
            format!("statement timed out and was not applied: {last_error}")
        }
        Error::PermissionDenied(reason) => format!(
            "{reason}. No changes were made. An admin token is valid only on its node's host; a \
             user's token (`quorate user token add NAME`) is valid everywhere"
        ),
        other => other.to_string(),
    }
}
