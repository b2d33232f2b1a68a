//! The errors of a backup, and the store's own explanation of each.

use object_store::path::Path;
use quorate_engine::Fault;
use serde::Deserialize;
use thiserror::Error;

use super::RestorePoint;
use quorate_system::root_cause;

/// An error while writing or reading a backup. Messages never contain credentials.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum BackupError {
    /// The location is not a valid URL or path.
    #[error("invalid backup location: {0}")]
    Location(String),
    /// The store cannot be reached, or refused a request.
    #[error("backup store error: {0}")]
    Store(String),
    /// The store has not deleted an object.
    #[error("cannot delete from the backup store: {reason}")]
    NotDeleted {
        /// The object's path in the store.
        object: Path,
        /// The store's explanation.
        reason: String,
    },
    /// An object is in a storage class from which it cannot be read.
    #[error(
        "an object has been moved to an archive storage class, such as Glacier, and must be retrieved \
         from there first (`aws s3api restore-object`): {0}"
    )]
    Archived(String),
    /// A key is invalid, or none decrypts an object.
    #[error("{0}")]
    Key(String),
    /// The object with this path does not exist.
    #[error("{0} is missing")]
    Missing(String),
    /// An object fails its checks.
    #[error("{object} is damaged: {reason}")]
    Damaged {
        /// The object's path in the store.
        object: String,
        /// A description of the problem.
        reason: String,
    },
    /// An intact object was written by an incompatible release.
    #[error("{object} {mismatch}")]
    Version {
        /// The object's path in the store.
        object: String,
        /// Its version and the readable ones.
        mismatch: quorate_raft::version::VersionMismatch,
    },
    /// The backup has no snapshot from which the target could be reached.
    #[error("{0}")]
    NoSnapshot(String),
    /// The backup has no such transaction, or it cannot be undone.
    #[error("{0}")]
    Transaction(String),
    /// Replay ended before the target.
    #[error("{reason}; the last restorable point is {last}")]
    Incomplete {
        /// Why replay could not continue, worded for the operator.
        reason: String,
        /// The point that replay has reached.
        last: RestorePoint,
        /// The backup is intact but ends before the target, so a later attempt may succeed.
        is_behind: bool,
    },
    /// A local database file could not be read or written.
    #[error(transparent)]
    Engine(#[from] Fault),
    /// Another local file or a thread failed.
    #[error("{0}")]
    Local(String),
}

impl From<std::io::Error> for BackupError {
    fn from(error: std::io::Error) -> Self {
        Self::Local(format!("local I/O error: {error}"))
    }
}

impl BackupError {
    /// Whether one object is unusable, so that others may take its place.
    pub(super) fn is_of_object(&self) -> bool {
        matches!(self, Self::Damaged { .. } | Self::Archived(_))
    }
}

pub(super) fn damaged(path: &Path, reason: impl ToString) -> BackupError {
    BackupError::Damaged { object: path.to_string(), reason: reason.to_string() }
}

/// Converts the error of a request for one object.
pub(super) fn missing(error: object_store::Error) -> BackupError {
    match error {
        object_store::Error::NotFound { path, .. } => BackupError::Missing(path),
        error => error.into(),
    }
}

impl From<object_store::Error> for BackupError {
    fn from(error: object_store::Error) -> Self {
        match explain(&error) {
            message if message.starts_with("InvalidObjectState") => Self::Archived(message),
            message => Self::Store(message),
        }
    }
}

/// The message for a failed request. The store's explanation comes first, so that it survives truncation.
pub(super) fn explain(error: &object_store::Error) -> String {
    let (message, cause) = (error.to_string(), root_cause(error));
    let (request, _) = message.split_once(&cause).unwrap_or((&message, ""));
    // The rest lists the library's settings for retries.
    let (request, _) = request.split_once(", after ").unwrap_or((request, ""));
    match request.trim_end_matches([' ', ':', '-']) {
        "" => without_markup(&cause),
        request => format!("{} ({request})", without_markup(&cause)),
    }
}

/// Keeps the code and the message of an XML response. Its other elements may repeat the access key and the
/// session token of a rejected request.
fn without_markup(text: &str) -> String {
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Response {
        code: String,
        message: String,
    }
    let (status, body) = text.split_at(text.find('<').unwrap_or(text.len()));
    let Response { code, message } = quick_xml::de::from_str(body).unwrap_or_default();
    let parts = [&code, &message, status].map(|part| part.trim_end_matches([' ', ':', '.', '\n']));
    Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BackupStore;

    #[test]
    fn errors_keep_the_explanation_but_not_the_credentials() {
        let response = "status 403: <?xml version=\"1.0\"?><Error><Code>SignatureDoesNotMatch</Code>\
            <Message>Check your key &amp; method.</Message>\
            <CanonicalRequest>x-amz-security-token:hunter2</CanonicalRequest></Error>";
        assert_eq!(
            without_markup(response),
            "SignatureDoesNotMatch: Check your key & method: status 403"
        );
        assert_eq!(without_markup("status 502: <html><p>hunter2"), "status 502");
        for location in ["s3://key:hunter2@bucket", "s3://b?secret=hunter2", "ftp://hunter2", ""] {
            let error = BackupStore::open(location).unwrap_err().to_string();
            assert!(error.starts_with("invalid") && !error.contains("hunter2"), "{error}");
        }
    }
}
