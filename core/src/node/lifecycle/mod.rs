//! How a node finds, joins and leaves a cluster, and how clusters merge.

pub(crate) mod conflict;
pub(crate) mod damage;
pub(crate) mod discovery;
pub(crate) mod import;
pub(crate) mod join;
pub(crate) mod leave;
pub(crate) mod merge;
