//! Probe writes. In the fault-free phase, every shard with a quorum must accept a write through
//! every node.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::sql::{Op, Reply, Request, RequestError, Statements};
use quorate_node::{ClusterId, LogId};

use super::World;
use super::clients::PendingRequest;
use super::workload::{append, create_table};
use crate::checks::ShardKey;
use crate::checks::workloads::{APPENDS, Operation};
use crate::counts::{Count, Counts};
use crate::outcome::{CheckResult, Violation};

/// A probe write: the host to send it through, and the target shard.
pub(crate) type Probe = (usize, ClusterId, LogId);

#[derive(Clone, Debug)]
enum ProbeState {
    /// The request with this id has not been answered.
    Pending(u64),
    /// The last attempt failed for this reason and will be retried.
    Failed(String),
    /// The probe's write has succeeded.
    Done,
}

/// The state of all probe writes.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    all: BTreeMap<Probe, ProbeState>,
    /// Per shard, the id of the request that creates the probe table, or `None` once the table
    /// exists.
    tables: BTreeMap<ShardKey, Option<u64>>,
}

impl Probes {
    pub(super) fn has_succeeded(&self, probe: &Probe) -> bool {
        matches!(self.all.get(probe), Some(ProbeState::Done))
    }

    /// Makes a probe that has succeeded due again.
    pub(super) fn repeat(&mut self, probe: &Probe) {
        if self.has_succeeded(probe) {
            self.all.remove(probe);
        }
    }

    pub(super) fn on_probe_reply(
        &mut self,
        counts: &mut Counts,
        host: usize,
        request: &PendingRequest,
        reply: &Reply,
    ) {
        let record = &request.record;
        if matches!(record.operation, Operation::Restore(_)) {
            return;
        }
        // A restore may have replaced the content with a file that lacks the table.
        if let Reply::Failed(RequestError::Sql(error)) = reply
            && error.message.starts_with("no such table")
        {
            self.tables.remove(&(record.cluster, record.log));
        }
        let probe = (host, record.cluster, record.log);
        if record.operation == Operation::CreateTable(APPENDS) {
            let table_exists = match reply {
                Reply::Done { .. } => true,
                Reply::Failed(RequestError::Sql(error)) => error.message.contains("already exists"),
                _ => false,
            };
            if table_exists {
                self.tables.insert((record.cluster, record.log), None);
            }
            let reason = format!("only the table creation was attempted: {reply:?}");
            self.all.insert(probe, ProbeState::Failed(reason));
            return;
        }
        let state = match reply {
            Reply::Done { .. } => {
                counts.add(Count::Probes);
                ProbeState::Done
            }
            Reply::Failed(error) => ProbeState::Failed(error.to_string()),
            _ => ProbeState::Failed("unexpected reply type".to_owned()),
        };
        self.all.insert(probe, state);
    }
}

impl World {
    /// Sends the probes that have not succeeded yet and returns a description of each.
    pub(super) fn run_probes(&mut self, wanted: &[Probe]) -> Result<Vec<String>, Violation> {
        for probe in wanted {
            let (host, cluster, log) = *probe;
            match self.probes.all.get(probe) {
                Some(ProbeState::Done) => continue,
                Some(ProbeState::Pending(id)) if !self.is_lost(*id) => continue,
                _ => {}
            }
            self.send_probe(host, cluster, log)?;
        }
        let unfinished = wanted.iter().filter_map(|probe| match self.probes.all.get(probe) {
            Some(ProbeState::Done) => None,
            Some(ProbeState::Failed(reason)) => {
                Some(format!("host {} {:?}: {reason}", probe.0, probe.2))
            }
            _ => Some(format!("host {} {:?}: no reply", probe.0, probe.2)),
        });
        Ok(unfinished.collect())
    }

    /// The time that a write gets after a failure, in order to reach the followers. With tiny
    /// chunks and appends, that is a round trip for every few bytes.
    pub(super) fn retry_time(&self, has_failed: bool) -> Duration {
        /// The size of an insert together with the upkeep of a change feed.
        const BYTES: usize = 320;
        let plan = match &self.plan.databases {
            Some(plan) if has_failed => plan,
            _ => return Duration::ZERO,
        };
        let entries = BYTES / plan.limits.run_chunk_bytes;
        let available = self.plan.limits.uncommitted_max.min(plan.limits.run_chunks_in_flight_max);
        Duration::from_nanos(self.replication_time(entries as u64, available))
    }

    fn send_probe(&mut self, host: usize, cluster: ClusterId, log: LogId) -> CheckResult {
        let config = self.config_at(host);
        let Some(shard) = config.and_then(|config| config.shard_of(log)) else {
            return Ok(());
        };
        let (database, shard) = (shard.database_name.to_owned(), Some(shard.name.to_owned()));
        let key = (cluster, log);
        let (operation, statements) = match self.probes.tables.get(&key).copied() {
            Some(Some(id)) if !self.is_lost(id) => return Ok(()),
            None | Some(Some(_)) => {
                self.probes.tables.insert(key, Some(self.clients.peek_next()));
                create_table(APPENDS)
            }
            Some(None) => append(self.clients.unique()),
        };
        let transaction = Statements::new(statements);
        let has_failed =
            matches!(self.probes.all.get(&(host, cluster, log)), Some(ProbeState::Failed(_)));
        let timeout = Duration::from_secs(3).max(self.retry_time(has_failed));
        let request = Request { database, shard, op: Op::Write, transaction, timeout };
        let id = self.clients.peek_next();
        self.probes.all.insert((host, cluster, log), ProbeState::Pending(id));
        let actual_id = self.submit_request(host, None, (cluster, log), operation, request)?;
        assert_eq!(actual_id, id, "the request has the predicted id");
        Ok(())
    }
}
