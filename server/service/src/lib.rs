//! A running node: its listeners, protocols and access rules. It knows nothing of commands, terminals or
//! signals.
#![forbid(unsafe_code)]

mod counted;
mod error;
mod own_defaults;
mod request_stats;
mod secret_file;
#[cfg(test)]
mod test_support;

// The commands of the `quorate` binary share these modules. They are not a stable interface.
#[doc(hidden)]
pub mod admission;
#[doc(hidden)]
pub mod advice;
#[doc(hidden)]
pub mod api;
#[doc(hidden)]
pub mod auth;
#[doc(hidden)]
pub mod changes;
#[doc(hidden)]
pub mod escape;
#[doc(hidden)]
pub mod gateway;
#[doc(hidden)]
pub mod hrana;
#[doc(hidden)]
pub mod http;
#[doc(hidden)]
pub mod listener;
#[doc(hidden)]
pub mod native;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod plaintext;
#[doc(hidden)]
pub mod proxy;
#[doc(hidden)]
pub mod random;
#[doc(hidden)]
pub mod shutdown;
#[doc(hidden)]
pub mod timeouts;

pub use self::error::Error;
pub use self::node::{Node, Settings};
