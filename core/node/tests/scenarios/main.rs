//! Tests of complete nodes in a deterministic, fault-free environment.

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

mod activity;
mod backups;
mod barrier;
mod clients;
mod concurrent;
mod conditions;
mod conflicts;
mod copies;
mod corrupt_logs;
mod crashes;
mod databases;
mod deferred;
mod departures;
mod direct_reads;
mod direct_steps;
mod duplicate_id;
mod failures;
mod forwarding;
mod fresh_reads;
mod generated_ids;
mod health;
mod helpers;
mod heuristics;
mod idle;
mod idle_shards;
mod import;
mod integrity;
mod interactive;
mod layouts;
mod leases;
mod leave;
mod loads;
mod local_peers;
mod merge;
mod outdated;
mod ownership;
mod placement;
mod progress;
mod readiness;
mod recovery;
mod restore;
mod resume;
mod shard_moves;
mod snapshot_reads;
mod space;
mod spools;
mod sqlite_versions;
mod stats;
mod stuck;
mod suspects;
mod votes;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use self::helpers::*;
use self::world::{ArchivedDirs, Machine, STEP, World};
use quorate_node::configuration::*;
use quorate_node::engine::SqliteVersion;
use quorate_node::engine::memory::MemoryEngine;
use quorate_node::engine::{Engine, Fault, SqlLimits, Work};
use quorate_node::marks::reaches;
use quorate_node::probe::{Probe, Tamper};
use quorate_node::raft::{Raft, Snapshot};
use quorate_node::shard::{HashResult, HashUnavailable, ShardLimits, Upload};
use quorate_node::sql::{
    Consistency, ConsistencyToken, IdempotencyKey, Op, Position, Reply, RequestError, Statement,
    TransactionId, TransactionKey, TransactionMode, Value,
};
use quorate_node::stats::{NodeStats, OwnedShard, StatsUnavailable};
use quorate_node::transfer::{CopyReport, CopyState};
use quorate_node::wire::{BarrierScope, ClusterPacket, Packet, StaleReason, encode_packet};
use quorate_node::*;
use quorate_node::{ClusterError, ClusterEvent, ClusterInput};
use quorate_node::{Recovered, Time};
