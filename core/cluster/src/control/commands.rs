//! Carries operator commands and other requests to the coordinator, and serves them there.

use super::config_log::{dry_run, encode_command};
use super::coordinator::{is_membership_settled, mark_away, planned_change};
use super::request_checks::{
    awaits_new_server, is_authorized, reject_after_rollback, reject_below_expected,
    reject_during_merge, reject_last_copy, reject_name_in_use, reject_quorum_loss,
    reject_too_large,
};
use super::requests::{PendingReply, Purpose, Step, Waiter, deduplication_key};
use crate::configuration::ConfigCommand::Join;
use crate::configuration::{self, Applied, ConfigCommand, OperatorChange, Rejection, RemoveReason};
use crate::ids::{CommandId, LinkId, NodeId};
use crate::lifecycle::{self};
use crate::wire::{CoordinatorRequest, CoordinatorResponse, Packet, PeerInfo};
use crate::{Cluster, Command, CommandError, Replicas, State, Transition, View};

impl Cluster {
    pub(crate) fn on_command(&mut self, host: &mut dyn Replicas, id: CommandId, command: Command) {
        if let Err(error) = self.start_command(host, id, command) {
            self.node.context().reply(id, Err(error));
        }
    }

    fn start_command(
        &mut self,
        host: &mut dyn Replicas,
        id: CommandId,
        command: Command,
    ) -> Result<(), CommandError> {
        match command {
            Command::AnnounceStop { is_intended } => {
                self.reported.intends_to_stop = is_intended;
                self.send_infos(host);
                let version = self.node.view().config_version();
                self.node.context().reply(id, Ok(version));
            }
            Command::Merge { into } => {
                let no_quorum = self.no_quorum();
                let (lifecycle, cx) = &self.lend(host);
                lifecycle.merging.import.resolver.accept_merge(cx, into, no_quorum)?;
                let (lifecycle, cx) = &mut self.lend(host);
                let action = lifecycle.merging.import.resolver.request_merge(cx, into)?;
                self.carry_out(host, [action]);
                let version = self.node.view().config_version();
                self.node.context().reply(id, Ok(version));
            }
            Command::Stop if self.state() == State::Leaving => return Err(CommandError::Stopping),
            Command::Stop => {
                let actions = self.lifecycle.shutdown.begin(&self.node.view(), id);
                self.carry_out(host, actions);
            }
            Command::ChangeServer { server, change } => {
                self.check_available()?;
                let change = server_change(&self.node.view(), server, change)?;
                self.submit_request(CoordinatorRequest::Change(change), Purpose::Command(id));
            }
            Command::Change(change) => {
                self.check_available()?;
                // The coordinator may run a release that could not even decode the request.
                self.node.cluster_config.iter().try_for_each(|it| it.check_gate(&change))?;
                self.submit_request(CoordinatorRequest::Change(*change), Purpose::Command(id));
            }
        }
        Ok(())
    }

    /// Checks that this node can send a request to the coordinator.
    ///
    /// # Errors
    /// It is not a member, is shutting down or has too many requests pending.
    pub fn check_available(&self) -> Result<(), CommandError> {
        match self.state() {
            State::Leaving => Err(CommandError::Stopping),
            state if self.node.cluster_config.is_none() || state != State::Member => {
                let no_quorum = if state == State::Returning { self.no_quorum() } else { None };
                Err(no_quorum.map_or(CommandError::NotMember { state }, CommandError::NoQuorum))
            }
            _ if self.requests.is_full(&self.node.view()) => Err(CommandError::Busy),
            _ => Ok(()),
        }
    }

    pub(crate) fn submit_request(&mut self, request: CoordinatorRequest, purpose: Purpose) {
        self.requests.submit(&self.node.view(), request, purpose);
        self.node.schedule.mark_dirty();
    }

    pub(crate) fn submit_background_request(&mut self, command: ConfigCommand) {
        if !self.requests.is_full(&self.node.view()) {
            self.submit_request(CoordinatorRequest::Change(command), Purpose::ShardLeaderTask);
        }
    }

    /// Sends or retries pending requests, and fails those past their deadline.
    pub(crate) fn drive_requests(&mut self, host: &mut dyn Replicas) {
        for id in self.requests.poll(&mut self.node.context()) {
            match self.requests.next_step(&self.node.view(), host, id) {
                Step::Wait => {}
                Step::Fail => {
                    let no_quorum = self.no_quorum();
                    self.requests.fail(&mut self.node.context(), id, no_quorum);
                }
                Step::Send(request) => self.send_pending(host, id, *request),
            }
        }
        if let Some(reply) = self.requests.take_leave_reply() {
            self.lifecycle.on_shutdown_response(&self.node.view(), &reply);
        }
    }

    fn send_pending(&mut self, host: &mut dyn Replicas, id: u64, request: CoordinatorRequest) {
        if matches!(request, CoordinatorRequest::Leave)
            && lifecycle::must_stop_last(&self.node.view(), &self.requests)
        {
            return;
        }
        if self.node.view().is_coordinator() {
            self.requests.mark_sent(self.node.now, id, None);
            self.on_request(host, self.id(), Waiter::Local(id), request);
            return;
        }
        // A removed node hears from no leader, so it uses the coordinator that peers report.
        let reported = || {
            let removed = |info: &&PeerInfo| {
                self.lifecycle.joining.tenure.is_missing_at(&self.node.view(), info)
            };
            self.node.links.infos().filter(removed).find_map(|info| Some(info.coordinator?.0))
        };
        let coordinator = self.node.raft.as_ref().and_then(|raft| raft.leader()).or_else(reported);
        let link = coordinator.and_then(|node| self.node.links.usable(node));
        if let Some(link) = link {
            self.requests.mark_sent(self.node.now, id, Some(link));
            self.node.send_packet(link, &Packet::Request { id, request });
        }
    }

    pub(crate) fn on_response(
        &mut self,
        host: &mut dyn Replicas,
        link: LinkId,
        from: NodeId,
        id: u64,
        response: CoordinatorResponse,
    ) {
        // Request ids are unique, so at most one of the two knows this one.
        let (lifecycle, cx) = &mut self.lend(host);
        let action = lifecycle.on_response(cx, from, id, &response);
        self.carry_out(host, action);
        self.requests.on_response(&mut self.node.context(), Some(link), id, response);
    }

    pub(crate) fn on_peer_request(
        &mut self,
        host: &mut dyn Replicas,
        link: LinkId,
        from: NodeId,
        id: u64,
        request: CoordinatorRequest,
    ) {
        let waiter = Waiter::Peer { link, id };
        if !self.node.view().is_coordinator() {
            let coordinator = self.node.view().known_coordinator();
            return self.respond(waiter, CoordinatorResponse::NotCoordinator { coordinator });
        }
        self.on_request(host, from, waiter, request);
    }

    fn on_request(
        &mut self,
        host: &mut dyn Replicas,
        from: NodeId,
        waiter: Waiter,
        request: CoordinatorRequest,
    ) {
        if let Err(rejection) = self.serve_request(host, from, waiter, request) {
            self.respond(waiter, CoordinatorResponse::Refused(rejection));
        }
    }

    fn respond(&mut self, waiter: Waiter, response: CoordinatorResponse) {
        self.requests.respond(&mut self.node.context(), waiter, response);
    }

    fn serve_request(
        &mut self,
        host: &mut dyn Replicas,
        from: NodeId,
        waiter: Waiter,
        request: CoordinatorRequest,
    ) -> Result<(), Rejection> {
        let Some(config) = &self.node.cluster_config else {
            self.respond(waiter, CoordinatorResponse::NotCoordinator { coordinator: None });
            return Ok(());
        };
        if !is_authorized(&self.node.view(), from, &request) {
            return Err(Rejection::UnknownServer { server: from.short() });
        }
        let leaver = matches!(request, CoordinatorRequest::Leave).then_some(from);
        let gives_way = matches!(request, CoordinatorRequest::Yield { .. });
        let command = match request {
            CoordinatorRequest::Join { name, addresses, dissolved_from, import } => {
                if let Some((import, source)) = import.zip(dissolved_from.last())
                    && !config.continues(import.into)
                {
                    return Err(Rejection::NotReserved { cluster: *source });
                }
                let (node, importer_id) = (from, import.map(|it| it.former_node));
                let incarnation = self.node.links.hello(from).map(|hello| hello.incarnation);
                Join { node, name, addresses, incarnation, dissolved_from, importer_id }
            }
            CoordinatorRequest::Leave => match config.servers.get(&from).map(|s| s.registration) {
                Some(configuration::Registration::Dynamic) | None
                    if config.is_auto_removable(from, |_| true) =>
                {
                    ConfigCommand::Remove { node: from, reason: RemoveReason::Left }
                }
                _ => mark_away(from),
            },
            CoordinatorRequest::Change(command) => command,
            CoordinatorRequest::ReserveImport { cluster, reservation }
            | CoordinatorRequest::Yield { cluster, reservation } => {
                let (lifecycle, cx) = &self.lend(host);
                lifecycle.merging.import.check_reservation(
                    cx,
                    from,
                    cluster,
                    &reservation,
                    gives_way,
                )?;
                ConfigCommand::Reserve { cluster, reservation }
            }
            CoordinatorRequest::CancelImport { cluster, .. }
                if !config.reservations.contains_key(&cluster) =>
            {
                // There is no reservation to release, so repeated requests need no log entry.
                self.requests.respond_done(&mut self.node.context(), waiter);
                return Ok(());
            }
            CoordinatorRequest::CancelImport { cluster, attempt } => {
                ConfigCommand::Release { cluster, attempt }
            }
            CoordinatorRequest::Dissolve { into, addresses } => {
                let (lifecycle, cx) = &mut self.lend(host);
                lifecycle.merging.absorption.check_dissolve_request(cx, into)?;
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
        let (applied, after) = dry_run(&self.node.view(), command)?;
        // Joins and reservations are retried faster than a slow disk commits them. The
        // configuration holds only committed state, so a repeat needs no new entry.
        let retried = matches!(command, Join { .. } | ConfigCommand::Reserve { .. });
        if retried && applied == Applied::Unchanged {
            self.requests.respond_done(&mut self.node.context(), waiter);
            return Ok(());
        }
        let (cx, encoded) = (&self.node.view(), encode_command(command));
        let is_shutting_down = |node| self.requests.is_shutting_down(cx, node);
        reject_below_expected(cx, command)
            .or_else(|| reject_during_merge(command, self.lifecycle.merging.import.is_giving_way()))
            .or_else(|| reject_after_rollback(cx, command))
            .or_else(|| reject_name_in_use(cx, command))
            .or_else(|| reject_last_copy(cx, command))
            .or_else(|| reject_too_large(&encoded))
            .or_else(|| reject_quorum_loss(cx, command, after.as_ref()?, is_shutting_down))
            .map_or(Ok(()), Err)?;
        if after.is_some_and(|after| awaits_new_server(cx, command, &after)) {
            // The sender repeats a request that has certainly had no effect.
            self.respond(waiter, CoordinatorResponse::NotCoordinator { coordinator: None });
            return Ok(());
        }
        if !self.requests.may_await_entry(&self.node.view()) {
            self.respond(waiter, CoordinatorResponse::Unknown);
            return Ok(());
        }
        let key = deduplication_key(command);
        let earlier = key.as_ref().and_then(|key| self.requests.find_proposal(cx, key));
        match earlier.or_else(|| self.node.propose(command)) {
            Some(entry) => {
                if let Some(key) = key {
                    self.requests.record_proposal(key, entry);
                }
                self.requests.await_entry(entry, pending_reply);
            }
            None => self.respond(waiter, CoordinatorResponse::NotCoordinator { coordinator: None }),
        }
        Ok(())
    }

    /// Runs the coordinator's tasks. Cheap when none is due.
    ///
    /// Each task compares the configuration with what this node observes, and proposes at most one
    /// step. Nothing is remembered as owed, so a step that fails or is lost is simply found again
    /// in a later run.
    pub(crate) fn coordinate(&mut self, host: &mut dyn Replicas) {
        if !self.coordinator.begin_run(&self.node.view(), &self.node.schedule) {
            return;
        }
        let Some(config) = self.node.cluster_config.clone() else { return };
        if self.state() == State::Returning && config.servers.contains_key(&self.id()) {
            // The coordinator confirms its own membership.
            self.node.transition(Transition::Confirmed);
        }
        let Self { node: local, coordinator, detector, requests, health, .. } = self;
        for (node, server) in &config.servers {
            let (cx, entry) = (&local.view(), (*node, server));
            let command = coordinator.reconcile_server(cx, detector, requests, entry);
            // A change that is rejected, such as an unusable zone, is found again in every run. It
            // must not keep the server's health from being recorded.
            // Test: `probation_ends_for_a_server_whose_zone_is_rejected`.
            let valid = command.filter(|command| dry_run(cx, command).is_ok());
            if let Some(command) = (valid.or_else(|| coordinator.find_namesake(cx, health, entry)))
                .or_else(|| coordinator.reconcile_health(cx, health, entry))
                && let Some((index, _)) = local.propose(&command)
            {
                coordinator.on_proposed(*node, index);
            }
        }
        let cx = &local.view();
        let is_shutting_down = |node| requests.is_shutting_down(cx, node);
        if let Some(command) = coordinator.reconcile_placement(cx, host)
            && let Ok((Applied::Changed, Some(after))) = dry_run(cx, &command)
            && reject_quorum_loss(cx, &command, &after, is_shutting_down).is_none()
        {
            local.propose(&command);
        }
        if let Some((change, raft)) =
            planned_change(&local.view(), requests).zip(local.raft.as_mut())
        {
            // Fails while another change is in progress; the next run plans it again.
            let _ = raft.change(local.now, change);
        }
        // Respond to leave requests once the resulting membership changes are committed.
        let cx = &local.view();
        if requests.has_leavers() && cx.is_coordinator() && is_membership_settled(cx, requests) {
            requests.release_leavers(&mut local.context());
        }
        let (lifecycle, cx) = &mut self.lend(host);
        lifecycle.merging.coordinate(cx);
        if let Some(successor) =
            self.coordinator.choose_transferee(&self.node.view(), &self.health, &self.requests)
            && let Some(raft) = &mut self.node.raft
        {
            // If this fails, the node remains the coordinator and tries again.
            let _ = raft.transfer(self.node.now, successor);
            self.node.schedule.mark_dirty();
        }
    }
}

/// The command that changes the server with this name or id.
fn server_change(
    cx: &View,
    server: String,
    change: OperatorChange,
) -> Result<ConfigCommand, Rejection> {
    let config = cx.cluster_config;
    let node = config.map_or_else(|| NodeId::parse(&server), |config| config.identify(&server));
    let name = config.and_then(|config| config.by_name(&server)).map(|_| server.clone());
    let node = node.ok_or(Rejection::UnknownServer { server })?;
    Ok(ConfigCommand::Operator { node, name, change })
}
