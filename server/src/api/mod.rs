//! JSON types shared by the HTTP handlers and the commands that call them.

pub(crate) mod cluster_stats;
pub(crate) mod copy_status;
pub(crate) mod db_config_json;
pub(crate) mod view;
