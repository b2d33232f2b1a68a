//! The error type shared by all commands, and the exit codes that scripts rely on.

use std::io;
use std::io::Write as _;
use std::process::ExitCode;

use quorate_service::escape::printable;
use thiserror::Error;

/// A command failure. The variant determines the exit code.
#[derive(Debug, Error)]
pub(crate) enum Failure {
    /// The command was rejected or failed.
    #[error("{0}")]
    Refused(String),
    /// Invalid flags, environment variables or configuration files. Nothing was started.
    #[error("{0}")]
    Usage(String),
    /// No running node was found.
    #[error("{0}")]
    NoNode(String),
    /// No quorum is available. Nothing was changed.
    #[error("{0}")]
    NoQuorum(String),
    /// The request was sent, but its outcome is unknown.
    #[error("{0}")]
    OutcomeUnknown(String),
    /// The write was applied, but not as requested (on too few copies). It must not be retried.
    #[error("{0}")]
    UnderReplicated(String),
    /// The data directory was restored from an older state or cloned, or its cluster was replaced.
    #[error("{0}")]
    StaleDisk(String),
    /// The data directory is locked, full or unreadable.
    #[error("{0}")]
    Storage(String),
    /// The node stopped on request, but could not hand over or be removed.
    #[error("{0}")]
    LeaveUnconfirmed(String),
    /// An operator removed the running server from the cluster.
    #[error("{0}")]
    Removed(String),
    /// Inserts require the shard's static owner, which is down. Nothing was changed.
    #[error("{0}")]
    OwnerAway(String),
    /// Copies differ, or one did not respond. Nothing was repaired.
    #[error("{0}")]
    VerifyFailed(String),
    /// Authentication failed or permission was denied.
    #[error("{0}")]
    PermissionDenied(String),
    /// A signal interrupted the command, or a second one its graceful shutdown.
    #[error("{0}")]
    Killed(String),
}

impl From<quorate_service::Error> for Failure {
    fn from(error: quorate_service::Error) -> Self {
        use quorate_service::Error as E;
        match error {
            E::Settings(message) => Self::Usage(message),
            E::StaleDisk(message) => Self::StaleDisk(message),
            E::Storage(message) => Self::Storage(message),
            E::LeaveUnconfirmed(message) => Self::LeaveUnconfirmed(message),
            E::Removed(message) => Self::Removed(message),
            other => Self::refused(other),
        }
    }
}

/// The table of exit codes, for `quorate --help`.
pub(crate) const CODES: &str = "\
Exit codes:
  0    success
  1    rejected or failed; see the message
  2    invalid flags, environment variables or configuration files
  3    no running node found
  4    no quorum; nothing was changed
  5    outcome unknown, or applied on too few copies; check before retrying
  6    the data directory is outdated or cloned, or its cluster was replaced (see new-identity)
  7    the data directory is unusable: locked, full, not writable or corrupt
  8    the node stopped, but no quorum recorded its departure
  9    the node stopped because an operator removed it from the cluster
  10   inserts require the shard's static owner, which is down; nothing was changed
  11   copies differ, or one did not respond; nothing was repaired
  12   permission denied: missing or invalid credentials, or an insufficient role
  130  a signal interrupted the command, or a second one its graceful shutdown";

impl Failure {
    /// A [`Failure::Refused`] with the message of `error`.
    pub(crate) fn refused(error: impl ToString) -> Self {
        Self::Refused(error.to_string())
    }

    /// A [`Failure::Usage`] with the message of `error`.
    pub(crate) fn usage(error: impl ToString) -> Self {
        Self::Usage(error.to_string())
    }

    /// The exit code; see [`CODES`].
    pub(crate) fn code(&self) -> u8 {
        match self {
            Self::Refused(_) => 1,
            Self::Usage(_) => 2,
            Self::NoNode(_) => 3,
            Self::NoQuorum(_) => 4,
            Self::OutcomeUnknown(_) | Self::UnderReplicated(_) => 5,
            Self::StaleDisk(_) => 6,
            Self::Storage(_) => 7,
            Self::LeaveUnconfirmed(_) => 8,
            Self::Removed(_) => 9,
            Self::OwnerAway(_) => 10,
            Self::VerifyFailed(_) => 11,
            Self::PermissionDenied(_) => 12,
            Self::Killed(_) => 130,
        }
    }

    /// Prefixes the message with `context`.
    pub(crate) fn with_context(mut self, context: &str) -> Self {
        let (Self::Refused(message)
        | Self::Usage(message)
        | Self::NoNode(message)
        | Self::NoQuorum(message)
        | Self::OutcomeUnknown(message)
        | Self::UnderReplicated(message)
        | Self::StaleDisk(message)
        | Self::Storage(message)
        | Self::LeaveUnconfirmed(message)
        | Self::Removed(message)
        | Self::OwnerAway(message)
        | Self::VerifyFailed(message)
        | Self::PermissionDenied(message)
        | Self::Killed(message)) = &mut self;
        *message = format!("{context}: {message}");
        self
    }

    /// Prints the message to standard error, ignoring write errors.
    pub(crate) fn print(&self) {
        let _ = writeln!(io::stderr(), "quorate: {}", printable(&self.to_string()));
    }

    /// Prints the message and returns the exit code.
    pub(crate) fn report(&self) -> ExitCode {
        self.print();
        ExitCode::from(self.code())
    }
}
