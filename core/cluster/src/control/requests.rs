//! Requests to the coordinator: retrying this node's own, and responding to those that it serves as
//! the coordinator.
//!
//! A request is sent again until it gets a definite response or its deadline passes. An attempt
//! that ends without one, because the link closed or the coordinator changed, may still have been
//! committed. Two rules follow from that:
//!
//! * A request is reported as not applied only if no attempt can have been. Test:
//!   `command_that_may_have_been_applied_never_fails_with_no_quorum`.
//! * A command that is unsafe to apply twice is not sent again after such an attempt.
//!
//! The coordinator responds once it has applied the request's entry. `commands.rs` connects both
//! sides to the links and the log.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::config_log::encode_command;
use crate::configuration::{Applied, ConfigCommand, CopyStatus, CopyUpdate, Rejection};
use crate::ids::{CommandId, ConfigVersion, Index, LinkId, NodeId, Term};
use crate::time::Time;
use crate::wire::{CoordinatorRequest, CoordinatorResponse, Packet};
use crate::{CommandError, CommandReply, Context, NoQuorum, Replicas, Timings, View};

/// An attempt without a response is given up after this many retry intervals (3 s by default).
const ATTEMPT_TIMEOUT: u32 = 6;
/// A request fails after this many retry intervals, which leaves time for a second attempt.
const REQUEST_TIMEOUT: u32 = 10;

/// A requester waiting for the outcome of a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Waiter {
    /// A peer's request, with the `id` that the peer gave it and the `link` on which it arrived.
    Peer { link: LinkId, id: u64 },
    /// One of this node's own requests, by id.
    Local(u64),
}

/// A response to send once an entry is applied.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingReply {
    pub to: Waiter,
    /// The server whose leave the entry records. Its response waits until the membership works
    /// without it. All other responses are sent immediately, with a version that includes the
    /// change.
    pub leaver: Option<NodeId>,
}

/// One of this node's own requests to the coordinator.
#[derive(Clone, Debug)]
struct PendingRequest {
    request: CoordinatorRequest,
    purpose: Purpose,
    deadline: Time,
    /// The link and send time while the request is in flight. The link is `None` if this node is
    /// the coordinator.
    sent: Option<(Option<LinkId>, Time)>,
    /// Whether an earlier attempt ended without a definite response, so that it may have been
    /// applied.
    unresolved: bool,
}

impl PendingRequest {
    fn may_be_applied(&self) -> bool {
        self.unresolved || self.sent.is_some()
    }

    /// Records that the attempt in flight, if any, will get no definite response.
    fn mark_unresolved(&mut self) {
        self.unresolved |= self.sent.take().is_some();
    }
}

/// The origin of a request, which determines how its response is handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    Command(CommandId),
    Leave,
    /// A background request, typically from a shard's leader. The response is ignored; the sender
    /// repeats the request until the configuration shows its effect.
    ShardLeaderTask,
}

/// The next action for a pending request.
#[derive(Debug)]
pub(super) enum Step {
    Wait,
    Fail,
    Send(Box<CoordinatorRequest>),
}

/// This node's requests to the coordinator, and the requesters that wait for it as the coordinator.
#[derive(Default, Debug)]
pub(crate) struct Requests {
    last_id: u64,
    pending: BTreeMap<u64, PendingRequest>,
    /// The responses that wait for each proposed entry, and the term in which it was proposed.
    waiters: BTreeMap<Index, (Term, Vec<PendingReply>)>,
    /// Unapplied proposals from shard leaders, keyed by encoded command for deduplication.
    proposed: BTreeMap<Bytes, (Index, Term)>,
    /// Servers whose leave is committed but not yet reflected in the log's membership.
    leaving: BTreeMap<NodeId, Vec<Waiter>>,
    /// Successful commands whose reply waits until this node has applied their version, or until a
    /// deadline.
    awaiting_apply: Vec<(CommandId, ConfigVersion, Time)>,
    /// When to check the pending requests next.
    next: Option<Time>,
    /// The response to the leave request, until the lifecycle takes it.
    leave_reply: Option<CommandReply>,
}

impl Requests {
    pub(crate) fn next(&self) -> Option<Time> {
        let next = if self.pending.is_empty() { None } else { self.next };
        self.awaiting_apply.iter().map(|(.., until)| *until).chain(next).min()
    }

    /// A new id for a request to another node.
    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Retries pending requests immediately, because the coordinator may have changed.
    pub(crate) fn retry(&mut self, now: Time) {
        self.next = Some(now);
    }

    /// Whether `node` has announced its shutdown, or has asked this coordinator to record it.
    pub(crate) fn is_shutting_down(&self, cx: &View, node: NodeId) -> bool {
        cx.peer(node).is_shutting_down || node != cx.id() && self.leaving.contains_key(&node)
    }

    /// Replies to commands whose version this node has applied, so that the client can read its own
    /// change here.
    fn reply_to_applied(&mut self, cx: &mut Context) {
        let (local, now) = (cx.cluster_config.map(|config| config.version), cx.now);
        let is_due = |(_, version, until): &mut (_, _, _)| local >= Some(*version) || now >= *until;
        for (id, version, _) in self.awaiting_apply.extract_if(.., is_due) {
            cx.reply(id, Ok(version));
        }
    }

    /// Whether this node has as many requests pending as it may.
    pub(super) fn is_full(&self, cx: &View) -> bool {
        self.pending.len() >= cx.options.cluster_limits.commands_max
    }

    /// Takes the coordinator's response to this node's leave request.
    pub(super) fn take_leave_reply(&mut self) -> Option<CommandReply> {
        self.leave_reply.take()
    }

    /// Sends the replies that are due. Returns the pending requests if it is time to check them.
    pub(super) fn poll(&mut self, cx: &mut Context) -> Vec<u64> {
        self.reply_to_applied(cx);
        if self.next.is_none_or(|next| cx.now < next) {
            return Vec::new();
        }
        // Poll four times per retry interval (every 125 ms by default). A request that was turned
        // away, or that found no link, is sent again at the next poll.
        self.next = Some(cx.now + cx.options.timings.retry / 4);
        self.pending.keys().copied().collect()
    }

    /// The next step for the pending request `id`.
    pub(super) fn next_step(&self, cx: &View, replicas: &dyn Replicas, id: u64) -> Step {
        let Some(pending) = self.pending.get(&id) else { return Step::Wait };
        if cx.now >= pending.deadline {
            return Step::Fail;
        }
        let timeout = cx.options.timings.retry * ATTEMPT_TIMEOUT;
        if pending.sent.is_some_and(|(_, at)| cx.now.since(at) < timeout) {
            return Step::Wait;
        }
        let mut request = pending.request.clone();
        if let CoordinatorRequest::Change(command) = &mut request {
            if command.is_unsafe_to_retry() && pending.may_be_applied() {
                return Step::Fail;
            }
            if let ConfigCommand::SetCopies(updates) = command {
                updates.retain(|update| !is_stale_grant(replicas, update));
                if updates.is_empty() {
                    return Step::Fail;
                }
            }
        }
        Step::Send(Box::new(request))
    }

    /// The unapplied entry that was proposed under this [`deduplication_key`].
    pub(super) fn find_proposal(&mut self, cx: &View, key: &Bytes) -> Option<(Index, Term)> {
        self.proposed.retain(|_, entry| cx.is_entry_pending(*entry));
        self.proposed.get(key).copied()
    }

    pub(super) fn record_proposal(&mut self, key: Bytes, entry: (Index, Term)) {
        self.proposed.insert(key, entry);
    }

    /// Whether requesters may wait for one more entry.
    pub(super) fn may_await_entry(&self, cx: &View) -> bool {
        self.waiters.len() < cx.options.cluster_limits.awaited_entries_max
    }

    /// Sends `reply` once the entry is applied.
    pub(super) fn await_entry(&mut self, (index, term): (Index, Term), reply: PendingReply) {
        self.waiters.entry(index).or_insert((term, Vec::new())).1.push(reply);
    }

    pub(super) fn has_leavers(&self) -> bool {
        !self.leaving.is_empty()
    }

    /// Responds to the committed leave requests. The caller has checked that the membership is
    /// settled.
    ///
    /// It also counts as settled while no other server can take over a vote. A removed server that
    /// still has its vote gets no response, because it would take that for permission never to
    /// return. Test: `dynamic_server_has_not_left_while_it_is_the_only_voter`.
    pub(super) fn release_leavers(&mut self, cx: &mut Context) {
        let is_needed = |node: NodeId| {
            cx.cluster_config.is_some_and(|it| !it.servers.contains_key(&node))
                && cx.raft.is_some_and(|it| it.membership().is_voter(node))
        };
        let released = self.leaving.extract_if(.., |node, _| !is_needed(*node));
        for waiter in Vec::from_iter(released.flat_map(|(_, waiters)| waiters)) {
            self.respond_done(cx, waiter);
        }
    }

    /// Records a new attempt. An earlier one that is still in flight may yet be applied.
    pub(super) fn mark_sent(&mut self, now: Time, id: u64, link: Option<LinkId>) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.mark_unresolved();
            pending.sent = Some((link, now));
        }
    }

    pub(super) fn submit(&mut self, cx: &View, request: CoordinatorRequest, purpose: Purpose) {
        let id = self.next_id();
        let Timings { leave, retry, .. } = cx.options.timings;
        let deadline =
            cx.now + if purpose == Purpose::Leave { leave } else { retry * REQUEST_TIMEOUT };
        let pending = PendingRequest { request, purpose, deadline, sent: None, unresolved: false };
        let previous = self.pending.insert(id, pending);
        assert!(previous.is_none(), "a request id was used twice");
        self.next = Some(cx.now);
    }

    /// Gives up a request, and replies if it came from a command.
    pub(super) fn fail(&mut self, cx: &mut Context, id: u64, no_quorum: Option<NoQuorum>) {
        let Some(pending) = self.pending.remove(&id) else { return };
        let Purpose::Command(command) = pending.purpose else { return };
        let error = match no_quorum {
            Some(reason) if !pending.may_be_applied() => CommandError::NoQuorum(reason),
            _ => CommandError::OutcomeUnknown,
        };
        cx.reply(command, Err(error));
    }

    /// Handles a closed link: retries the requests sent on it and drops the waiters behind it.
    pub(crate) fn link_down(&mut self, now: Time, link: LinkId) {
        for pending in self.pending.values_mut() {
            if pending.sent.is_some_and(|(via, _)| via == Some(link)) {
                pending.mark_unresolved();
                self.next = Some(now);
            }
        }
        let keep = |w: &Waiter| !matches!(w, Waiter::Peer { link: of, .. } if *of == link);
        self.waiters.values_mut().for_each(|(_, replies)| replies.retain(|it| keep(&it.to)));
        self.leaving.values_mut().for_each(|waiters| waiters.retain(keep));
    }

    /// Responds to the requesters waiting for the entry at `index`.
    pub(super) fn resolve_waiters(
        &mut self,
        cx: &mut Context,
        index: Index,
        term: Term,
        outcome: Option<Result<Applied, Rejection>>,
    ) {
        let Some((expected, waiters)) = self.waiters.remove(&index) else { return };
        // With another term, the entry at this index is not the one that was proposed.
        let outcome = if term == expected { outcome } else { None };
        for PendingReply { to, leaver } in waiters {
            match (outcome.clone(), leaver) {
                // Respond only once the membership works without the leaving server.
                (Some(Ok(_)), Some(node)) => self.leaving.entry(node).or_default().push(to),
                (Some(Ok(_)), None) => self.respond_done(cx, to),
                (Some(Err(why)), _) => self.respond(cx, to, CoordinatorResponse::Refused(why)),
                (None, _) => self.respond(cx, to, CoordinatorResponse::Unknown),
            }
        }
    }

    pub(super) fn respond_done(&mut self, cx: &mut Context, waiter: Waiter) {
        let Some(config) = cx.cluster_config else { return };
        let (cluster, version) = (config.cluster, config.version);
        self.respond(cx, waiter, CoordinatorResponse::Done { cluster, version });
    }

    /// Responds `Unknown` to all waiters after a leadership change: their entries may or may not
    /// commit.
    pub(super) fn abort_waiters(&mut self, cx: &mut Context) {
        let waiters = std::mem::take(&mut self.waiters);
        let leaving = std::mem::take(&mut self.leaving);
        let waiting = waiters.into_values().flat_map(|(_, replies)| replies).map(|reply| reply.to);
        for waiter in waiting.chain(leaving.into_values().flatten()) {
            self.respond(cx, waiter, CoordinatorResponse::Unknown);
        }
    }

    pub(super) fn respond(&mut self, cx: &mut Context, to: Waiter, response: CoordinatorResponse) {
        match to {
            Waiter::Peer { link, .. } if !cx.links.all.contains_key(&link) => {}
            Waiter::Peer { link, id } => cx.send_packet(link, &Packet::Response { id, response }),
            Waiter::Local(id) => self.on_response(cx, None, id, response),
        }
    }

    /// Handles the response to one of this node's requests. `link` is `None` if this node is the
    /// coordinator.
    pub(super) fn on_response(
        &mut self,
        cx: &mut Context,
        link: Option<LinkId>,
        id: u64,
        response: CoordinatorResponse,
    ) {
        let Some(pending) = self.pending.get_mut(&id) else { return };
        let reply = match response {
            CoordinatorResponse::Done { version, .. } => Ok(version),
            CoordinatorResponse::Refused(rejection) => Err(rejection.into()),
            CoordinatorResponse::NotCoordinator { .. } | CoordinatorResponse::Unknown
                if pending.sent.is_none_or(|(current, _)| current != link) =>
            {
                return; // A late response to an earlier attempt says nothing about the current one.
            }
            // This attempt was definitely not applied. Retry with the next coordinator.
            CoordinatorResponse::NotCoordinator { .. } => {
                pending.sent = None;
                return;
            }
            CoordinatorResponse::Unknown => return pending.mark_unresolved(),
        };
        let (purpose, deadline) = (pending.purpose, pending.deadline);
        self.pending.remove(&id);
        match (purpose, reply) {
            (Purpose::Command(command), Ok(version)) => {
                self.awaiting_apply.push((command, version, deadline));
                self.reply_to_applied(cx);
            }
            (Purpose::Command(command), error) => cx.reply(command, error),
            (Purpose::Leave, reply) => self.leave_reply = Some(reply),
            (Purpose::ShardLeaderTask, _) => {}
        }
    }
}

/// Identifies a shard leader's command, which is not proposed while an identical one is unapplied.
///
/// Shard leaders repeat a request until the configuration reflects it, so with slow commits the log
/// would grow faster than it is applied. If a later entry undoes the change, the leader requests it
/// again. Test: `repeated_leader_requests_are_deduplicated_while_commits_are_slow`.
pub(super) fn deduplication_key(command: &ConfigCommand) -> Option<Bytes> {
    match command {
        // Ignore the version in the key: if the pending entry is outdated, the leader sends a new
        // request.
        ConfigCommand::SetCopies(updates) => {
            let observed_version = ConfigVersion::ZERO;
            let updates = updates.iter().map(|it| CopyUpdate { observed_version, ..*it });
            Some(encode_command(&ConfigCommand::SetCopies(updates.collect())))
        }
        ConfigCommand::LogInitialized { .. } | ConfigCommand::MovesEnded { .. } => {
            Some(encode_command(command))
        }
        _ => None,
    }
}

/// Whether the update would mark a copy online although this node no longer leads the shard. A
/// newer leader may have committed entries that the copy lacks.
/// Test: `deposed_owner_does_not_mark_a_copy_online`.
fn is_stale_grant(replicas: &dyn Replicas, update: &CopyUpdate) -> bool {
    update.status == CopyStatus::Online
        && replicas.replica(update.log).is_none_or(|local| !local.log.is_leader())
}
