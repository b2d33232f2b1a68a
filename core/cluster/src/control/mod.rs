//! The control plane: the configuration log, its coordinator and operator commands.

mod apply;
mod commands;
pub(crate) mod config_log;
mod config_relay;
pub(crate) mod coordinator;
mod request_checks;
pub(crate) mod requests;
