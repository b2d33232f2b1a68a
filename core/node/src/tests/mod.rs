//! Tests of complete nodes in a deterministic, fault-free environment.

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
mod duplicate_id;
mod failures;
pub(super) mod fixture;
mod forwarding;
mod fresh_reads;
mod generated_ids;
mod health;
mod helpers;
mod idle;
mod idle_shards;
mod import;
mod integrity;
mod interactive;
mod layouts;
mod leases;
mod leave;
mod lifecycle;
mod loads;
mod local_peers;
mod merge;
mod outdated;
mod ownership;
mod placement;
mod progress;
mod readiness;
mod recovery;
mod rejoin;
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
use crate::configuration::*;
use crate::engine::SqliteVersion;
use crate::engine::memory::MemoryEngine;
use crate::engine::{Engine, Fault, SqlLimits, Work};
use crate::ids::*;
use crate::marks::reaches;
use crate::raft::{Raft, Snapshot};
use crate::shard::{HashResult, HashUnavailable, ShardLimits, Upload};
use crate::sql::{
    Consistency, ConsistencyToken, IdempotencyKey, Op, Position, Reply, RequestError, Statement,
    TransactionId, TransactionKey, TransactionMode, Value,
};
use crate::stats::{NodeStats, OwnedShard, StatsUnavailable};
use crate::transfer::{CopyReport, CopyState};
use crate::wire::{BarrierScope, ClusterPacket, Packet, StaleReason, encode_packet};
use crate::*;
use crate::{ClusterError, ClusterEvent, ClusterInput};
use crate::{Recovered, Time};
