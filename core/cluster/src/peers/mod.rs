//! Connections to other nodes: dialing, admission, liveness and identity checks.

pub(crate) mod admission;
pub(crate) mod dialer;
pub(crate) mod duplicate_id;
pub(crate) mod failure_detector;
mod handshake;
pub(crate) mod links;
pub(crate) mod rollback_check;
pub(crate) mod seeds;
pub(crate) mod status;
pub(crate) mod witness;
