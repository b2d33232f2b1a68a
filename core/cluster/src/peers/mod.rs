//! Connections to other nodes: dialing, liveness and identity checks.
//!
//! The `dialer` decides where to connect, and the driver authenticates the connection. The
//! `handshake` then makes it one of the usable `links`, once the `rollback_check` has compared the
//! peer's data directory with what the `witness` remembers of it. A connection to a process with
//! this node's own id goes to `duplicate_id` instead. From then on, `status` says whether the link
//! works, and the `failure_detector` when the peer was last heard.

pub(crate) mod dialer;
pub(crate) mod duplicate_id;
pub(crate) mod failure_detector;
mod handshake;
pub(crate) mod links;
pub(crate) mod rollback_check;
pub(crate) mod seeds;
pub(crate) mod status;
pub(crate) mod witness;
