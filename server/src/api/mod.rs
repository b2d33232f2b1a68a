//! JSON types shared by the HTTP handlers and the commands that call them.

pub(crate) mod activity;
pub(crate) mod admin;
pub(crate) mod backup;
pub(crate) mod cluster_stats;
pub(crate) mod confirmation;
pub(crate) mod copy_status;
pub(crate) mod databases;
mod fields;
pub(crate) mod maintenance;
pub(crate) mod node_info;
pub(crate) mod settings;
pub(crate) mod sql;
pub(crate) mod timelines;
pub(crate) mod usage;
pub(crate) mod users;
pub(crate) mod version;
pub(crate) mod view;
