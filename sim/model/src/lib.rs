//! Checks every state of small [`quorate_raft`] clusters with `stateright`, and knows nothing above
//! Raft.
//!
//! The simulator samples a few paths through large clusters; this crate explores every path through
//! small ones. A [`World`] bounds how often each kind of event may occur. Within those bounds
//! events happen in any order, and every [`Invariant`] must hold after each transition.
//!
//! # Assumptions
//!
//! * **Network.** A message may arrive at any later time, in any order, repeatedly or never. The
//!   network is therefore the set of all messages ever sent, and loss and duplication need no
//!   transitions of their own. Messages that their receiver will always ignore are dropped
//!   ([`network`]).
//! * **Disks.** Writes become durable in order: immediately, or at any later point in worlds with
//!   slow disks. A crash keeps any prefix of the pending operations. A crashed node restarts in the
//!   same transition, because one that stays down is indistinguishable from one that receives no
//!   messages.
//! * **Time.** The clock is frozen. Timeouts are explicit transitions, and lease expiry is chosen
//!   per delivery. Any timer may fire at any moment, so deadlines and the RNG are not part of a
//!   state.
//! * **State identity.** States with equal 64-bit hashes are treated as the same. With 100 million
//!   states, the chance of any collision is about 1 in 4,000.
//!
//! External snapshot data, compaction, snapshots, corrupt disks and reads are not modelled. Instead
//! of the stall timer, a heartbeat reply from a lagging follower marks its unacknowledged entries
//! as lost.
#![forbid(unsafe_code)]

mod cluster;
mod history;
mod invariants;
pub mod network;
mod noop_cache;
mod quorums;
mod search;
mod show;
mod state;
mod steps;
mod world;
mod worlds;

pub use cluster::{Cluster, Transition};
pub use invariants::{Invariant, Mark, Violation};
pub use search::{SearchOptions, SearchReport, search};
pub use state::{Host, State};
pub use world::{Budget, Disk, World};
