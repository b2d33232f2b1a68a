//! Snapshots on request: forwards an operator's command to the shard's owner, and answers it there.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Backups, send};
use crate::backup::{BackupMessage, SnapshotFailure, SnapshotName, SnapshotTicket};
use crate::configuration::{MAIN, Rejection};
use crate::ids::{CommandId, LinkId, LogId, Term};
use crate::node::context::{Context, View};
use crate::node::{CommandError, Reply};
use crate::time::Time;

type Outcome = Result<SnapshotName, SnapshotFailure>;

/// Where a command is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    /// It is sent to the owner at this time.
    Waiting(Time),
    /// It is at the owner behind this link, or at this node.
    Sent(Option<LinkId>),
}

/// A command that was given to this node.
#[derive(Clone, Copy, Debug)]
struct SnapshotCommand {
    log: LogId,
    deadline: Time,
    progress: Progress,
}

/// A request for a snapshot of a shard that this node owns.
#[derive(Debug)]
struct Accepted {
    /// The link to the server with the command; `None` for this node.
    link: Option<LinkId>,
    id: u64,
    log: LogId,
    term: Term,
    ticket: SnapshotTicket,
}

/// The snapshots that operators wait for.
#[derive(Default, Debug)]
pub(super) struct SnapshotRequests {
    commands: BTreeMap<u64, SnapshotCommand>,
    accepted: Vec<Accepted>,
}

impl SnapshotRequests {
    pub(super) fn next(&self) -> Option<Time> {
        let due = |command: &SnapshotCommand| match command.progress {
            Progress::Waiting(at) => at.min(command.deadline),
            Progress::Sent(_) => command.deadline,
        };
        self.commands.values().map(due).min()
    }
}

impl Backups {
    /// Starts [`Command::BackupSnapshot`](crate::node::Command::BackupSnapshot).
    pub(crate) fn request_snapshot(
        &mut self,
        cx: &View,
        id: CommandId,
        (database, shard): (String, Option<String>),
        timeout: Duration,
    ) -> Result<(), CommandError> {
        let shard = shard.unwrap_or_else(|| MAIN.to_owned());
        let config = cx.cluster_config.filter(|config| config.databases.contains_key(&database));
        let Some(config) = config else {
            return Err(Rejection::UnknownDatabase { name: database }.into());
        };
        let Some(log) = config.shard(&database, &shard).map(|found| found.shard.log) else {
            return Err(Rejection::UnknownShard { database, shard }.into());
        };
        if self.requests.commands.len() >= cx.config.node_limits.commands_max {
            return Err(CommandError::Busy);
        }
        let (deadline, progress) = (cx.now + timeout, Progress::Waiting(cx.now));
        self.requests.commands.insert(id.0, SnapshotCommand { log, deadline, progress });
        Ok(())
    }

    /// Answers the requests whose outcome is known, and sends or fails the commands that are due.
    pub(super) fn drive_requests(&mut self, cx: &mut Context) {
        if self.requests.accepted.is_empty() && self.requests.commands.is_empty() {
            return;
        }
        for request in std::mem::take(&mut self.requests.accepted) {
            let archiver = self.archivers.get(&request.log);
            let outcome = match archiver.filter(|archiver| archiver.term() == request.term) {
                Some(archiver) => archiver.requested_snapshot(request.ticket),
                None => Some(Err(SnapshotFailure::NoOwner)),
            };
            match outcome {
                Some(outcome) => self.answer_request(cx, request.link, request.id, outcome),
                None => self.requests.accepted.push(request),
            }
        }
        for (id, SnapshotCommand { log, deadline, progress }) in self.requests.commands.clone() {
            match progress {
                Progress::Waiting(_) if cx.now >= deadline => {
                    self.end_command(cx, id, Err(SnapshotFailure::NoOwner));
                }
                Progress::Sent(_) if cx.now >= deadline => {
                    self.end_command(cx, id, Err(SnapshotFailure::TimedOut));
                }
                Progress::Waiting(at) if cx.now >= at => self.send_command(cx, id, log),
                Progress::Sent(Some(link)) if !cx.links.all.contains_key(&link) => {
                    self.send_command(cx, id, log);
                }
                Progress::Waiting(_) | Progress::Sent(_) => {}
            }
        }
    }

    fn send_command(&mut self, cx: &mut Context, id: u64, log: LogId) {
        // A server without a copy knows the owner only from its reports.
        let owner = cx.shards.leader(log).or_else(|| self.reporters.get(&log).copied());
        if owner == Some(cx.id()) {
            self.set_progress(id, Progress::Sent(None));
            self.accept_request(cx, None, id, log);
        } else if let Some(link) = owner.and_then(|owner| cx.links.usable(owner)) {
            self.set_progress(id, Progress::Sent(Some(link)));
            send(cx, link, BackupMessage::TakeSnapshot { id, log });
        } else if cx.config.backup.is_none() && self.reports.is_empty() {
            self.end_command(cx, id, Err(SnapshotFailure::Disabled));
        } else {
            self.set_progress(id, Progress::Waiting(cx.now + cx.config.timings.retry));
        }
    }

    fn set_progress(&mut self, id: u64, progress: Progress) {
        self.requests.commands.entry(id).and_modify(|command| command.progress = progress);
    }

    fn end_command(&mut self, cx: &mut Context, id: u64, outcome: Outcome) {
        self.requests.commands.remove(&id);
        let reply = outcome.map_or_else(|why| Reply::Failed(why.into()), Reply::BackupSnapshot);
        cx.reply(CommandId(id), reply);
    }

    /// Handles a request from the server behind `link`, or from this node.
    pub(super) fn accept_request(
        &mut self,
        cx: &mut Context,
        link: Option<LinkId>,
        id: u64,
        log: LogId,
    ) {
        let refusal = match (self.archivers.get_mut(&log), cx.shards.shard(log)) {
            _ if cx.config.backup.is_none() => SnapshotFailure::Disabled,
            _ if self.requests.accepted.len() >= cx.config.node_limits.commands_max => {
                SnapshotFailure::Busy
            }
            (Some(archiver), Some(shard)) => {
                let ticket = archiver.request_snapshot(shard.log().commit());
                let term = archiver.term();
                self.requests.accepted.push(Accepted { link, id, log, term, ticket });
                return self.maintenance.push(log);
            }
            _ => SnapshotFailure::NoOwner,
        };
        self.answer_request(cx, link, id, Err(refusal));
    }

    fn answer_request(
        &mut self,
        cx: &mut Context,
        link: Option<LinkId>,
        id: u64,
        outcome: Outcome,
    ) {
        match link {
            Some(link) => send(cx, link, BackupMessage::SnapshotTaken { id, outcome }),
            None => self.on_snapshot_taken(cx, None, id, outcome),
        }
    }

    /// Handles the owner's response to a command.
    pub(super) fn on_snapshot_taken(
        &mut self,
        cx: &mut Context,
        link: Option<LinkId>,
        id: u64,
        outcome: Outcome,
    ) {
        let progress = self.requests.commands.get(&id).map(|command| command.progress);
        match outcome {
            _ if progress != Some(Progress::Sent(link)) => {}
            Err(SnapshotFailure::NoOwner) => {
                self.set_progress(id, Progress::Waiting(cx.now + cx.config.timings.retry));
            }
            outcome => self.end_command(cx, id, outcome),
        }
    }
}
