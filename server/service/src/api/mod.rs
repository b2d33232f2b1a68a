//! JSON types shared by the HTTP handlers and the commands that call them.

pub mod activity;
pub mod admin;
pub mod backup;
pub mod cluster_stats;
pub mod confirmation;
pub mod copy_status;
pub mod databases;
mod fields;
pub mod maintenance;
pub mod node_info;
pub mod problems;
pub mod settings;
pub mod sql;
pub mod summary;
pub mod timelines;
pub mod usage;
pub mod users;
pub mod version;
pub mod view;
