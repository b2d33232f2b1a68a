//! The harness for tests that run real `quorate` processes.
//!
//! ```no_run
//! use quorate_tests::Lab;
//!
//! let lab = Lab::loopback();
//! let mut nodes = lab.nodes(3);
//! nodes.iter_mut().for_each(|n| n.start());
//! lab.await_cluster(&nodes);
//! nodes[2].kill();
//! ```
//!
//! Except with [`Lab::unprivileged`], nodes run in isolated network namespaces. That requires root
//! and iproute2; without them a test fails instead of being skipped. Dropping a lab stops its
//! processes and removes its namespaces, and the next run cleans up after a killed test. A test
//! that hangs aborts its process after 15 minutes and reports its child processes and logs.

pub mod binary;
pub mod drivers;
mod http_client;
mod lab;
mod net;
mod node;
mod proxy;
mod pty;
mod resource_usage;
mod view;
mod wait;
mod watchdog;

pub use binary::quorate;
pub use http_client::HttpClient;
pub use lab::{Lab, check_converged, hazelcast_xml};
pub use node::Node;
pub use proxy::{Proxy, exchange};
pub use pty::Pty;
pub use resource_usage::{ResourceUsage, resident_kb, system_busy_us};
pub use view::{Server, View};
pub use wait::{StopOnDrop, eventually, holds_for, measure};
pub use watchdog::Watchdog;
