//! Captures the effects of transactions at the owner and applies them to other copies.

pub(crate) mod alter_column;
pub(crate) mod apply;
pub(crate) mod capture;
pub(crate) mod catalog;
pub(crate) mod chunks;
pub(crate) mod declare;
pub(crate) mod effects;
pub(crate) mod expressions;
pub(crate) mod fts_merge;
pub(crate) mod hash;
pub(crate) mod normalize;
pub mod outline;
pub(crate) mod schema;
pub(crate) mod sequences;
pub(crate) mod spool;
pub(crate) mod tables;
pub(crate) mod virtual_tables;
