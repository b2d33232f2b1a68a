//! Reads that run on the thread of their client, as the node's permits allow.
//!
//! Time passes between the check of the permit and the query, so that writes, restores and changes
//! of owner fall in between. The reply is checked like any other.

use std::time::Duration;

use quorate_node::DirectRead;
use quorate_node::configuration::ShardQueries as _;
use quorate_node::engine::Work;
use quorate_node::sql::{Consistency, Op, Request, Statements};
use quorate_node::{CommandId, Input, LogId, Output};

use super::fresh_reads::has_linearizable_reads;
use super::{ProcessId, SimEvent, World};
use crate::checks::ShardKey;
use crate::counts::Count;
use crate::outcome::{CheckResult, ensure};

/// The longest that the client's thread is delayed, in nanoseconds.
pub(super) const DELAY_MAX: u64 = 5_000_000;

/// An admitted read that has not run yet.
#[derive(Clone, Debug)]
pub(crate) struct PendingDirectRead {
    id: CommandId,
    request: Request<Work>,
    read: DirectRead,
}

impl World {
    /// Passes a client's request to a node, or runs it directly if it is admitted.
    pub(super) fn deliver_sql(
        &mut self,
        host: usize,
        id: CommandId,
        request: Request<Work>,
    ) -> CheckResult {
        self.note_transaction_step(host, &request);
        if self.start_direct_step(host, id, &request)? {
            return Ok(());
        }
        let state = &self.hosts[host];
        let read = match state.permits.admit(state.clock.local(self.now), &request) {
            // The driver may always decline, for example if it has no open connection.
            Some(read) if !state.paused && self.rng.engine.one_in(2) => read,
            _ => return self.deliver(host, Input::Sql { id, request }, false),
        };
        let shard = self.config_at(host).and_then(|it| it.shard_of(read.log()));
        let needs_quorum = request.op.consistency().is_some_and(|level| {
            !level.can_use_any_copy()
                || level.follows_owner() && shard.is_some_and(has_linearizable_reads)
        });
        ensure(!needs_quorum, "leadership-not-confirmed", || {
            format!(
                "host {host} lets {:?} bypass the node, although it is linearizable",
                request.op
            )
        })?;
        let (at, process) = (self.now + self.rng.engine.below(DELAY_MAX), self.process_of(host));
        let read = Box::new(PendingDirectRead { id, request, read });
        self.queue.push(at, SimEvent::DirectRead { process, read });
        Ok(())
    }

    /// Checks the permits for a shard after a reply, if several nodes believe that they own it.
    pub(super) fn check_rival_permits(&self, (cluster, log): ShardKey) -> CheckResult {
        let mut owners = (0..self.hosts.len()).filter(|host| {
            self.hosts[*host].leaderships.contains_key(&log)
                && self.config_at(*host).is_some_and(|it| it.cluster == cluster)
        });
        match owners.clone().count() {
            0 | 1 => Ok(()),
            _ => owners.try_for_each(|host| self.check_permit(host, log)),
        }
    }

    /// Checks a permit, whether or not a client uses it in time.
    /// Reports `stale-read-permitted` if it admits a default read that may miss an acknowledged write.
    pub(super) fn check_permit(&self, host: usize, log: LogId) -> CheckResult {
        let listed = self.config_at(host).and_then(|config| config.shard_of(log));
        let Some(shard) = listed.filter(|it| it.read_your_writes()) else { return Ok(()) };
        let acknowledged = self.checks.shard_progress(shard.config.cluster, log).acknowledged;
        let request = Request {
            database: shard.database_name.to_owned(),
            shard: Some(shard.name.to_owned()),
            op: Op::Read(Consistency::AsConfigured),
            transaction: Statements::new(Vec::new()).into(),
            timeout: Duration::ZERO,
        };
        let now = self.hosts[host].clock.local(self.now);
        let Some(read) = self.hosts[host].permits.admit(now, &request) else { return Ok(()) };
        ensure(read.at_least >= acknowledged, "stale-read-permitted", || {
            format!("host {host} admits {read:?}, but entry {acknowledged} has been acknowledged")
        })
    }

    pub(super) fn complete_direct_read(
        &mut self,
        ProcessId { host, .. }: ProcessId,
        PendingDirectRead { id, request, read }: PendingDirectRead,
    ) -> CheckResult {
        if self.crash_if_fatal(host, std::slice::from_ref(&request.transaction))? {
            return Ok(());
        }
        let (state, log) = (&self.hosts[host], read.log());
        let can_read = !state.paused && state.engines_hang_until <= self.now;
        let dir = if can_read { state.dir } else { None };
        let open = self.open_generation(host, log);
        let response = dir.and_then(|dir| {
            self.with_volume(dir, |it, context| {
                it.read_directly(open, (read, &request.transaction), context)
            })
        });
        let Some(response) = response else {
            return self.deliver(host, Input::Sql { id, request }, false);
        };
        self.fingerprint.word(0x480 + host as u64);
        self.counts.add(Count::DirectReads);
        self.execute_output(host, Output::SqlReply { id, response }, false)?;
        self.run_deferred_checks(host, true)
    }
}
