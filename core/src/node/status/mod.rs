//! Status, statistics and readiness reported to operators and peers.

pub(crate) mod advice;
pub(crate) mod readiness;
pub(crate) mod report;
pub(crate) mod stats;
