//! Tests of a shard's copies in a deterministic harness. The network, disks and engines advance
//! only when a test or a seeded schedule tells them to.

mod compaction;
mod faults;
mod interactive;
mod ownership;
mod pending_commits;
mod quorums;
mod reads;
mod runs;
mod sessions;
mod stall_detector;
mod verify;
mod world;
mod write_waits;
mod writes;
