//! The shards that this node holds, and the routing of SQL requests to them.

pub(crate) mod availability;
pub(crate) mod backups;
pub(crate) mod cleanup;
pub(crate) mod direct_reads;
pub(crate) mod duties;
mod hosting;
pub(crate) mod imports;
pub(super) mod known_owners;
pub(crate) mod loads;
pub(super) mod local_reads;
pub(crate) mod owner_commands;
pub(crate) mod pending;
mod policy;
pub(crate) mod registry;
pub(crate) mod release;
pub(crate) mod sql_router;
pub(crate) mod sqlite_versions;
pub(crate) mod stuck;
