//! Reads, and steps of transactions, that do not pass through the node.
//!
//! The node publishes which copies may be read, and from which position. A driver keeps these
//! [`ReadPermits`] where any thread can see them, and runs a read that they admit on the thread
//! that received it. Every other read, and every direct read that does not succeed, is delivered as
//! [`Input::Sql`](crate::Input::Sql), so that only the router waits, retries or reports errors.
//!
//! [`Output::Permit`] precedes all other outputs of its input. A permit therefore covers a write
//! before the write is acknowledged, and is withdrawn before its copy is closed or replaced. A
//! node that is paused withdraws nothing, so the right to serve default reads also ends with a lease.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::sql_router::{contact, resolve_consistency};
use crate::Output;
use crate::configuration::{Configuration, MAIN};
use crate::engine::Work;
use crate::ids::{LogId, NodeId};
use crate::shard::{DirectRead, DirectStep, ReadPermit, RequestId, ShardRequest, shard_id};
use crate::sql::{Op, Request};
use crate::time::Time;
use crate::{ClusterVersion, LocalPermit, PermitUpdate};

/// The ids of direct steps start here. The router's own stay below it.
const FIRST_STEP_ID: u64 = 1 << 48;

/// The reads that a node allows its driver to run by itself. Initially there are none.
#[derive(Default, Debug)]
pub struct ReadPermits {
    configuration: Option<Arc<Configuration>>,
    copies: BTreeMap<LogId, ReadPermit>,
    answers: BTreeMap<NodeId, (u64, Time)>,
    contact_end: Time,
}

impl ReadPermits {
    /// Applies an [`Output::Permit`]. This must be visible to all threads before the next output is
    /// executed.
    pub fn apply(&mut self, update: PermitUpdate) {
        match update {
            PermitUpdate::Configuration(configuration) => self.configuration = configuration,
            PermitUpdate::Copy(log, Some(permit)) => _ = self.copies.insert(log, permit),
            PermitUpdate::Copy(log, None) => _ = self.copies.remove(&log),
            PermitUpdate::Answer(peer, answer) => _ = self.answers.insert(peer, answer),
            PermitUpdate::Contact(end) => self.contact_end = end,
            PermitUpdate::Local(..) => {}
        }
    }

    /// Whether the node has heard from the coordinator recently enough to rely on its list of users.
    #[must_use]
    pub fn has_contact(&self, now: Time) -> bool {
        now < self.contact_end
    }

    /// Admits `request` if it is a read that the local copy can serve without waiting. `now` is a
    /// reading of the node's clock from after the request has arrived.
    #[must_use]
    pub fn admit(&self, now: Time, request: &Request<Work>) -> Option<DirectRead> {
        let (Op::Read(consistency) | Op::ReadFeed(consistency, _)) = request.op else {
            return None;
        };
        // Only the router knows whether a request with suspects may run.
        if request.transaction.suspects.as_ref().is_some_and(|it| !it.is_empty()) {
            return None;
        }
        let name = request.shard.as_deref().unwrap_or(MAIN);
        let shard = self.configuration.as_ref()?.shard(&request.database, name)?;
        super::loads::check_loaded(shard.config, &request.database).ok()?;
        let permit = self.copies.get(&shard.shard.log)?;
        let consistency = resolve_consistency(shard, consistency, &request.transaction).ok()?;
        let is_current = permit.is_current(now, &self.answers);
        if !is_current
            && !self.has_contact(now)
            && contact::is_required(shard, &request.op, &request.transaction)
        {
            return None;
        }
        let at_least = permit.position_for(consistency, is_current)?.index;
        Some(DirectRead { shard: shard_id(shard), epoch: permit.epoch(), at_least })
    }

    /// Starts `request` if it is a step of a transaction that is idle in a workspace of this node. `number`
    /// returns one that it has not returned before in this process.
    #[must_use]
    pub fn start_step(
        &self,
        now: Time,
        request: &Request<Work>,
        number: impl FnOnce() -> u64,
    ) -> Option<Box<DirectStep>> {
        let Request { database, shard, op: op @ Op::Step(id, _), transaction, timeout } = request
        else {
            return None;
        };
        let table = self.copies.get(&id.shard.log)?.table.as_ref()?;
        let config = self.configuration.as_ref()?;
        let shard = config.shard(database, shard.as_deref().unwrap_or(MAIN))?;
        // The router refuses or changes any other.
        let is_plain = shard_id(shard) == id.shard
            && id.user == transaction.user()
            && config.cluster_version >= ClusterVersion::SAFE_DEFAULTS
            && super::loads::check_loaded(config, database).is_ok()
            && transaction.suspects.as_ref().is_none_or(|it| it.is_empty());
        let request = is_plain.then(|| ShardRequest {
            id: RequestId(FIRST_STEP_ID + number()),
            op: op.clone(),
            transaction: transaction.clone(),
            deadline: now + *timeout,
            arrived: now,
        })?;
        table.start(*id, request)
    }
}

/// Tells the driver how the permits have changed during an input.
#[derive(Default, Debug)]
pub(crate) struct PermitPublisher {
    /// The driver's permits after it has applied `updates`.
    permits: ReadPermits,
    updates: Vec<PermitUpdate>,
}

impl PermitPublisher {
    /// Records the current permit of a copy.
    pub(crate) fn set(&mut self, log: LogId, permit: Option<ReadPermit>) {
        if self.permits.copies.get(&log) != permit.as_ref() {
            self.update(PermitUpdate::Copy(log, permit));
        }
    }

    /// Records the last shared heartbeat that `peer` has answered.
    pub(crate) fn set_answer(&mut self, peer: NodeId, answer: (u64, Time)) {
        self.update(PermitUpdate::Answer(peer, answer));
    }

    /// Records until when this node counts as [in contact](contact) with its cluster.
    pub(crate) fn set_contact(&mut self, end: Time) {
        if self.permits.contact_end != end {
            self.update(PermitUpdate::Contact(end));
        }
    }

    /// Records a change to the permit for other processes.
    pub(crate) fn set_local(&mut self, database: &str, permit: Option<LocalPermit>) {
        self.updates.push(PermitUpdate::Local(database.to_owned(), permit.map(Box::new)));
    }

    /// Ends an input: puts its updates before its other outputs. `serving` is the configuration if
    /// the node accepts requests.
    pub(crate) fn publish(
        &mut self,
        serving: Option<&Arc<Configuration>>,
        out: &mut VecDeque<Output>,
    ) {
        if self.permits.configuration.as_ref().map(Arc::as_ptr) != serving.map(Arc::as_ptr) {
            self.update(PermitUpdate::Configuration(serving.cloned()));
        }
        while let Some(update) = self.updates.pop() {
            out.push_front(Output::Permit(update));
        }
    }

    fn update(&mut self, update: PermitUpdate) {
        self.permits.apply(update.clone());
        self.updates.push(update);
    }
}
