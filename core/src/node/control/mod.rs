//! The control plane: the configuration log, its coordinator and operator commands.

pub(crate) mod barrier;
pub(crate) mod config_log;
pub(crate) mod config_relay;
pub(crate) mod coordinator;
pub(crate) mod request_checks;
pub(crate) mod requests;
