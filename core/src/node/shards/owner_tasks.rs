//! Connects operator commands for a shard's owner to the components that execute them.

use std::time::Duration;

use super::owner_commands::{Assignment, Completion};
use super::sql_router::shard_named;
use crate::configuration::{MAIN, Rejection};
use crate::engine::Pace;
use crate::ids::{CommandId, NodeId};
use crate::node::context::{context, view};
use crate::node::{CommandError, Node};
use crate::sql::{RequestError, ShardId};
use crate::wire::{OwnerOutcome, OwnerTask, Packet};

impl Node {
    /// Accepts a command for the owner of a shard.
    pub(crate) fn start_owner_command(
        &mut self,
        id: CommandId,
        (database, shard): (String, Option<String>),
        task: OwnerTask,
        timeout: Duration,
    ) -> Result<(), CommandError> {
        let is_snapshot = task == OwnerTask::BackupSnapshot;
        let target = match shard_named(view!(self), &database, shard.as_deref(), false) {
            Ok(target) => ShardId::of(target),
            Err(RequestError::UnknownDatabase { .. }) if is_snapshot => {
                return Err(Rejection::UnknownDatabase { name: database }.into());
            }
            Err(RequestError::UnknownShard { .. }) if is_snapshot => {
                let shard = shard.unwrap_or_else(|| MAIN.to_owned());
                return Err(Rejection::UnknownShard { database, shard }.into());
            }
            Err(error) => return Err(error.into()),
        };
        if self.owner_commands.len() >= self.config.node_limits.commands_max {
            return Err(CommandError::Busy);
        }
        self.owner_commands.start(self.now, id, (target, task), timeout);
        Ok(())
    }

    /// Sends the commands that are due, and advances the tasks of this node.
    pub(crate) fn run_owner_tasks(&mut self) {
        let has_backups = self.config.backup.is_some() || self.backups.reports().next().is_some();
        for assignment in self.owner_commands.drive(context!(self), has_backups) {
            self.start_owner_task(self.id(), assignment);
        }
        for log in self.restores.run_restores(context!(self)) {
            let done = self.restores.drive_restore(context!(self), &self.copies, log);
            self.complete_owner_tasks(done);
        }
        let compared = self.verifications.drive(context!(self));
        let stored = self.backups.finished_snapshots();
        self.complete_owner_tasks(compared.into_iter().chain(stored));
    }

    /// Starts a task from `sender`, which is this node or has to be a server of the cluster.
    pub(crate) fn start_owner_task(&mut self, sender: NodeId, assignment: Assignment) {
        let Assignment { requester, log, task, deadline } = assignment;
        let cx = context!(self);
        let is_allowed = requester.link.is_none() || cx.is_server(sender);
        let leads = cx.shards.shard(log).is_some_and(|shard| shard.log().is_leader());
        let started = match task {
            _ if !is_allowed || !leads => {
                let owner = cx.shards.leader(log).filter(|_| is_allowed);
                Err(RequestError::NotOwner { owner }.into())
            }
            OwnerTask::Compare => {
                let (reports, request) = (&self.copies.reports, Some((requester, deadline)));
                let began =
                    self.verifications.compare_copies(cx, reports, (log, Pace::Urgent), request);
                began.map_err(OwnerOutcome::from)
            }
            OwnerTask::Restore(upload) => {
                self.restores.restore(cx, requester, log, upload, deadline)
            }
            OwnerTask::BackupSnapshot => self.backups.request_snapshot(cx, requester, log),
        };
        self.complete_owner_tasks(started.err().map(|failure| (requester, failure)));
    }

    /// Reports outcomes to the nodes that have the commands.
    pub(crate) fn complete_owner_tasks(&mut self, done: impl IntoIterator<Item = Completion>) {
        for (requester, outcome) in done {
            match requester.link {
                None => self.on_owner_outcome((requester, outcome)),
                Some(link) if self.links.all.contains_key(&link) => {
                    self.send_packet(link, &Packet::OwnerOutcome { id: requester.id, outcome });
                }
                Some(_) => {}
            }
        }
    }

    /// Handles the outcome of one of this node's commands.
    pub(crate) fn on_owner_outcome(&mut self, (requester, outcome): Completion) {
        self.owner_commands.on_outcome(context!(self), requester, outcome);
    }
}
