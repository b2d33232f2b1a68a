//! A running node: its listeners, protocols and access rules. It knows nothing of commands, terminals or
//! signals, so a program can embed it. It installs no logger or allocator, and never exits the process.
//!
//! ```
//! use quorate_service::{Node, Settings};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let node = Node::start(Settings::standalone()).await?;
//! let client = node.client("test").await?;
//! assert_eq!(client.fetch_one::<(i64,)>("SELECT 6 * 7", ()).await?, (42,));
//! node.stop().await?;
//! # Ok(())
//! # }
//! ```
#![forbid(unsafe_code)]
#![allow(
    rustdoc::private_intra_doc_links,
    reason = "the hidden modules are documented for contributors"
)]

mod blob_text;
mod clock;
mod counted;
mod error;
mod own_defaults;
mod secret_file;
#[cfg(test)]
mod test_support;
mod web;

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
pub mod postgres;
#[doc(hidden)]
pub mod proxy;
#[doc(hidden)]
pub mod random;
#[doc(hidden)]
pub mod shutdown;
#[doc(hidden)]
pub mod timeouts;
#[doc(hidden)]
pub mod undo;

pub use quorate_client as client;
pub use quorate_config::{PublicAddress, Secret};

pub use self::error::Error;
#[doc(inline)]
pub use self::{
    admission::RequestSizeArgs,
    listener::Listen,
    node::{BackupArgs, LocalReadArgs, Membership, Node, Role, Settings, Strategy},
    timeouts::{ClientTimeouts, NodeTimeouts},
};
