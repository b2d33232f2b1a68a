//! Opens, syncs, inspects and copies database files.

pub(crate) mod adopt;
pub(crate) mod builder;
mod convert;
pub(crate) mod integrity;
pub(crate) mod open;
mod pacer;
pub(crate) mod pinned;
pub(crate) mod pins;
pub(crate) mod purge;
pub(super) mod read_ahead;
pub(super) mod reindex;
pub(crate) mod snapshot;
pub(crate) mod sync;
pub(crate) mod temp;
pub(crate) mod user_tables;
pub(crate) mod view;
pub(crate) mod wal;
mod wal_limit;
