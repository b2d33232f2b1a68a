//! The lifecycle, one property a test, in a kind world.

mod admission;
mod bringing;
mod calm;
mod copies;
mod damaged;
mod databases;
mod doubtful;
mod finding;
mod interactive;
mod leaving;
mod lifecycle;
mod local_peers;
mod measuring;
mod merging;
mod moving;
mod prefixes;
mod readiness;
mod releases;
mod restore;
mod returning;
mod seeds;
mod snapshot_reads;
mod twin;
mod world;
