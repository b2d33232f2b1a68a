//! Tests of the Raft implementation.
//!
//! Most run on `net`, a deterministic simulated network that checks the safety invariants after
//! every step. `scenario` replays human-readable transcripts on it, and `explore` runs random
//! schedules.

mod checks;
mod election;
mod explore;
mod external_data;
mod liveness;
mod membership;
mod net;
mod quorum;
mod reads;
mod repair;
mod replication;
mod scenario;
mod show;
mod storage;
mod transfer;
mod window;
