//! Comparisons and restores: operator commands whose replies are checked like those of requests.

use std::time::Duration;

use quorate_node::ClusterError;
use quorate_node::sql::{Position, Reply, RequestError};
use quorate_node::{Command, CommandError, CommandId, CommandReply, Input};

use super::World;
use super::outputs::DeferredCheck;
use crate::checks::ShardKey;
use crate::checks::workloads::Operation;
use crate::counts::Count;
use crate::outcome::{CheckResult, Violation};
use crate::trace::trace_event;
use crate::view::{RequestOutcome, RequestRef, TraceEvent};

/// Added to a request's id to make the command's id, which separates it from other commands.
const ID_OFFSET: u64 = 1 << 40;

pub(super) fn is_owner_command(id: CommandId) -> bool {
    id.0 >= ID_OFFSET
}

/// A completed restore, as the write that it is to the checks.
pub(super) fn restore_as_write(at: Position) -> Reply {
    Reply::Done { at, rows: Vec::new() }
}

impl World {
    /// Submits a comparison or restore to a node and returns its request id.
    pub(super) fn submit_owner_command(
        &mut self,
        (host, client): (usize, Option<usize>),
        shard: ShardKey,
        operation: Operation,
        (command, timeout): (Command, Duration),
    ) -> Result<u64, Violation> {
        let pending = self.pending_request((host, client), shard, operation, (None, timeout));
        let id = self.record_request(host, pending);
        self.deliver(host, Input::Command { id: CommandId(id + ID_OFFSET), command }, false)?;
        Ok(id)
    }

    pub(super) fn on_owner_command_reply(
        &mut self,
        host: usize,
        id: CommandId,
        reply: &CommandReply,
    ) -> CheckResult {
        let id = id.0 - ID_OFFSET;
        self.imports.on_reply(id, reply);
        let unexpected = || {
            let detail = format!("host {host} replies to request {id} with {reply:?}");
            Violation::new("unexpected-reply", detail)
        };
        let as_write = match reply {
            CommandReply::Compared { copies } => {
                let event = TraceEvent::Response(RequestRef::Request(id), RequestOutcome::Done);
                trace_event!(self, event, "host {host} replies to {id}: {reply:?}");
                let process = self.process_of(host);
                let request = self.clients.requests.remove(&id).filter(|request| {
                    request.process == process && request.record.operation == Operation::Compare
                });
                let request = request.ok_or_else(unexpected)?;
                self.counts.add(Count::Comparisons);
                self.defer(DeferredCheck::Comparison(Box::new(request.record), copies.clone()));
                if let Some(client) = request.client {
                    self.clients.all[client].pending_request = None;
                }
                return Ok(());
            }
            CommandReply::Restored { at, .. } => restore_as_write(*at),
            CommandReply::Failed(CommandError::Shard(error)) => Reply::Failed(error.clone()),
            // These promise that nothing was changed.
            CommandReply::Failed(
                error @ (CommandError::Restoring
                | CommandError::NotStaged(_)
                | CommandError::Cluster(ClusterError::Busy)),
            ) => Reply::Failed(RequestError::Unavailable(error.to_string())),
            _ => return Err(unexpected()),
        };
        self.on_sql_reply(host, CommandId(id), &as_write.into())
    }
}
