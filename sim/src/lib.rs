//! Runs real [`quorate_node::Node`]s deterministically under injected faults, without a real socket,
//! file or clock.
//!
//! ```text
//! seed -> Plan (which faults exist, rates, hosts) -> schedule (faults in time) -> World -> Report
//! ```
//!
//! The world contains hosts (each with a clock, a data directory and a process), a network of
//! datagrams and streams, and a single event queue. After every event, the safety checks inspect
//! what was written, sent and committed. When the schedule ends, all faults are healed. If they
//! stayed within a budget, the nodes must then form one healthy cluster by a deadline. Otherwise
//! they must name what does not work.
//!
//! The simulator is single-threaded and uses neither the wall clock nor randomly ordered maps, so a
//! seed reproduces its run bit for bit.
#![forbid(unsafe_code)]

pub mod cli;
mod fingerprint;
mod liveness;
mod network;
mod queue;
mod run;
mod shrink;
pub mod trace;
mod world;

use quorate_sim_checks::{self as checks, counts, disk};
pub use quorate_sim_checks::{outcome, storage};
pub use quorate_sim_plan as plan;
use quorate_sim_trace::view;

pub use outcome::{Report, Violation};
pub use plan::addresses::address;
pub use run::{Options, run, run_plan, run_plan_on, run_plan_twice, run_twice};
