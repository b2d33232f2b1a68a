//! Scenarios with whole clusters that hold no databases.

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
mod seeds;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use self::helpers::*;
use self::world::{Machine, STEP, World};
use crate::configuration::*;
use crate::fixture::Secret;
use crate::ids::*;
use crate::marks::reaches;
use crate::raft::{Entry, Payload, Raft};
use crate::storage::{Recovered, StorageOp};
use crate::time::Time;
use crate::wire::{Hello, Packet, PeerInfo, StaleReason, encode_packet};
use crate::*;

impl Cluster {
    fn configuration(&self) -> Option<&Arc<Configuration>> {
        self.view().cluster_config
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        self.view().identity.known_cluster()
    }
}
