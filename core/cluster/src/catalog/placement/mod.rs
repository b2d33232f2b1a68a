//! Chooses the servers that keep a copy of each shard.
//!
//! A database either lists its servers (`lists`) or asks for a number of copies (`by_count`). The
//! coordinator plans the latter step by step (`scheduler`), and gives up a new copy that makes no
//! progress (`arrivals`).

mod arrivals;
pub(crate) mod by_count;
pub(crate) mod lists;
pub(crate) mod scheduler;
