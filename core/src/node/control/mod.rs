//! The control plane: the configuration log, its coordinator and operator commands.

pub(crate) mod barrier;
pub(crate) mod config_log;
pub(crate) mod config_relay;
pub(crate) mod coordinator;
mod request_checks;
pub(crate) mod requests;

use self::config_log::{dry_run, encode_command, propose};
use self::coordinator::{is_membership_settled, mark_away, planned_change};
use self::request_checks::{
    is_authorized, reject_below_expected, reject_join_during_merge, reject_last_copy,
    reject_name_in_use, reject_quorum_loss, reject_too_large,
};
use self::requests::{PendingReply, Purpose, Step, Waiter, deduplication_key};
use super::context::{View, context, view};
use super::lifecycle::{self, lifecycle_context};
use super::peers::admission;
use super::{Command, CommandError, Node, Reply, State};
use crate::configuration::{self, Applied, ConfigCommand, OperatorChange, Rejection, RemoveReason};
use crate::ids::{CommandId, LinkId, NodeId};
use crate::shard::Upload;
use crate::wire::{OwnerTask, Packet, PeerInfo, Request, Response};

impl Node {
    pub(super) fn on_command(&mut self, id: CommandId, command: Command) {
        if let Err(error) = self.start_command(id, command) {
            context!(self).reply(id, Reply::Failed(error));
        }
    }

    fn start_command(&mut self, id: CommandId, command: Command) -> Result<(), CommandError> {
        match command {
            // Allowed in every state: it is read-only, and most useful when the cluster is
            // unhealthy.
            Command::CollectStats { timeout } => {
                self.stats.collect(context!(self), id, timeout, false)
            }
            Command::CollectActivity { timeout } => {
                self.stats.collect(context!(self), id, timeout, true)
            }
            Command::Cancel { server, id: activity } => {
                if server == self.id() {
                    self.sql.cancel_activity(context!(self), activity);
                } else if let Some(link) = self.links.usable(server) {
                    self.send_packet(link, &Packet::Cancel(activity));
                }
                let version = view!(self).config_version();
                context!(self).reply(id, Reply::Done { version });
            }
            Command::Barrier { version, scope, timeout } => {
                self.barriers.start(view!(self), id, version, scope, timeout)
            }
            Command::AnnounceStop { is_intended } => {
                self.reported.announce_stop(is_intended);
                self.send_infos();
                let version = view!(self).config_version();
                context!(self).reply(id, Reply::Done { version });
            }
            Command::Merge { into } => {
                let action =
                    self.lifecycle.accept_merge(view!(self), into, self.inspector().no_quorum())?;
                self.carry_out(action);
                let action = self.lifecycle.request_merge(lifecycle_context!(self), into)?;
                self.carry_out([action]);
                let version = view!(self).config_version();
                context!(self).reply(id, Reply::Done { version });
            }
            // Like SQL requests, these do not need the configuration log.
            Command::Compare { database, shard, timeout } => {
                self.start_owner_command(id, (database, shard), OwnerTask::Compare, timeout)?;
            }
            Command::Restore { database, shard, upload, timeout } => {
                let task = OwnerTask::Restore(Upload { node: self.id(), number: upload });
                self.start_owner_command(id, (database, shard), task, timeout)?;
            }
            _ if self.state() == State::Leaving => return Err(CommandError::Stopping),
            Command::Stop => {
                let actions = self.lifecycle.leave(view!(self), id);
                self.carry_out(actions);
            }
            _ if self.cluster_config.is_none() || self.state() != State::Member => {
                let no_quorum =
                    self.inspector().no_quorum().filter(|_| self.state() == State::Returning);
                let not_member = CommandError::NotMember { state: self.state() };
                return Err(no_quorum.map_or(not_member, CommandError::NoQuorum));
            }
            _ if self.requests.is_full(view!(self)) => {
                return Err(CommandError::Busy);
            }
            Command::Sync { database, shard, full, force } => {
                let mut commands = Vec::new();
                let shards = self.copies.sync(
                    context!(self),
                    &mut commands,
                    &database,
                    shard.as_deref(),
                    full,
                    force,
                )?;
                for command in commands {
                    self.submit_shard_request(Request::Change(command));
                }
                context!(self).reply(id, Reply::Syncing { shards });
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
                let change = to_config_command(view!(self), change)?;
                self.submit_request(Request::Change(change), Purpose::Command(id));
            }
        }
        Ok(())
    }

    pub(super) fn submit_request(&mut self, request: Request, purpose: Purpose) {
        self.requests.submit(view!(self), request, purpose);
        self.schedule.mark_dirty();
    }

    pub(super) fn submit_shard_request(&mut self, request: Request) {
        if !self.requests.is_full(view!(self)) {
            self.submit_request(request, Purpose::ShardLeaderTask);
        }
    }

    /// Sends or retries pending requests, and fails those past their deadline.
    pub(super) fn drive_requests(&mut self) {
        for id in self.requests.poll(context!(self)) {
            match self.requests.next_step(view!(self), &self.shards, id) {
                Step::Wait => {}
                Step::Fail => {
                    let no_quorum = self.inspector().no_quorum();
                    self.requests.fail(context!(self), id, no_quorum);
                }
                Step::Send(request) => self.send_pending(id, *request),
            }
        }
        if let Some(reply) = self.requests.take_leave_reply() {
            self.lifecycle.on_left(view!(self), &reply);
        }
    }

    fn send_pending(&mut self, id: u64, request: Request) {
        if matches!(request, Request::Leave)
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

    pub(super) fn on_response(&mut self, link: LinkId, from: NodeId, id: u64, response: Response) {
        // Request ids are unique, so at most one of the two knows this one.
        let action = self.lifecycle.on_response(lifecycle_context!(self), from, id, &response);
        self.carry_out(action);
        self.requests.on_response(context!(self), Some(link), id, response);
    }

    pub(super) fn on_peer_request(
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

    fn respond(&mut self, waiter: Waiter, response: Response) {
        self.requests.respond(context!(self), waiter, response);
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
                self.requests.respond_done(context!(self), waiter);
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
            self.requests.respond_done(context!(self), waiter);
            return Ok(());
        }
        let (cx, encoded) = (view!(self), encode_command(command));
        let is_leaving = |node| self.requests.peer_is_leaving(cx, node);
        reject_below_expected(cx, command)
            .or_else(|| reject_join_during_merge(command, self.lifecycle.is_giving_way()))
            .or_else(|| reject_name_in_use(cx, command))
            .or_else(|| reject_last_copy(cx, command))
            .or_else(|| reject_too_large(&encoded))
            .or_else(|| reject_quorum_loss(cx, command, after.as_ref()?, is_leaving))
            .map_or(Ok(()), Err)?;
        if !self.requests.may_await_entry(view!(self)) {
            self.respond(waiter, Response::Unknown);
            return Ok(());
        }
        let key = deduplication_key(command);
        let earlier = key.as_ref().and_then(|key| self.requests.find_proposal(cx, key));
        match earlier.or_else(|| propose(self.raft.as_mut(), &mut self.schedule, encoded)) {
            Some(entry) => {
                if let Some(key) = key {
                    self.requests.record_proposal(key, entry);
                }
                self.requests.await_entry(entry, pending_reply);
            }
            None => self.respond(waiter, Response::NotCoordinator { coordinator: None }),
        }
        Ok(())
    }

    /// Runs the coordinator's tasks. Cheap when none is due.
    pub(super) fn coordinate(&mut self) {
        if !self.coordinator.begin_run(view!(self), &self.schedule) {
            return;
        }
        let Some(config) = self.cluster_config.clone() else { return };
        if self.state() == State::Returning && config.servers.contains_key(&self.id()) {
            // The coordinator confirms its own membership.
            self.transition(super::Transition::Confirmed);
        }
        for (node, server) in &config.servers {
            let Self { coordinator, detector, requests, .. } = self;
            if let Some(command) =
                coordinator.reconcile_server(view!(self), detector, requests, (*node, server))
                && dry_run(view!(self), &command).is_ok()
                && let Some((index, _)) =
                    propose(self.raft.as_mut(), &mut self.schedule, encode_command(&command))
            {
                self.coordinator.on_proposed(*node, index);
            }
        }
        if let Some(change) = planned_change(view!(self), &self.requests)
            && let Some(raft) = &mut self.raft
        {
            // Fails while another change is in progress; the next run plans it again.
            let _ = raft.change(self.now, change);
        }
        // Respond to leave requests once the resulting membership changes are committed.
        let cx = view!(self);
        if self.requests.has_leavers()
            && cx.is_coordinator()
            && is_membership_settled(cx, &self.requests)
        {
            self.requests.release_leavers(context!(self));
        }
        self.lifecycle.coordinate(lifecycle_context!(self));
    }
}

fn to_config_command(cx: &View, command: Command) -> Result<ConfigCommand, Rejection> {
    let (server, change) = match command {
        Command::RemoveServer { server } => (server, OperatorChange::Remove),
        Command::SetRole { server, role } => (server, OperatorChange::Role(role)),
        Command::SetRegistration { server, registration } => {
            (server, OperatorChange::Registration(registration))
        }
        Command::Change(change) => return Ok(change),
        _ => unreachable!("the command is not a configuration change"),
    };
    let named = cx.cluster_config.and_then(|c| c.by_name(&server).map(|(id, _)| id));
    if let Some(node) = named {
        return Ok(ConfigCommand::Operator { node, name: Some(server), change });
    }
    let node = NodeId::parse(&server).ok_or(Rejection::UnknownServer { server })?;
    Ok(ConfigCommand::Operator { node, name: None, change })
}
