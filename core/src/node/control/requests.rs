//! Requests to the coordinator: sending and retrying this node's own, and serving them as the
//! coordinator.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::barrier::{Barriers, membership_is_committed};
use super::config_log::{self, dry_run, encode_command};
use super::coordinator::mark_away;
use super::request_checks::{
    is_authorized, reject_below_expected, reject_last_copy, reject_name_in_use, reject_quorum_loss,
    reject_too_large,
};
use crate::configuration;
use crate::configuration::{
    Applied, ConfigCommand, CopyStatus, OperatorChange, Rejection, RemoveReason,
};
use crate::ids::{CommandId, ConfigVersion, Index, LinkId, NodeId, Term};
use crate::node::context::{Context, View, context, view};
use crate::node::lifecycle::{self, lifecycle_context};
use crate::node::peers::admission;
use crate::node::{Command, CommandError, Node, Output, Reply, State};
use crate::shard::Upload;
use crate::time::Time;
use crate::wire::{OwnerTask, Packet, PeerInfo, Request, Response};

/// A requester waiting for the outcome of a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Waiter {
    /// A peer's request.
    Peer { link: LinkId, id: u64 },
    /// One of this node's own requests, by id.
    Local(u64),
}

/// A response to send once an entry is applied.
#[derive(Clone, Copy, Debug)]
struct PendingReply {
    to: Waiter,
    /// The server whose leave the entry records. Its response waits until the membership works
    /// without it. All other responses are sent immediately, with a version that includes the
    /// change.
    leaver: Option<NodeId>,
}

/// One of this node's own requests to the coordinator.
#[derive(Clone, Debug)]
struct PendingRequest {
    request: Request,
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
enum Purpose {
    Command(CommandId),
    Leave,
    /// A background request, typically from a shard's leader. The response is ignored; the sender
    /// repeats the request until the configuration shows its effect.
    ShardLeaderTask,
}

#[derive(Default, Debug)]
pub(crate) struct Requests {
    last_id: u64,
    pending: BTreeMap<u64, PendingRequest>,
    waiters: BTreeMap<Index, (Term, Vec<PendingReply>)>,
    /// Unapplied proposals from shard leaders, keyed by encoded command for deduplication.
    proposed: BTreeMap<Bytes, (Index, Term)>,
    /// Servers whose leave is committed but not yet reflected in the log's membership.
    leaving: BTreeMap<NodeId, Vec<Waiter>>,
    /// Successful commands whose reply waits until this node has applied their version, or until a
    /// deadline.
    awaiting_apply: Vec<(CommandId, ConfigVersion, Time)>,
    next: Option<Time>,
    pub(crate) barriers: Barriers,
}

impl Requests {
    pub(crate) fn next(&self) -> Option<Time> {
        let next = self.next.filter(|_| !self.pending.is_empty());
        let awaiting_apply = self.awaiting_apply.iter().map(|(.., until)| *until).min();
        next.into_iter().chain(awaiting_apply).min()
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

    pub(crate) fn peer_is_leaving(&self, cx: &View, node: NodeId) -> bool {
        if node == cx.id() {
            return cx.state == State::Leaving;
        }
        self.leaving.contains_key(&node) || cx.links.info(node).is_some_and(|info| info.leaving)
    }

    /// Replies to commands whose version this node has applied, so that the client can read its own
    /// change here.
    fn reply_to_applied(&mut self, cx: &mut Context) {
        let (local, now) = (cx.cluster_config.map(|config| config.version), cx.now);
        let due = self
            .awaiting_apply
            .extract_if(.., |(_, version, until)| local >= Some(*version) || now >= *until);
        for (id, version, _) in due {
            cx.reply(id, Reply::Done { version });
        }
    }

    fn mark_sent(&mut self, now: Time, id: u64, link: Option<LinkId>) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.mark_unresolved();
            pending.sent = Some((link, now));
        }
    }
}

impl Node {
    pub(crate) fn on_command(&mut self, id: CommandId, command: Command) {
        if let Err(error) = self.start_command(id, command) {
            self.reply(id, Reply::Failed(error));
        }
    }

    fn start_command(&mut self, id: CommandId, command: Command) -> Result<(), CommandError> {
        match command {
            // Allowed in every state: it is read-only, and most useful when the cluster is
            // unhealthy.
            Command::CollectStats { timeout } => self.stats.collect(context!(self), id, timeout),
            Command::Barrier { version, scope, timeout } => {
                self.requests.barriers.start(view!(self), id, version, scope, timeout)
            }
            Command::Merge { into } => {
                let action = self.lifecycle.accept_merge(view!(self), into, self.no_quorum())?;
                self.carry_out(action);
                let action = self.lifecycle.request_merge(lifecycle_context!(self), into)?;
                self.carry_out([action]);
                self.reply(id, Reply::Done { version: view!(self).config_version() });
            }
            // Like SQL requests, these do not need the configuration log.
            Command::Compare { database, shard, timeout } => {
                self.start_owner_command(id, (database, shard), OwnerTask::Compare, timeout)?;
            }
            Command::Restore { database, shard, upload, timeout } => {
                let task = OwnerTask::Restore(Upload { node: self.id(), number: upload });
                self.start_owner_command(id, (database, shard), task, timeout)?;
            }
            _ if self.state == State::Leaving => return Err(CommandError::Stopping),
            Command::Stop => {
                let actions = self.lifecycle.leave(view!(self), id);
                self.carry_out(actions);
            }
            _ if self.cluster_config.is_none() || self.state != State::Member => {
                let no_quorum = self.no_quorum().filter(|_| self.state == State::Returning);
                let not_member = CommandError::NotMember { state: self.state };
                return Err(no_quorum.map_or(not_member, CommandError::NoQuorum));
            }
            _ if self.requests.pending.len() >= self.config.node_limits.commands_max => {
                return Err(CommandError::Busy);
            }
            Command::Sync { database, shard, full, force } => {
                let shards = self.sync_copies(&database, shard.as_deref(), full, force)?;
                self.reply(id, Reply::Syncing { shards });
            }
            Command::BackupSnapshot { database, shard, timeout } => {
                self.start_owner_command(
                    id,
                    (database, shard),
                    OwnerTask::BackupSnapshot,
                    timeout,
                )?;
            }
            change => {
                let change = self.to_config_command(change)?;
                self.submit_request(Request::Change(change), Purpose::Command(id));
            }
        }
        Ok(())
    }

    fn to_config_command(&self, command: Command) -> Result<ConfigCommand, Rejection> {
        let (server, change) = match command {
            Command::RemoveServer { server } => (server, OperatorChange::Remove),
            Command::SetRole { server, role } => (server, OperatorChange::Role(role)),
            Command::SetRegistration { server, registration } => {
                (server, OperatorChange::Registration(registration))
            }
            Command::Change(change) => return Ok(change),
            _ => unreachable!("the command is not a configuration change"),
        };
        let named = self.cluster_config.as_ref().and_then(|c| c.by_name(&server).map(|(id, _)| id));
        if let Some(node) = named {
            return Ok(ConfigCommand::Operator { node, name: Some(server), change });
        }
        let node = NodeId::parse(&server).ok_or(Rejection::UnknownServer { server })?;
        Ok(ConfigCommand::Operator { node, name: None, change })
    }

    fn submit_request(&mut self, request: Request, purpose: Purpose) {
        let id = self.requests.next_id();
        let timings = &self.config.timings;
        let wait = if purpose == Purpose::Leave { timings.leave } else { timings.retry * 10 };
        let deadline = self.now + wait;
        let pending = PendingRequest { request, purpose, deadline, sent: None, unresolved: false };
        self.requests.pending.insert(id, pending);
        self.requests.next = Some(self.now);
        self.schedule.mark_dirty();
    }

    pub(crate) fn submit_shard_request(&mut self, request: Request) {
        if self.requests.pending.len() < self.config.node_limits.commands_max {
            self.submit_request(request, Purpose::ShardLeaderTask);
        }
    }

    pub(crate) fn submit_leave(&mut self) {
        self.submit_request(Request::Leave, Purpose::Leave);
    }

    /// Sends or retries pending requests, and fails those past their deadline.
    pub(crate) fn drive_requests(&mut self) {
        let (now, retry) = (self.now, self.config.timings.retry);
        self.requests.reply_to_applied(context!(self));
        if self.requests.next.is_none_or(|next| now < next) {
            return;
        }
        self.requests.next = Some(now + retry / 4);
        for id in Vec::from_iter(self.requests.pending.keys().copied()) {
            let Some(pending) = self.requests.pending.get(&id) else { continue };
            if now >= pending.deadline {
                self.fail_request(id);
                continue;
            }
            if pending.sent.is_some_and(|(_, at)| now.since(at) < retry * 6) {
                continue;
            }
            let no_retry = matches!(&pending.request, Request::Change(command) if command.is_unsafe_to_retry());
            if (no_retry && pending.may_be_applied())
                || self.is_stale_online_request(&pending.request)
            {
                self.fail_request(id);
                continue;
            }
            self.send_pending(id);
        }
    }

    /// Whether the request would mark a copy online although this node no longer leads the shard. A
    /// newer leader may have committed entries that the copy lacks.
    fn is_stale_online_request(&self, request: &Request) -> bool {
        let Request::Change(ConfigCommand::SetCopy { log, status: CopyStatus::Online, .. }) =
            request
        else {
            return false;
        };
        self.shards.all.get(log).is_none_or(|local| !local.log().is_leader())
    }

    fn send_pending(&mut self, id: u64) {
        let Some(pending) = self.requests.pending.get(&id) else { return };
        let request = pending.request.clone();
        if pending.purpose == Purpose::Leave
            && lifecycle::must_leave_last(view!(self), &self.requests)
        {
            return;
        }
        if view!(self).is_coordinator() {
            self.requests.mark_sent(self.now, id, None);
            self.on_request(self.id(), Waiter::Local(id), request);
            return;
        }
        // A removed node hears from no leader, so it uses the coordinator that peers report.
        let reported = || {
            let removed =
                |info: &&PeerInfo| self.lifecycle.joining().peer_reports_removal(view!(self), info);
            self.links.infos().filter(removed).find_map(|info| Some(info.coordinator?.0))
        };
        let coordinator = self.raft.as_ref().and_then(|raft| raft.leader()).or_else(reported);
        let link = coordinator.and_then(|node| self.links.usable(node));
        if let Some(link) = link {
            self.requests.mark_sent(self.now, id, Some(link));
            self.send_packet(link, &Packet::Request { id, request });
        }
    }

    fn fail_request(&mut self, id: u64) {
        let Some(pending) = self.requests.pending.remove(&id) else { return };
        let Purpose::Command(command) = pending.purpose else { return };
        let error = match self.no_quorum() {
            Some(reason) if !pending.may_be_applied() => CommandError::NoQuorum(reason),
            _ => CommandError::OutcomeUnknown,
        };
        self.reply(command, Reply::Failed(error));
    }

    pub(crate) fn reply(&mut self, id: CommandId, reply: Reply) {
        self.out.push_back(Output::Reply { id, reply });
    }

    /// Handles a closed link: retries the requests sent on it and drops the waiters behind it.
    pub(crate) fn requests_link_down(&mut self, link: LinkId) {
        for pending in self.requests.pending.values_mut() {
            if pending.sent.is_some_and(|(via, _)| via == Some(link)) {
                pending.mark_unresolved();
                self.requests.next = Some(self.now);
            }
        }
        let keep = |w: &Waiter| !matches!(w, Waiter::Peer { link: of, .. } if *of == link);
        for (_, waiters) in self.requests.waiters.values_mut() {
            waiters.retain(|pending_reply| keep(&pending_reply.to));
        }
        for waiters in self.requests.leaving.values_mut() {
            waiters.retain(keep);
        }
    }

    pub(crate) fn on_peer_request(
        &mut self,
        link: LinkId,
        from: NodeId,
        id: u64,
        request: Request,
    ) {
        let waiter = Waiter::Peer { link, id };
        if !view!(self).is_coordinator() {
            let coordinator = view!(self).known_coordinator();
            return self.respond(waiter, Response::NotCoordinator { coordinator });
        }
        if !admission::admits(view!(self), link, &request) {
            return self.respond(waiter, Response::Refused(Rejection::DefaultPassword));
        }
        self.on_request(from, waiter, request);
    }

    fn on_request(&mut self, from: NodeId, waiter: Waiter, request: Request) {
        if let Err(rejection) = self.serve_request(from, waiter, request) {
            self.respond(waiter, Response::Refused(rejection));
        }
    }

    fn serve_request(
        &mut self,
        from: NodeId,
        waiter: Waiter,
        request: Request,
    ) -> Result<(), Rejection> {
        let Some(config) = &self.cluster_config else {
            self.respond(waiter, Response::NotCoordinator { coordinator: None });
            return Ok(());
        };
        if !is_authorized(view!(self), from, &request) {
            return Err(Rejection::UnknownServer { server: from.short() });
        }
        let leaver = matches!(request, Request::Leave).then_some(from);
        let gives_way = matches!(request, Request::Yield { .. });
        let command = match request {
            Request::Join { name, addresses, dissolved_from, imports_from: importer_id } => {
                let node = from;
                let incarnation = self.links.hello(from).map(|hello| hello.incarnation);
                ConfigCommand::Join {
                    node,
                    name,
                    addresses,
                    incarnation,
                    dissolved_from,
                    importer_id,
                }
            }
            Request::Leave => match config.servers.get(&from).map(|s| s.registration) {
                Some(configuration::Registration::Dynamic) | None
                    if config.is_auto_removable(from) =>
                {
                    ConfigCommand::Remove { node: from, reason: RemoveReason::Left }
                }
                _ => mark_away(from),
            },
            Request::Change(command) => command,
            Request::ReserveImport { cluster, reservation }
            | Request::Yield { cluster, reservation } => {
                self.lifecycle.check_import_request(
                    view!(self),
                    from,
                    cluster,
                    &reservation,
                    gives_way,
                )?;
                ConfigCommand::Reserve { cluster, reservation }
            }
            Request::CancelImport { cluster, .. }
                if !config.reservations.contains_key(&cluster) =>
            {
                // There is no reservation to release, so repeated requests need no log entry.
                self.respond_done(waiter);
                return Ok(());
            }
            Request::CancelImport { cluster, attempt } => {
                ConfigCommand::Release { cluster, attempt }
            }
            Request::Dissolve { into, addresses } => {
                self.lifecycle.check_dissolve_request(lifecycle_context!(self), into)?;
                ConfigCommand::Dissolve { into, addresses }
            }
        };
        self.propose_for(PendingReply { to: waiter, leaver }, &command)
    }

    /// Proposes a command for a requester. Rejects it immediately if the current configuration
    /// would.
    fn propose_for(
        &mut self,
        pending_reply: PendingReply,
        command: &ConfigCommand,
    ) -> Result<(), Rejection> {
        let waiter = pending_reply.to;
        let (applied, after) = dry_run(view!(self), command)?;
        // Joins and reservations are retried faster than a slow disk commits them. The
        // configuration holds only committed state, so a repeat needs no new entry.
        let retried = matches!(command, ConfigCommand::Join { .. } | ConfigCommand::Reserve { .. });
        if retried && applied == Applied::Unchanged {
            self.respond_done(waiter);
            return Ok(());
        }
        let (cx, encoded) = (view!(self), encode_command(command));
        let is_leaving = |node| self.peer_is_leaving(node);
        reject_below_expected(cx, command)
            .or_else(|| self.reject_join_during_merge(command))
            .or_else(|| reject_name_in_use(cx, command))
            .or_else(|| reject_last_copy(cx, command))
            .or_else(|| reject_too_large(&encoded))
            .or_else(|| reject_quorum_loss(cx, command, after.as_ref()?, is_leaving))
            .map_or(Ok(()), Err)?;
        if self.requests.waiters.len() >= self.config.node_limits.awaited_entries_max {
            self.respond(waiter, Response::Unknown);
            return Ok(());
        }
        match self.propose_deduplicated(command, encoded) {
            Some((index, term)) => {
                let waiters = self.requests.waiters.entry(index).or_insert((term, Vec::new()));
                waiters.1.push(pending_reply);
            }
            None => self.respond(waiter, Response::NotCoordinator { coordinator: None }),
        }
        Ok(())
    }

    /// Rejects a join while this cluster is about to dissolve. The node joins the surviving cluster
    /// or retries.
    fn reject_join_during_merge(&self, command: &ConfigCommand) -> Option<Rejection> {
        let joins = matches!(command, ConfigCommand::Join { .. });
        (joins && self.lifecycle.is_giving_way()).then_some(Rejection::MergeInProgress)
    }

    /// Appends a command to the configuration log if this node leads it.
    pub(crate) fn propose(&mut self, command: &ConfigCommand) -> Option<(Index, Term)> {
        self.propose_encoded(encode_command(command))
    }

    fn propose_encoded(&mut self, command: Bytes) -> Option<(Index, Term)> {
        config_log::propose(self.raft.as_mut(), &mut self.schedule, command)
    }

    /// Proposes a command, unless it is a shard leader's and an identical one is still unapplied.
    ///
    /// Shard leaders repeat a request until the configuration reflects it, so with slow commits the
    /// log would grow faster than it is applied. If a later entry undoes the change, the leader
    /// requests it again.
    fn propose_deduplicated(
        &mut self,
        command: &ConfigCommand,
        encoded: Bytes,
    ) -> Option<(Index, Term)> {
        let key = match command {
            // Ignore the version in the key: if the pending entry is outdated, the leader sends a
            // new request.
            ConfigCommand::SetCopy { log, node, status, .. } => {
                let (log, node, status, observed_version) =
                    (*log, *node, *status, ConfigVersion::ZERO);
                encode_command(&ConfigCommand::SetCopy { log, node, status, observed_version })
            }
            ConfigCommand::LogInitialized { .. } => encoded.clone(),
            _ => return self.propose_encoded(encoded),
        };
        let mut unapplied = std::mem::take(&mut self.requests.proposed);
        unapplied.retain(|_, entry| view!(self).is_entry_pending(*entry));
        let entry = match unapplied.get(&key) {
            Some(entry) => Some(*entry),
            None => self.propose_encoded(encoded),
        };
        unapplied.extend(entry.map(|entry| (key, entry)));
        self.requests.proposed = unapplied;
        entry
    }

    /// Responds to the requesters waiting for the entry at `index`.
    pub(crate) fn resolve_waiters(
        &mut self,
        index: Index,
        term: Term,
        outcome: Option<Result<Applied, Rejection>>,
    ) {
        let Some((expected, waiters)) = self.requests.waiters.remove(&index) else { return };
        for PendingReply { to, leaver } in waiters {
            match (outcome.clone().filter(|_| expected == term), leaver) {
                // Respond only once the membership works without the leaving server.
                (Some(Ok(_)), Some(node)) => {
                    self.requests.leaving.entry(node).or_default().push(to)
                }
                (Some(Ok(_)), None) => self.respond_done(to),
                (Some(Err(rejection)), _) => self.respond(to, Response::Refused(rejection)),
                (None, _) => self.respond(to, Response::Unknown),
            }
        }
    }

    fn respond_done(&mut self, waiter: Waiter) {
        let Some(config) = &self.cluster_config else { return };
        let (cluster, version) = (config.cluster, config.version);
        self.respond(waiter, Response::Done { cluster, version });
    }

    /// Responds to leave requests once the resulting membership changes are committed.
    pub(crate) fn release_leavers(&mut self) {
        if !self.requests.leaving.is_empty()
            && view!(self).is_coordinator()
            && self.raft.as_ref().is_some_and(membership_is_committed)
            && self.planned_change().is_none()
        {
            let leaving = std::mem::take(&mut self.requests.leaving);
            leaving.into_values().flatten().for_each(|waiter| self.respond_done(waiter));
        }
    }

    /// Responds `Unknown` to all waiters after a leadership change: their entries may or may not
    /// commit.
    pub(crate) fn abort_waiters(&mut self) {
        let waiters = std::mem::take(&mut self.requests.waiters);
        let leaving = std::mem::take(&mut self.requests.leaving);
        let waiting = waiters.into_values().flat_map(|(_, replies)| replies).map(|reply| reply.to);
        for waiter in waiting.chain(leaving.into_values().flatten()) {
            self.respond(waiter, Response::Unknown);
        }
    }

    fn respond(&mut self, waiter: Waiter, response: Response) {
        match waiter {
            Waiter::Peer { link, .. } if !self.links.all.contains_key(&link) => {}
            Waiter::Peer { link, id } => self.send_packet(link, &Packet::Response { id, response }),
            Waiter::Local(id) => self.on_local_response(None, id, response),
        }
    }

    pub(crate) fn on_response(&mut self, link: LinkId, from: NodeId, id: u64, response: Response) {
        // Request ids are unique, so at most one of the two knows this one.
        let action = self.lifecycle.on_response(lifecycle_context!(self), from, id, &response);
        self.carry_out(action);
        self.on_local_response(Some(link), id, response);
    }

    fn on_local_response(&mut self, link: Option<LinkId>, id: u64, response: Response) {
        let Some(pending) = self.requests.pending.get_mut(&id) else { return };
        let reply = match response {
            Response::Done { version, .. } => Reply::Done { version },
            Response::Refused(rejection) => Reply::Failed(rejection.into()),
            Response::NotCoordinator { .. } | Response::Unknown
                if pending.sent.is_none_or(|(current, _)| current != link) =>
            {
                return; // A late response to an earlier attempt says nothing about the current one.
            }
            // This attempt was definitely not applied. Retry with the next coordinator.
            Response::NotCoordinator { .. } => {
                pending.sent = None;
                return;
            }
            Response::Unknown => return pending.mark_unresolved(),
        };
        let (purpose, deadline) = (pending.purpose, pending.deadline);
        self.requests.pending.remove(&id);
        match purpose {
            Purpose::Command(command) => match reply {
                Reply::Done { version } => {
                    self.requests.awaiting_apply.push((command, version, deadline));
                    self.requests.reply_to_applied(context!(self));
                }
                other => self.reply(command, other),
            },
            Purpose::ShardLeaderTask => {}
            Purpose::Leave => self.lifecycle.on_left(view!(self), &reply),
        }
    }
}
