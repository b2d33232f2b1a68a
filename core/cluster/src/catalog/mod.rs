//! The databases of a cluster, their shards, and the servers that keep a copy of each.
//!
//! The catalog is part of the [`Configuration`](crate::configuration::Configuration). It does not know
//! how servers find, join or leave the cluster, nor what a database contains.
//!
//! | Files | Contents |
//! |---|---|
//! | `database`, `database_map`, `rules`, `shard_ref` | The types |
//! | `validation`, `changes`, `loading` | Creating, changing and dropping a database |
//! | `placement`, `votes` | Which servers have a copy, and which moves are safe |
//! | `bootstrap`, `shard_recovery` | Starting a shard's log, and replacing one that has lost its quorum |
//! | `reservation`, `import`, `archiving` | The commands that move databases into another cluster |
//! | `hosted_logs` | All that the lifecycle may ask of the catalog |

pub(crate) mod archiving;
pub(crate) mod bootstrap;
pub(crate) mod changes;
pub(crate) mod database;
pub(crate) mod database_map;
mod hosted_logs;
pub(crate) mod import;
pub(crate) mod loading;
pub(crate) mod placement;
pub(crate) mod reservation;
pub(crate) mod rules;
pub(crate) mod shard_recovery;
pub(crate) mod shard_ref;
#[cfg(test)]
mod tests;
pub(crate) mod validation;
pub(crate) mod votes;
