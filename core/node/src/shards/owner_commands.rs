//! Takes operator commands to the owner of a shard, and retries them when that is safe.

use std::collections::BTreeMap;
use std::time::Duration;

use super::availability;
use crate::backup::SnapshotFailure;
use crate::context::Context;
use crate::ids::{CommandId, LinkId, LogId, NodeId};
use crate::sql::{RequestError, ShardId};
use crate::time::Time;
use crate::wire::{OwnerOutcome, OwnerTask, Packet};
use crate::{CommandError, CommandReply};

/// The retry interval for a command that found no owner.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The origin of a task that this node executes as the owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Requester {
    /// The link to the node that has the command; `None` for this node.
    pub link: Option<LinkId>,
    /// The command's id on that node.
    pub id: u64,
}

/// The outcome of a task, and who waits for it.
pub(crate) type Completion = (Requester, OwnerOutcome);

/// A task for this node to execute.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Assignment {
    pub requester: Requester,
    pub log: LogId,
    pub task: OwnerTask,
    pub deadline: Time,
}

/// Where a command is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    /// It is sent to the owner at this time.
    Waiting(Time),
    /// It is at the owner behind this link, or at this node.
    Sent(Option<LinkId>),
}

#[derive(Clone, Copy, Debug)]
struct PendingCommand {
    shard: ShardId,
    task: OwnerTask,
    deadline: Time,
    progress: Progress,
    /// The owner according to the last redirect.
    owner_hint: Option<NodeId>,
    /// Since when the shard's quorum has been unreachable.
    quorum_lost_since: Option<Time>,
}

impl PendingCommand {
    fn due(&self) -> Option<Time> {
        match (self.progress, self.task) {
            (Progress::Waiting(at), _) => Some(at.min(self.deadline)),
            // These end by their deadline, and know whether anything was changed.
            (Progress::Sent(None), OwnerTask::Compare | OwnerTask::Restore(_)) => None,
            (Progress::Sent(_), _) => Some(self.deadline),
        }
    }

    /// The failure at the deadline.
    fn timeout(&self, cx: &Context) -> OwnerOutcome {
        match (self.progress, self.task) {
            (Progress::Waiting(_), _) => {
                availability::unavailability_error(cx, self.shard.log).into()
            }
            (_, OwnerTask::Compare) => RequestError::TimedOut.into(),
            (_, OwnerTask::Restore(_)) => RequestError::OutcomeUnknown.into(),
            (_, OwnerTask::BackupSnapshot) => {
                OwnerOutcome::BackupSnapshot(Err(SnapshotFailure::TimedOut))
            }
        }
    }

    /// The link to the owner, or to a server that may know it.
    fn link_to_owner(&self, cx: &Context) -> Option<LinkId> {
        cx.links.usable(availability::server_to_ask(cx, self.shard.log, self.owner_hint)?)
    }
}

/// The commands that were given to this node and that a shard's owner executes.
#[derive(Default, Debug)]
pub(crate) struct OwnerCommands {
    pending: BTreeMap<u64, PendingCommand>,
}

impl OwnerCommands {
    pub(crate) fn next(&self) -> Option<Time> {
        self.pending.values().filter_map(PendingCommand::due).min()
    }

    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Accepts a command. [`Self::drive`] sends it.
    pub(crate) fn start(
        &mut self,
        now: Time,
        id: CommandId,
        (shard, task): (ShardId, OwnerTask),
        timeout: Duration,
    ) {
        let command = PendingCommand {
            shard,
            task,
            deadline: now + timeout,
            progress: Progress::Waiting(now),
            owner_hint: None,
            quorum_lost_since: None,
        };
        self.pending.insert(id.0, command);
    }

    /// Sends or fails the commands that are due, and returns those that this node has to execute.
    /// Unless `has_backups`, a snapshot does not wait for an owner.
    pub(crate) fn drive(&mut self, cx: &mut Context, has_backups: bool) -> Vec<Assignment> {
        let mut assignments = Vec::new();
        self.pending.retain(|&id, command| {
            let is_link_lost = matches!(command.progress, Progress::Sent(Some(link))
                if !cx.links.all.contains_key(&link));
            if !is_link_lost && command.due().is_none_or(|due| cx.now < due) {
                return true;
            }
            let (log, task, deadline) = (command.shard.log, command.task, command.deadline);
            let is_snapshot = task == OwnerTask::BackupSnapshot;
            // A restore that may have reached the owner is not safe to repeat.
            let is_in_doubt = is_link_lost && matches!(task, OwnerTask::Restore(_));
            let failure = if cx.now >= deadline || is_in_doubt {
                command.timeout(cx)
            } else if cx.shards.shard(log).is_some_and(|shard| shard.log().is_leader()) {
                command.progress = Progress::Sent(None);
                let requester = Requester { link: None, id };
                assignments.push(Assignment { requester, log, task, deadline });
                return true;
            } else if is_snapshot && !has_backups && cx.shards.leader(log).is_none() {
                OwnerOutcome::BackupSnapshot(Err(SnapshotFailure::Disabled))
            } else if let Some(link) = command.link_to_owner(cx) {
                command.progress = Progress::Sent(Some(link));
                let left_ms = u32::try_from(deadline.since(cx.now).as_millis()).unwrap_or(u32::MAX);
                // The peer's timeout is shorter by a sixteenth, so that its reply arrives in time.
                let timeout_ms = (left_ms - left_ms / 16).max(1);
                cx.send_packet(link, &Packet::OwnerTask { id, log, task, timeout_ms });
                return true;
            } else if availability::has_lost_quorum(cx, log, &mut command.quorum_lost_since) {
                availability::unavailability_error(cx, log).into()
            } else {
                command.progress = Progress::Waiting(cx.now + RETRY_INTERVAL);
                return true;
            };
            cx.reply(CommandId(id), reply(task, failure));
            false
        });
        assignments
    }

    /// Handles an outcome that arrived on `link`, or from this node.
    pub(crate) fn on_outcome(
        &mut self,
        cx: &mut Context,
        Requester { link, id }: Requester,
        outcome: OwnerOutcome,
    ) {
        let sent = self.pending.get_mut(&id).filter(|c| c.progress == Progress::Sent(link));
        let Some(command) = sent else { return };
        // Nothing was executed, so look for the owner while there is time left.
        if let OwnerOutcome::Failed(RequestError::NotOwner { owner }) = outcome
            && cx.now < command.deadline
        {
            let is_news = owner.is_some() && owner != command.owner_hint;
            let delay = if is_news { Duration::ZERO } else { RETRY_INTERVAL };
            (command.owner_hint, command.progress) = (owner, Progress::Waiting(cx.now + delay));
            return;
        }
        let Some(command) = self.pending.remove(&id) else { return };
        cx.reply(CommandId(id), reply(command.task, outcome));
    }
}

fn reply(task: OwnerTask, outcome: OwnerOutcome) -> CommandReply {
    CommandReply::Failed(match outcome {
        OwnerOutcome::Compared(copies) => return CommandReply::Compared { copies },
        OwnerOutcome::Restored(log, at) => return CommandReply::Restored { log, at },
        OwnerOutcome::BackupSnapshot(Ok(name)) => return CommandReply::BackupSnapshot(name),
        OwnerOutcome::BackupSnapshot(Err(failure)) => failure.into(),
        OwnerOutcome::Restoring => CommandError::Restoring,
        OwnerOutcome::NotStaged(reason) => CommandError::NotStaged(reason),
        OwnerOutcome::Failed(_) if task == OwnerTask::BackupSnapshot => {
            SnapshotFailure::NoOwner.into()
        }
        OwnerOutcome::Failed(error) => error.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Output;
    use crate::fixture::Fixture;
    use crate::ids::{ClusterId, DatabaseId};
    use crate::shard::Upload;

    #[test]
    fn a_closed_link_leaves_a_restore_in_doubt_and_a_comparison_to_be_retried() {
        let (mut node, mut commands) = (Fixture::new(), OwnerCommands::default());
        let shard = ShardId { cluster: ClusterId(1), database: DatabaseId(1), log: LogId(1) };
        let restore = OwnerTask::Restore(Upload { node: NodeId(1), number: 1 });
        for (id, task) in [(1, restore), (2, OwnerTask::Compare)] {
            let now = node.context().now;
            commands.start(now, CommandId(id), (shard, task), Duration::from_secs(60));
            commands.pending.get_mut(&id).unwrap().progress = Progress::Sent(Some(LinkId(5)));
        }
        assert!(commands.drive(&mut node.context(), false).is_empty());
        let unknown = CommandReply::Failed(RequestError::OutcomeUnknown.into());
        assert!(matches!(&node.outputs()[..], [Output::Reply { reply, .. }] if *reply == unknown));
        assert!(matches!(commands.pending[&2].progress, Progress::Waiting(_)));
    }
}
