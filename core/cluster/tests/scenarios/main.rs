//! Scenarios with whole clusters that host nothing. Their databases exist only in the configuration.

// Lets Clippy treat the helpers as test code, which may unwrap.
#![cfg(test)]

/// Asserts that a value matches a pattern, and prints the value if it does not.
macro_rules! assert_matches {
    ($value:expr, $($pattern:tt)+) => {
        match &$value {
            $($pattern)+ => {}
            other => panic!("unexpected value: {other:?}"),
        }
    };
}

mod discovery;
mod duplicate_id;
mod failures;
mod helpers;
mod leave;
mod lifecycle;
mod merge;
mod rejoin;
mod releases;
#[path = "../../src/fixture/secret.rs"]
mod secret;
mod seeds;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use self::helpers::*;
use self::secret::Secret;
use self::world::{Machine, STEP, World};
use quorate_cluster::configuration::*;
use quorate_cluster::raft::ids::*;
use quorate_cluster::raft::marks::reaches;
use quorate_cluster::raft::storage::{Recovered, StorageOp};
use quorate_cluster::raft::time::Time;
use quorate_cluster::raft::{Entry, Payload, Raft};
use quorate_cluster::wire::{Hello, Packet, PeerInfo, StaleReason, encode_packet};
use quorate_cluster::*;
