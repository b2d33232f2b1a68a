//! Status, statistics and readiness reported to operators and peers.
//!
//! Everything that is wrong is a [`condition::Condition`] in one list, [`super::Node::conditions`].
//! `quorate status`, readiness, the metrics, the alert rules, the console and the playground all
//! derive from it, and know no individual cause.
//!
//! To add a condition:
//!
//! 1. Declare its data, code, severity and what it blocks in [`cause`].
//! 2. Write its message and next step in [`wording`].
//! 3. Push it in [`server_checks`] or [`shard_checks`]. Checks run twice a second, so keep those
//!    for a healthy shard cheap. Report only what this node knows: [`monitor`] sends it to the other
//!    servers. Whatever makes a shard refuse writes needs a condition whose subject is that shard.
//! 4. Add its code to the table in `docs/operations/monitoring.md`.

pub(crate) mod advice;
pub(crate) mod cause;
pub(crate) mod condition;
pub(crate) mod monitor;
pub(crate) mod readiness;
pub(crate) mod report;
mod server_checks;
mod shard_checks;
pub(crate) mod stats;
mod wording;
