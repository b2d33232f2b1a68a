//! Tests of configuration commands and membership planning.

mod host;
pub(crate) mod invariants;
mod membership;
mod recorded;
mod transitions;

pub(crate) use std::collections::BTreeSet;

pub(crate) use super::*;
pub(crate) use crate::configuration::CopyUpdate;
pub(crate) use crate::fixture::Secret;
pub(crate) use crate::fixture::commands::{apply, problems, *};
pub(crate) use crate::ids::{ClusterId, ConfigVersion, DatabaseId, Incarnation, LogId, NodeId};
