//! The server side of failover clients' connections. It mimics the real server and uses the same
//! protocol code from core.

use std::collections::BTreeMap;

use quorate_node::client::{
    ConnectionId, Input as ClientInput, Layout, LayoutChanges, Service, ServiceAction, ToClient,
    ToServer, greeting,
};
use quorate_node::engine::Work;
use quorate_node::sql::{ClientConnection, Op, Reply, Request, RequestError, Response, ShardId};
use quorate_node::transfer::CopyReport;
use quorate_node::{CommandId, Input, LogId, NodeId};

use crate::checks::workloads::{Operation, RequestRecord, ShardProgress};
use crate::counts::Count;
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::UNLIMITED_SESSION_TTL;
use crate::trace::{trace_client, trace_host};
use crate::view::MessageId;
use crate::world::clients::AckKind;
use crate::world::fresh_reads::FreshRead;
use crate::world::outputs::DeferredCheck;
use crate::world::{ProcessId, World, intruder};

/// Command ids from this value on belong to failover clients.
const FIRST_COMMAND_ID: u64 = 1 << 62;
/// The maximum number of pending client requests across all hosts.
const PENDING_MAX: usize = 16 * 1024;

/// Whether a command is a request of a failover client.
pub(in crate::world) fn is_failover_request(id: CommandId) -> bool {
    id.0 >= FIRST_COMMAND_ID
}

/// The client connections of one host.
#[derive(Debug, Default)]
pub(super) struct HostConnections {
    services: BTreeMap<u64, Service>,
    /// Messages, and new connections (`None`), that arrived while the process was paused.
    inbox: Vec<(u64, Option<ToServer>)>,
    /// The connections that closed meanwhile.
    closed: Vec<(u64, Option<Service>)>,
    /// The layout last pushed to clients.
    last_layout: Option<Layout>,
    /// Whether the layout may have changed since it was last pushed.
    stale: bool,
    /// The reports of unhealthy copies last pushed to clients.
    pub(super) copies: Vec<(LogId, NodeId, CopyReport)>,
}

/// A failover client's request that is pending at a node.
#[derive(Debug)]
pub(super) struct ServerRequest {
    process: ProcessId,
    connection: u64,
    id: u64,
    op: Op,
    /// What it must see, if it is a default read.
    fresh: Option<FreshRead>,
}

impl World {
    fn host_connections(&mut self, host: usize) -> Option<&mut HostConnections> {
        self.failover.as_mut().map(|failover| &mut failover.servers[host])
    }

    /// Handles a connection that a host has accepted.
    pub(super) fn on_client_accepted(&mut self, conn: u64) {
        let Some(connection) = self.connection(conn) else {
            return;
        };
        let host = connection.host;
        if self.hosts[host].paused {
            self.counts.add(Count::ClientFrozen);
            if let Some(state) = self.host_connections(host) {
                state.inbox.push((conn, None));
            }
            return;
        }
        self.greet_client(host, conn);
    }

    fn greet_client(&mut self, host: usize, conn: u64) {
        let Some(node) = &self.hosts[host].node else { return };
        let failover = self.failover.as_ref();
        let connection = failover.and_then(|failover| failover.connections.get(&conn));
        let app = connection.and_then(|connection| Some(&failover?.apps[connection.app]));
        if app.is_some_and(|app| app.plan.unknown_user) {
            let reason = "there is no such user".to_owned();
            self.send_to_client(conn, ToClient::Refused { reason, permanent: true });
            return;
        }
        let (welcome, layout) = (greeting(node.process()), node.layout());
        // All connections get the same changes, so they must have had the same layout.
        self.mark_layout_stale(host);
        self.push_layout(host);
        let limits = self.plan.failover.as_ref().map(|plan| plan.service_limits);
        if let Some(state) = self.host_connections(host) {
            state.services.insert(conn, Service::new(limits.unwrap_or_default()));
        }
        let copies =
            self.host_connections(host).map(|state| state.copies.clone()).unwrap_or_default();
        self.send_to_client(conn, welcome);
        if let Some(layout) = layout {
            self.send_to_client(conn, ToClient::Layout(layout));
        }
        if !copies.is_empty() {
            self.send_to_client(conn, ToClient::Copies(copies));
        }
    }

    /// Handles a client message that arrives at a host.
    pub(super) fn on_message_at_host(
        &mut self,
        conn: u64,
        message: ToServer,
        trace_id: Option<MessageId>,
    ) -> CheckResult {
        let Some(connection) = self.connection(conn) else {
            return Ok(());
        };
        let (host, process) = (connection.host, connection.process);
        let is_listening =
            connection.host_open && process.is_some_and(|process| self.is_alive(process));
        self.record_arrival(trace_id, host, is_listening);
        if !is_listening {
            return Ok(());
        }
        if self.hosts[host].paused {
            self.counts.add(Count::ClientFrozen);
            if let Some(state) = self.host_connections(host) {
                state.inbox.push((conn, Some(message)));
            }
            return Ok(());
        }
        self.serve_client_message(host, conn, message)
    }

    fn serve_client_message(&mut self, host: usize, conn: u64, message: ToServer) -> CheckResult {
        let Some(state) = self.host_connections(host) else { return Ok(()) };
        let Some(service) = state.services.get_mut(&conn) else { return Ok(()) };
        match service.on_message(message) {
            Ok(ServiceAction::Send(answer)) => self.send_to_client(conn, answer),
            Ok(ServiceAction::Cancel(id)) => {
                let mut pending = self.failover.iter().flat_map(|failover| &failover.pending);
                let found =
                    pending.find(|(_, request)| (request.connection, request.id) == (conn, id));
                if let Some(id) = found.map(|(command, _)| CommandId(*command)) {
                    return self.deliver(host, Input::CancelSql { id }, false);
                }
            }
            Ok(ServiceAction::Execute(id, request)) => {
                return self.execute_client_request((host, conn), id, request);
            }
            Err(error) => {
                let detail = format!("host {host}, connection {conn}: {error}");
                return Err(Violation::new("protocol-broken-by-client", detail));
            }
        }
        Ok(())
    }

    fn execute_client_request(
        &mut self,
        (host, conn): (usize, u64),
        id: u64,
        request: Request,
    ) -> CheckResult {
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let command = FIRST_COMMAND_ID + failover.next();
        let process = ProcessId { host, boot: self.hosts[host].boot };
        let (op, fresh) = (request.op.clone(), self.fresh_read(host, &request));
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let pending = ServerRequest { process, connection: conn, id, op, fresh };
        failover.pending.insert(command, pending);
        ensure(failover.pending.len() <= PENDING_MAX, "queue-unbounded", || {
            format!("{} client requests are pending at the nodes", failover.pending.len())
        })?;
        self.counts.add(Count::Requests);
        trace_host!(
            self,
            host,
            Requests,
            "host {host} receives request {command} on connection {conn}: {:?}",
            request.op
        );
        let mut request = Work::request(request, Some(intruder::user("application".to_owned())));
        request.transaction.connection = Some(ClientConnection(conn));
        self.deliver_sql(host, CommandId(command), request)
    }

    /// Passes a node's progress report on to the failover client.
    pub(in crate::world) fn on_failover_progress(&mut self, host: usize, command: CommandId) {
        let pending = self.failover.as_ref().and_then(|failover| failover.pending.get(&command.0));
        let Some((conn, id)) = pending.map(|pending| (pending.connection, pending.id)) else {
            return;
        };
        if self.host_connections(host).is_some_and(|state| state.services.contains_key(&conn)) {
            self.send_to_client(conn, ToClient::Progress(id));
        }
    }

    /// Checks a node's reply to a failover client's request and sends it to the client.
    pub(in crate::world) fn on_failover_reply(
        &mut self,
        host: usize,
        id: CommandId,
        response: Response,
    ) -> CheckResult {
        let (reply, shard) = (&response.reply, response.shard);
        trace_host!(
            self,
            host,
            Requests,
            "host {host} replies to {} for {shard:?}: {reply:?}",
            id.0
        );
        let process = self.process_of(host);
        let pending = self.failover.as_mut().and_then(|failover| failover.pending.remove(&id.0));
        let Some(pending) = pending.filter(|pending| pending.process == process) else {
            let detail = format!(
                "host {host} replies to command {} with {reply:?}, but no such request is pending",
                id.0
            );
            return Err(Violation::new("unexpected-reply", detail));
        };
        self.count_reply(reply);
        self.expect_fresh(pending.fresh, reply);
        self.clients.transactions.check_step_runs_once(&pending.op, reply)?;
        self.queue_reply_checks(host, &pending, reply, shard);
        let Some(state) = self.host_connections(host) else { return Ok(()) };
        let service = state.services.get_mut(&pending.connection);
        if let Some(answer) = service.and_then(|service| service.on_response(pending.id, response))
        {
            self.send_to_client(pending.connection, answer);
        }
        Ok(())
    }

    /// Queues the checks of a reply, to run after all outputs of the current input.
    fn queue_reply_checks(
        &mut self,
        host: usize,
        pending: &ServerRequest,
        reply: &Reply,
        shard: Option<ShardId>,
    ) {
        let Some(shard) = shard else { return };
        let ack_kind = AckKind::of(&pending.op);
        self.defer(DeferredCheck::WriteQuorum(shard.log, ack_kind, reply.clone()));
        let shard_key = (shard.cluster, shard.log);
        if let Reply::Session { .. } = reply {
            self.counts.add(Count::SessionsOpened);
            let (cluster, log, before) = (shard.cluster, shard.log, ShardProgress::default());
            let opened = RequestRecord { cluster, log, operation: Operation::OpenSession, before };
            self.defer(DeferredCheck::ClientReply(Box::new(opened), reply.clone()));
        }
        let Some(idempotency) = pending.op.idempotency_key() else { return };
        let request_key = (idempotency.session.key(), idempotency.sequence);
        // The application's second commit has its own sequence number, and learns of the first.
        let is_repeated = |id| self.failover.iter().any(|it| it.repeated_commits.contains(&id));
        let reports_other = matches!(reply, Reply::Failed(RequestError::AlreadyDone { .. }))
            && pending.op.transaction().is_some_and(is_repeated);
        if reply.is_final() && !reports_other && (idempotency.cluster, idempotency.log) == shard_key
        {
            self.defer(DeferredCheck::SessionReply(shard_key, request_key, reply.clone()));
        }
        if *reply == Reply::Failed(RequestError::SessionExpired) {
            self.counts.add(Count::SessionsExpired);
            let ttl = self.plan.databases.as_ref().map(|plan| plan.limits.session_time_to_live);
            let node = self.hosts[host].node.as_ref();
            let in_cluster = node.and_then(|node| node.cluster()) == Some(idempotency.cluster);
            if in_cluster && idempotency.log == shard.log && ttl == Some(UNLIMITED_SESSION_TTL) {
                self.defer(DeferredCheck::SessionExpired(shard_key, idempotency.session));
            }
        }
    }

    /// Notes that a node reported a change that may affect the layout.
    pub(in crate::world) fn mark_layout_stale(&mut self, host: usize) {
        if let Some(state) = self.host_connections(host) {
            state.stale = true;
        }
    }

    /// Pushes the layout to a host's clients if it has changed.
    pub(in crate::world) fn push_layout(&mut self, host: usize) {
        let Some(failover) = &mut self.failover else { return };
        let state = &mut failover.servers[host];
        if !std::mem::take(&mut state.stale) {
            return;
        }
        let layout = self.hosts[host].node.as_ref().and_then(|node| node.layout());
        if layout == state.last_layout {
            return;
        }
        let before = std::mem::replace(&mut state.last_layout, layout.clone());
        let Some(layout) = layout else { return };
        let message = match before {
            Some(before) => ToClient::LayoutChanges(layout.changes_since(&before)),
            None => ToClient::Layout(layout),
        };
        self.send_to_clients(host, &message);
    }

    /// Pushes a node's reports of unhealthy copies to its clients.
    pub(in crate::world) fn push_copies(
        &mut self,
        host: usize,
        copies: &[(LogId, NodeId, CopyReport)],
    ) {
        let Some(state) = self.host_connections(host) else { return };
        state.copies = copies.to_vec();
        self.send_to_clients(host, &ToClient::Copies(copies.to_vec()));
    }

    fn send_to_clients(&mut self, host: usize, message: &ToClient) {
        let connections =
            self.host_connections(host).map(|state| state.services.keys().copied().collect());
        let connections: Vec<u64> = connections.unwrap_or_default();
        for connection in connections {
            self.send_to_client(connection, message.clone());
        }
    }

    /// Processes the connections and messages that arrived while a process was paused.
    pub(in crate::world) fn resume_client_connections(&mut self, host: usize) -> CheckResult {
        let boot = self.hosts[host].boot;
        let inbox = self
            .host_connections(host)
            .map(|state| std::mem::take(&mut state.inbox))
            .unwrap_or_default();
        for (conn, message) in inbox {
            if self.hosts[host].boot != boot || !self.hosts[host].is_up() {
                return Ok(());
            }
            match message {
                None => self.greet_client(host, conn),
                Some(message) => self.serve_client_message(host, conn, message)?,
            }
        }
        self.notice_closed_connections(host)
    }

    /// Closes all client connections of a process that has stopped.
    pub(in crate::world) fn close_client_connections(&mut self, host: usize, silent: bool) {
        let process = self.process_of(host);
        let Some(failover) = &mut self.failover else { return };
        failover.servers[host] = HostConnections::default();
        failover.pending.retain(|_, pending| pending.process != process);
        let open =
            failover.connections.iter().filter(|(_, c)| c.process == Some(process) && c.host_open);
        let connections: Vec<u64> = open.map(|(conn, _)| *conn).collect();
        for connection in connections {
            self.host_close(connection, silent);
        }
    }

    /// Handles the end of a connection that arrives at a host.
    pub(super) fn on_closed_at_host(&mut self, conn: u64) -> CheckResult {
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let Some(connection) = failover.connections.get_mut(&conn) else { return Ok(()) };
        connection.host_open = false;
        let (host, app, id) = (connection.host, connection.app, connection.id);
        let service = failover.servers[host].services.remove(&conn);
        failover.servers[host].inbox.retain(|(queued, _)| *queued != conn);
        if !failover.apps[app].connections.contains_key(&id) {
            failover.connections.remove(&conn);
        }
        failover.servers[host].closed.push((conn, service));
        self.notice_closed_connections(host)
    }

    /// Lets a running process cancel the requests of closed connections that begin transactions, and tell
    /// their owners.
    fn notice_closed_connections(&mut self, host: usize) -> CheckResult {
        let process = ProcessId { host, boot: self.hosts[host].boot };
        while !self.hosts[host].paused
            && let Some(failover) = &mut self.failover
            && let Some((conn, service)) = failover.servers[host].closed.pop()
        {
            let begins = failover.pending.iter().filter(|(_, request)| {
                (request.process, request.connection) == (process, conn)
                    && request.op.begins().is_some()
            });
            for id in Vec::from_iter(begins.map(|(command, _)| CommandId(*command))) {
                if self.is_alive(process) {
                    self.deliver(host, Input::CancelSql { id }, false)?;
                }
            }
            for request in service.iter().flat_map(Service::disconnections) {
                if self.is_alive(process) {
                    self.execute_client_request((host, conn), 0, request)?;
                }
            }
        }
        Ok(())
    }

    /// Delivers a server's message to a client's state machine.
    pub(super) fn receive_at_client(
        &mut self,
        app_index: usize,
        id: ConnectionId,
        message: ToClient,
    ) -> CheckResult {
        trace_client!(self, app_index, "receives on connection {}: {message:?}", id.0);
        let Some(failover) = &mut self.failover else { return Ok(()) };
        failover.replying_shard = match &message {
            ToClient::Reply { response, .. } => response.shard,
            _ => None,
        };
        if let (
            ToClient::Layout(layout) | ToClient::LayoutChanges(LayoutChanges { layout, .. }),
            Some(client),
        ) = (&message, &failover.apps[app_index].client)
        {
            let known = client.layout();
            if known.cluster == layout.cluster && layout.version < known.version {
                self.counts.add(Count::ClientLayoutsOlder);
            }
        }
        self.deliver_to_client(app_index, ClientInput::Received(id, message))?;
        if let Some(failover) = &mut self.failover {
            failover.replying_shard = None;
        }
        Ok(())
    }

    /// The host that runs `node`.
    pub(in crate::world) fn host_of(&self, node: NodeId) -> Option<usize> {
        self.running().find(|(_, candidate)| candidate.id() == node).map(|(host, _)| host)
    }
}
