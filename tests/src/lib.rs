//! The harness for tests that run real `quorate` processes, which it knows only from outside.
//!
//! ```no_run
//! use quorate_tests::Lab;
//!
//! let lab = Lab::loopback();
//! let mut nodes = lab.cluster(3);
//! nodes[0].run_ok(&["db", "create", "demo"]);
//! nodes[2].kill();
//! ```
//!
//! Except with [`Lab::unprivileged`], nodes run in isolated network namespaces. That requires root
//! and iproute2; without them a test fails instead of being skipped. Dropping a lab stops its
//! processes and removes its namespaces, and the next run cleans up after a killed test. A test
//! that hangs aborts its process after 15 minutes and reports its child processes and logs.
//!
//! Helpers panic, and so fail the test, if a wait times out or the environment fails: a program
//! cannot be built or started, or a file cannot be written. Those that return `Result<_, String>`
//! report a state that may pass, and can be polled with [`eventually`].

pub mod binary;
pub mod drivers;
pub mod faults;

mod cli;
mod damage;
mod demo;
mod files;
mod grammar;
mod http;
mod http_client;
mod lab;
#[cfg(test)]
mod mutants;
mod net;
mod node;
mod process;
mod proxy;
mod pty;
mod reference;
mod resource_usage;
mod s3_relay;
mod seaweedfs;
#[cfg(test)]
mod structure;
mod view;
mod wait;
mod watchdog;

// See the comment in `Cargo.toml`.
use num_traits as _;

pub use binary::{client_library, example, quorate, tool_path};
pub use cli::CheckOutput;
pub use damage::{Checksum, create_copy, damage_copy, edit_copy};
pub use demo::*;
pub use files::{SmallDisk, copy_dir, files_under, list_dir};
pub use grammar::Grammar;
pub use http::RESPONSE_TIMEOUT;
pub use http_client::HttpClient;
pub use lab::{Lab, check_converged, hazelcast_xml};
pub use node::{Node, log_field};
pub use process::{Piped, Process};
pub use proxy::{Proxy, exchange};
pub use pty::Pty;
pub use reference::{check_reference, markdown_table};
pub use resource_usage::{ResourceUsage, peak_resident_kb, resident_kb, system_busy_us};
pub use s3_relay::{S3Fault, S3Relay, S3Request};
pub use seaweedfs::{S3_SECRET, S3_VARIABLES, start_seaweedfs};
pub use view::{Server, View};
pub use wait::{Progress, Running, StopOnDrop, eventually, holds_for, measure, under_load};
pub use watchdog::Watchdog;
