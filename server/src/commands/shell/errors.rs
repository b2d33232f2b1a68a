//! Converts client errors to shell messages and exit codes.

use quorate_client::{Error, SqlErrorKind};
use quorate_node::client::Layout;
use quorate_node::sql::RequestError;
use quorate_service::hrana::StreamError;

use crate::exit::Failure;

const TOKEN_ADVICE: &str = "An admin token is valid only on its node's host; a user's token \
    (`quorate user token add NAME`) is valid everywhere";

/// A shell error: its message, and the [`Failure`] variant that sets the exit code if it ends a
/// script.
#[derive(Debug)]
pub(crate) struct ShellError {
    pub(crate) message: String,
    kind: fn(String) -> Failure,
    /// The index of the failed statement in its request, if the failure is due to one.
    pub(crate) statement: Option<usize>,
    /// The statement or its result exceeded a size limit or the disk space.
    pub(crate) is_too_large: bool,
    /// The message already starts with a line number.
    has_line: bool,
}

impl ShellError {
    /// An error whose outcome is unknown.
    pub(crate) fn outcome_unknown(message: &str) -> Self {
        Self { kind: Failure::OutcomeUnknown, ..message.to_owned().into() }
    }

    /// Prefixes the message with a line number of the input, unless it has one.
    pub(crate) fn on_line(self, line: usize) -> Self {
        self.on_lines(line, line)
    }

    /// Like [`Self::on_line`], for an error that is somewhere in a range of lines.
    pub(crate) fn on_lines(self, first: usize, last: usize) -> Self {
        let message = match (self.has_line, first == last) {
            (true, _) => return self,
            (false, true) => format!("line {first}: {}", self.message),
            (false, false) => format!("lines {first} to {last}: {}", self.message),
        };
        Self { message, has_line: true, ..self }
    }

    /// Prefixes the message with the file that its line number refers to.
    pub(crate) fn in_file(self, file: &str) -> Self {
        Self { message: format!("{file}: {}", self.message), has_line: false, ..self }
    }

    /// Appends a sentence to the message.
    pub(crate) fn with_note(self, note: &str) -> Self {
        Self { message: format!("{}. {note}", self.message), ..self }
    }

    /// Notes that the shell has ended the transaction, in place of advice to do so.
    pub(crate) fn rolled_back(self) -> Self {
        self.ended("The transaction was rolled back")
    }

    /// Like [`Self::rolled_back`], with another note.
    pub(crate) fn ended(mut self, note: &str) -> Self {
        for advice in [". No changes were made; send ROLLBACK", ". Nothing was committed and the"] {
            self.message.truncate(self.message.rfind(advice).unwrap_or(self.message.len()));
        }
        self.with_note(note)
    }

    /// Whether the statement has certainly not been applied.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!((self.kind)(String::new()), Failure::Refused(_))
    }

    pub(crate) fn into_failure(self) -> Failure {
        (self.kind)(self.message)
    }
}

/// An error raised by the shell itself.
impl From<String> for ShellError {
    fn from(message: String) -> Self {
        Self {
            message,
            kind: Failure::Refused,
            statement: None,
            is_too_large: false,
            has_line: false,
        }
    }
}

impl From<std::io::Error> for ShellError {
    fn from(error: std::io::Error) -> Self {
        error.to_string().into()
    }
}

/// The error for a failed statement.
impl From<StreamError> for ShellError {
    fn from(StreamError { code, message, statement }: StreamError) -> Self {
        let message = message.strip_prefix("SQLite error: ").unwrap_or(&message).to_owned();
        let is_too_large = matches!(code.as_str(), "SQLITE_TOOBIG" | "SQLITE_FULL");
        let error = Self { kind: kind(&code), statement, is_too_large, ..message.into() };
        match code.as_str() {
            "COMMITTED_BELOW_QUORUM" | "ALREADY_DONE" => {
                error.with_note("The write was applied; do not retry it")
            }
            "SQLITE_AUTH" | "AUTH_REQUIRED" => error.with_note(TOKEN_ADVICE),
            _ => error,
        }
    }
}

/// Chooses the same exit code as `quorate sql` for a Hrana error code. Above all, it distinguishes
/// writes that were or may have been applied from those that were not.
fn kind(code: &str) -> fn(String) -> Failure {
    match code {
        "OUTCOME_UNKNOWN" | "SESSION_EXPIRED" | "SUPERSEDED" => Failure::OutcomeUnknown,
        "COMMITTED_BELOW_QUORUM" | "ALREADY_DONE" => Failure::UnderReplicated,
        "OWNER_AWAY" => Failure::OwnerAway,
        "NO_QUORUM" | "NO_OWNER" | "UNAVAILABLE" | "TIMED_OUT" => Failure::NoQuorum,
        "SQLITE_AUTH" | "AUTH_REQUIRED" => Failure::PermissionDenied,
        _ => Failure::Refused,
    }
}

/// Describes why a statement failed.
pub(crate) fn describe_client_error(error: &Error, layout: &Layout) -> String {
    match error {
        Error::Sql(sql) => match sql.kind {
            SqlErrorKind::Timeout => format!("{sql}. No changes were made"),
            _ => sql.to_string(),
        },
        Error::Shard(RequestError::NoQuorum { missing, needed, voters }) if missing.is_empty() => {
            quorate_service::gateway::too_few_copies(*needed, *voters)
        }
        Error::Shard(RequestError::NoQuorum { missing, needed, voters }) => {
            let names: Vec<String> = missing.iter().map(|node| layout.name_of(*node)).collect();
            format!(
                "no quorum: this shard requires {needed} of its {voters} voting servers; \
                 unreachable: {}. No changes were made; start one of them, or see `quorate \
                 status` for how to recover",
                names.join(", ")
            )
        }
        Error::Shard(
            RequestError::CommittedBelowQuorum { .. } | RequestError::AlreadyDone { .. },
        ) => {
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
        Error::PermissionDenied(reason) => {
            format!("{reason}. No changes were made. {TOKEN_ADVICE}")
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::ConnectError;

    use super::*;
    use crate::api_client::connect_failure;

    #[test]
    fn client_of_another_version_is_not_told_to_pass_a_token() {
        let failure =
            |reason: &str| connect_failure(&ConnectError::Refused { reason: reason.to_owned() });
        let outdated = failure("the client is too old or too new; use release 9.0.0");
        assert!(matches!(outdated, Failure::Refused(text) if !text.contains("token")));
        assert!(matches!(failure("authentication failed"), Failure::PermissionDenied(_)));
    }
}
