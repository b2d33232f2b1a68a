//! Tests of a shard's copies in a deterministic harness. The network, disks and engines advance
//! only when a test or a seeded schedule tells them to.

mod explore;
mod faults;
mod interactive;
mod ownership;
mod quorums;
mod reads;
mod retain;
mod sessions;
mod silence;
mod verify;
mod world;
mod writes;
