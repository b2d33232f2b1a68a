//! Tests of the catalog. They share the helpers of the configuration's tests.

mod bootstrap;
mod configure;
mod copies;
mod databases;
mod import;
mod ownership;
mod placement;
mod shard_membership;
mod sharded;

use crate::catalog::placement::by_count::StepKind;
use crate::configuration::tests::*;
