//! Why a node or a proxy has not started, or has stopped.

use std::fmt::Debug;
use std::ops::RangeInclusive;

/// Why a node has not started, has stopped, or has refused a call. Each message says what to do.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The settings or the configuration files are invalid. Nothing was started.
    #[error("{0}")]
    Settings(String),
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
    /// The cluster or the operating system has refused something.
    #[error("{0}")]
    Refused(String),
}

impl Error {
    /// Fails if the setting `flag` has a value outside `range`.
    pub(crate) fn unless_within<T: PartialOrd + Debug>(
        flag: &str,
        value: Option<T>,
        range: RangeInclusive<T>,
    ) -> Result<(), Self> {
        match value {
            Some(value) if !range.contains(&value) => {
                Err(Self::Settings(format!("{flag}: {value:?} is not in {range:?}")))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn refused(error: impl ToString) -> Self {
        Self::Refused(error.to_string())
    }

    pub(crate) fn settings(error: impl ToString) -> Self {
        Self::Settings(error.to_string())
    }
}
