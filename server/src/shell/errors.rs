//! What went wrong, in words: what, why, and what to do.

use quorate_core::client::Layout;
use quorate_core::shard::ShardError;
use quorate_io::client::{ConnectError, Error, SqlErrorKind};

use crate::exit::Failure;

/// What went wrong, in words, and how a script hears of it whose shell it ends.
#[derive(Debug)]
pub(super) struct Problem {
    pub(super) said: String,
    kind: fn(String) -> Failure,
}

impl Problem {
    /// Of a statement.
    pub(super) fn of(error: &Error, layout: &Layout) -> Self {
        Self { said: undone(error, layout), kind: kind(error) }
    }

    /// That it is not known whether something was done.
    pub(super) fn unknown(said: &str) -> Self {
        Self { said: said.to_owned(), kind: Failure::OutcomeUnknown }
    }

    /// The same, with the line of the script that it is about.
    pub(super) fn on_line(self, line: usize) -> Self {
        Self { said: format!("line {line}: {}", self.said), ..self }
    }

    pub(super) fn failure(self) -> Failure {
        (self.kind)(self.said)
    }
}

/// The shell itself refuses.
impl From<String> for Problem {
    fn from(said: String) -> Self {
        Self { said, kind: Failure::Refused }
    }
}

/// As `quorate sql` tells it: above all, what is done or may be is told from what is not.
fn kind(error: &Error) -> fn(String) -> Failure {
    match error {
        Error::OutcomeUnknown { .. } | Error::Closed => Failure::OutcomeUnknown,
        Error::Shard(
            ShardError::OutcomeUnknown | ShardError::SessionExpired | ShardError::Superseded,
        ) => Failure::OutcomeUnknown,
        Error::Shard(ShardError::CommittedBelowQuorum { .. } | ShardError::AlreadyDone { .. }) => {
            Failure::Done
        }
        Error::Shard(ShardError::OwnerAway { .. }) => Failure::OwnerAway,
        Error::Shard(
            ShardError::NoQuorum { .. }
            | ShardError::NotOwner { .. }
            | ShardError::Unavailable(_)
            | ShardError::TimedOut,
        )
        | Error::TimedOut { .. } => Failure::NoQuorum,
        Error::Denied(_) | Error::Refused(_) => Failure::NotAllowed,
        _ => Failure::Refused,
    }
}

/// Why there is no connection.
pub(crate) fn unconnected(error: &ConnectError) -> Failure {
    match error {
        ConnectError::Url { .. } | ConnectError::Tls { .. } => Failure::Usage(error.to_string()),
        ConnectError::Refused { reason } => Failure::NotAllowed(format!(
            "the cluster does not let this client in: {reason}. Give a user's token with QUORATE_TOKEN, \
             --token or --token-file, or, on a node's own machine, its data directory (--data)"
        )),
        ConnectError::Names { .. } | ConnectError::NoServer { .. } => Failure::NoNode(format!(
            "{error}. See whether the nodes run (`quorate status`), and which address they serve clients \
             at (`quorate start --client`, 2424 by default)"
        )),
        ConnectError::Random => Failure::Refused(error.to_string()),
    }
}

/// Why a statement was not done.
pub(crate) fn undone(error: &Error, layout: &Layout) -> String {
    match error {
        Error::Sql(sql) => match sql.kind {
            SqlErrorKind::Timeout => format!("{sql}. Nothing of it was done"),
            _ => sql.to_string(),
        },
        Error::Shard(ShardError::NoQuorum { missing, needed, voters }) => {
            let names: Vec<String> = missing.iter().map(|node| layout.name_of(*node)).collect();
            format!(
                "no quorum: {needed} of the {voters} servers that count for this shard are needed, and \
                 these are not in reach: {}. Nothing was done; start one of them, or see `quorate \
                 status` for how to recover",
                names.join(", ")
            )
        }
        Error::Shard(ShardError::CommittedBelowQuorum { .. } | ShardError::AlreadyDone { .. }) => {
            format!("{error}. It is done: do not do it again")
        }
        Error::OutcomeUnknown { last } => {
            format!("whether it was done is not known: {last}. Look before you do it again")
        }
        Error::TimedOut { last } => format!("it was not done in the time that it had: {last}"),
        Error::Denied(reason) => format!(
            "{reason}. No changes were made. An admin token is valid only on its node's host; a \
             user's token (`quorate user token add NAME`) is valid everywhere"
        ),
        other => other.to_string(),
    }
}
