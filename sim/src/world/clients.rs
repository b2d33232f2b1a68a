//! Direct clients, which submit SQL requests straight to nodes, and the handling of their replies.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::configuration::{ExecutionMode, SqlSettings};
use quorate_node::engine::Work;
use quorate_node::sql::{Op, Position, Reply, Request, RequestError, Response, Rows, Statements};
use quorate_node::{Command, CommandId, LinkId, LogId};

use super::fresh_reads::FreshRead;
use super::interactive::Transfers;
use super::intruder::{Intrusions, caller_of};
use super::outputs::DeferredCheck;
use super::sessions::{Attempt, ClientSessions};
use super::snapshot_reads::SnapshotReads;
use super::{ProcessId, SimEvent, World};
use crate::checks::ShardKey;
use crate::checks::copies::WriteAck;
use crate::checks::workloads::{Operation, RequestRecord, first_integer};
use crate::counts::Count;
use crate::outcome::{CheckResult, Violation};
use crate::plan::ClientPlan;
use crate::plan::clock::MS;
use crate::trace::trace_event;
use crate::view::{Lane, RequestOutcome, RequestRef, TraceEvent};

/// The state of a direct client.
#[derive(Debug)]
pub(crate) struct DirectClient {
    pub(super) plan: ClientPlan,
    /// The id of the request that it is waiting for.
    pub(super) pending_request: Option<u64>,
    /// The host that it currently uses.
    host: usize,
    /// Whether the client has to create its table next.
    pub(super) lacks_table: bool,
    /// The shard and position of its last write.
    pub(super) last_write: Option<(LogId, Position)>,
    /// The value that it last read from each register.
    pub(super) last_read: BTreeMap<i64, i64>,
}

/// A SQL request that a node has not answered yet.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    /// The client, or `None` for a probe or a restore.
    pub client: Option<usize>,
    /// The process that received the request.
    pub process: ProcessId,
    /// When the request was submitted.
    pub at: u64,
    /// The operation and the context for checking its reply.
    pub record: RequestRecord,
    /// What the node was asked to do, or `None` for a comparison or a restore.
    pub op: Option<Op>,
    /// Set if the request is an attempt of an exactly-once operation.
    pub attempt: Option<Attempt>,
    /// What it must see, if it is a default read.
    pub fresh: Option<FreshRead>,
    /// Whether its client does not wait for the reply.
    pub is_extra: bool,
    /// The timeout given to the node.
    pub timeout: Duration,
    /// Whether the node has reported progress, which extends the timeout.
    pub has_progressed: bool,
}

/// The shard and operation of a request, and when it was sent.
pub(super) type IssuedRequest = (LogId, Op, u64);

/// All direct clients and their pending requests.
#[derive(Debug, Default)]
pub(crate) struct DirectClients {
    pub(super) all: Vec<DirectClient>,
    /// The pending requests by id.
    pub requests: BTreeMap<u64, PendingRequest>,
    /// Requests that a node forwarded to an owner, by the sender's link id and the request id, with
    /// the number of their unanswered attempts.
    forwarded: BTreeMap<(LinkId, u64), (IssuedRequest, u32)>,
    /// The fragments of the message that is being sent, by the sender's link id.
    pub(super) fragments: BTreeMap<LinkId, Vec<u8>>,
    /// The results of writes that reported affected rows but had no effects, such as SQLite's
    /// full-text commands, each with the position at which it ran.
    pub(super) without_effects: Vec<(LogId, Position, Vec<Rows>)>,
    pub(super) snapshots: SnapshotReads,
    pub(super) intrusions: Intrusions,
    /// Sessions and their exactly-once operations.
    pub(super) sessions: ClientSessions,
    /// The interactive transactions that the clients have open.
    pub(super) transactions: Transfers,
    /// When the latest of those began, and when it last ran a step.
    latest_transaction: (u64, u64),
    /// The last number used as a request id, key or value.
    last_id: u64,
}

impl DirectClients {
    /// Creates the clients described by `plans`.
    pub(crate) fn of(plans: &[ClientPlan]) -> Self {
        let client = |plan: &ClientPlan| DirectClient {
            plan: plan.clone(),
            pending_request: None,
            host: plan.home,
            lacks_table: true,
            last_write: None,
            last_read: BTreeMap::new(),
        };
        Self { all: plans.iter().map(client).collect(), ..Self::default() }
    }

    pub(super) fn plan(&self, client_index: usize) -> &ClientPlan {
        &self.all[client_index].plan
    }

    /// The host that a client currently uses.
    pub(super) fn host(&self, client_index: usize) -> usize {
        self.all[client_index].host
    }

    /// Whether a transaction of these clients has worked for more than a second, which only a fault
    /// causes, and has not been idle for longer than `idle` since.
    pub(super) fn has_delayed_transaction(&self, now: u64, idle: Duration) -> bool {
        let (began, stepped) = self.latest_transaction;
        stepped - began > 1000 * MS && Duration::from_nanos(now - stepped) <= idle
    }

    pub(super) fn next(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// The number that [`DirectClients::next`] will return.
    pub(super) fn peek_next(&self) -> u64 {
        self.last_id + 1
    }

    pub(super) fn unique(&mut self) -> i64 {
        i64::try_from(self.next()).unwrap_or(i64::MAX)
    }

    /// Records a request that a node forwards over `link`. A node may repeat a request that is
    /// still unanswered, and any reply may then belong to the first attempt.
    pub(super) fn record_forward(&mut self, link: LinkId, id: u64, request: IssuedRequest) {
        self.forwarded.entry((link, id)).or_insert((request, 0)).1 += 1;
    }

    /// Removes an attempt of a forwarded request that is being answered. `link` is the forwarding
    /// node's link id.
    pub(super) fn take_forwarded(&mut self, link: LinkId, id: u64) -> Option<IssuedRequest> {
        let (request, unanswered) = self.forwarded.remove(&(link, id))?;
        if unanswered > 1 {
            self.forwarded.insert((link, id), (request.clone(), unanswered - 1));
        }
        Some(request)
    }

    /// Forgets the requests forwarded over a link that has closed.
    pub(super) fn forget_link(&mut self, link: LinkId) {
        self.forwarded.extract_if((link, 0)..=(link, u64::MAX), |_, _| true).for_each(drop);
        self.fragments.remove(&link);
    }
}

/// The kind of write that a successful reply acknowledges.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AckKind {
    /// The request commits no write.
    NoWrite,
    /// A write that the current owner executed itself.
    Write,
    /// A write in a session, which a previous owner may have executed.
    SessionWrite,
}

impl AckKind {
    pub(super) fn of(op: &Op) -> Self {
        match op {
            Op::Write | Op::OpenSession | Op::Commit(_, _, None, _) => Self::Write,
            Op::IdempotentWrite(_) | Op::Lookup(_) | Op::Commit(_, _, Some(_), _) => {
                Self::SessionWrite
            }
            Op::Read(_)
            | Op::ReadFeed(..)
            | Op::Begin(..)
            | Op::Resume(_)
            | Op::Step(..)
            | Op::Rollback(_)
            | Op::Abandon(_)
            | Op::KeepAlive(_)
            | Op::Disconnected
            | Op::Spool(_) => Self::NoWrite,
        }
    }
}

impl World {
    /// Sends a client's next request, unless it is still waiting, and schedules its next turn.
    pub(super) fn client_turn(&mut self, client_index: usize) -> CheckResult {
        if self.fault_free.is_some() {
            return Ok(());
        }
        let plan = self.clients.all[client_index].plan.clone();
        let wait = 1 + self.rng.client.long_tailed(plan.every_ms * MS);
        self.queue.push(self.now + wait, SimEvent::ClientTurn(client_index));
        self.send_extra_request(client_index)?;
        if let Some(id) = self.clients.all[client_index].pending_request {
            // A request is lost if the process that received it has stopped.
            if !self.is_lost(id) {
                return Ok(());
            }
            let lost = self.clients.requests.remove(&id).map(|request| request.record.operation);
            self.clients.all[client_index].pending_request = None;
            if lost.is_none_or(|operation| operation.is_interactive()) {
                self.on_step_reply(client_index, None)?;
            }
        }
        let hosts = self.hosts.len();
        let preferred = self.clients.all[client_index].host;
        let stays = plan.sticky
            && !self.clients.transactions.is_balanced(client_index)
            && self.hosts[preferred].is_up()
            && !self.rng.client.one_in(20);
        let host = if stays { preferred } else { self.rng.client.index(hosts) };
        // A client leaves the servers whose faults stay, as a load balancer would make it.
        let liveness = self.plan.liveness.filter(|liveness| self.now >= liveness.healed_at);
        let heals = |host: &usize| liveness.is_none_or(|liveness| liveness.heals(*host));
        let host = (host..hosts).chain(0..host).find(heals).unwrap_or(host);
        self.clients.all[client_index].host = host;
        let shard = Some(plan.shard).filter(|shard| *shard != "main" || self.rng.client.one_in(2));
        let name = format!("db{}", plan.database);
        let Some((cluster, log)) = self.shard_at(host, &name, plan.shard) else {
            self.clients.all[client_index].host = plan.home;
            return Ok(());
        };
        if let Some(sessions) = &plan.sessions
            && !self.may_begin_operation(client_index, host, sessions)?
        {
            return Ok(());
        }
        let step = self.next_transfer_step(client_index, (cluster, log))?;
        let (operation, op, transaction) = match step {
            Some(step) => step,
            None => {
                let (operation, statements) = self.next_operation(client_index, (cluster, log));
                let op = match &operation {
                    Operation::Read(_, consistency) | Operation::ReadBank(consistency) => {
                        Op::Read(*consistency)
                    }
                    Operation::Compare => {
                        let timeout = Duration::from_millis(plan.timeout_ms);
                        let shard = shard.map(str::to_owned);
                        let command =
                            (Command::Compare { database: name, shard, timeout }, timeout);
                        let sender = (host, Some(client_index));
                        let id =
                            self.submit_owner_command(sender, (cluster, log), operation, command)?;
                        self.clients.all[client_index].pending_request =
                            self.clients.requests.contains_key(&id).then_some(id);
                        return Ok(());
                    }
                    _ if plan.sessions.is_some() => {
                        return self.begin_session_operation(client_index, operation, statements);
                    }
                    _ => Op::Write,
                };
                (operation, op, Statements::new(statements))
            }
        };
        let request = Request {
            database: name,
            shard: shard.map(str::to_owned),
            op,
            transaction,
            timeout: Duration::from_millis(plan.timeout_ms),
        };
        let is_read = matches!(request.op, Op::Read(_));
        if operation.is_interactive() {
            self.keep_for_duplicates(client_index, &operation, &request);
        }
        let in_snapshot = (is_read && self.rng.client.one_in(3)).then(|| request.clone());
        let id =
            self.submit_request(host, Some(client_index), (cluster, log), operation, request)?;
        if self.clients.requests.contains_key(&id) {
            self.clients.all[client_index].pending_request = Some(id);
        }
        if let Some(request) = in_snapshot
            && self.shard_at(host, &request.database, plan.shard).is_some()
        {
            self.snapshot_read((client_index, host), request)?;
        }
        self.send_extra_request(client_index)
    }

    /// Resolves a shard name in a host's configuration. Returns `None` if the host is down or
    /// paused.
    pub(super) fn shard_at(&self, host: usize, database: &str, shard: &str) -> Option<ShardKey> {
        let host_state = &self.hosts[host];
        if host_state.paused {
            return None;
        }
        let node = host_state.node.as_ref()?;
        let shard = node.configuration()?.shard(database, shard)?;
        Some((node.cluster()?, shard.shard.log))
    }

    /// Submits a SQL request to a node and returns its id.
    pub(super) fn submit_request(
        &mut self,
        host: usize,
        client: Option<usize>,
        shard: ShardKey,
        operation: Operation,
        request: Request,
    ) -> Result<u64, Violation> {
        let op = (Some(request.op.clone()), request.timeout);
        let mut pending = self.pending_request((host, client), shard, operation, op);
        pending.fresh = self.fresh_read(host, &request);
        self.deliver_request(host, pending, request)
    }

    /// The state of a request that is about to be submitted.
    pub(super) fn pending_request(
        &self,
        (host, client): (usize, Option<usize>),
        (cluster, log): ShardKey,
        operation: Operation,
        (op, timeout): (Option<Op>, Duration),
    ) -> PendingRequest {
        let before = self.checks.shard_progress(cluster, log);
        let record = RequestRecord { cluster, log, operation, before };
        let process = self.process_of(host);
        let (at, attempt) = (self.now, None);
        PendingRequest {
            client,
            process,
            at,
            record,
            op,
            attempt,
            fresh: None,
            is_extra: false,
            timeout,
            has_progressed: false,
        }
    }

    pub(super) fn deliver_request(
        &mut self,
        host: usize,
        pending: PendingRequest,
        request: Request,
    ) -> Result<u64, Violation> {
        let mut request = Work::request(request, pending.client.and_then(caller_of));
        if self.fatal.is_armed(false) {
            self.fatal.mark(self.tier, false, request.transaction.statements_mut());
        }
        let id = self.record_request(host, pending);
        self.intrude(host, &request)?;
        self.deliver_sql(host, CommandId(id), request)?;
        Ok(id)
    }

    /// Registers a request that is about to be delivered, and returns its id.
    pub(super) fn record_request(&mut self, host: usize, pending: PendingRequest) -> u64 {
        let id = self.clients.next();
        let (lane, log) =
            (pending.client.map_or(Lane::Operators, Lane::DirectClient), Some(pending.record.log));
        let (request_ref, description) = (RequestRef::Request(id), &pending.record.operation);
        let event =
            TraceEvent::Request { id: request_ref, lane, host: Some(host), log, description };
        trace_event!(
            self,
            event,
            "host {host} receives request {id}: {:?} {:?}",
            pending.record,
            pending.op
        );
        self.counts.add(Count::Requests);
        self.clients.requests.insert(id, pending);
        id
    }

    /// Handles a node's reply to a SQL request. Queues the checks of the reply itself and, in case
    /// the node is the owner, of the write quorum.
    pub(super) fn on_sql_reply(
        &mut self,
        host: usize,
        id: CommandId,
        response: &Response,
    ) -> CheckResult {
        let reply = &response.reply;
        if let Some(verdict) = self.snapshot_replied(id, reply) {
            return verdict;
        }
        if let Some(verdict) = self.clients.intrusions.check_reply(id, reply) {
            return verdict;
        }
        if self.consumer_replied(id, reply) {
            return Ok(());
        }
        let event = TraceEvent::Response(RequestRef::Request(id.0), RequestOutcome::from(reply));
        trace_event!(self, event, "host {host} replies to {}: {reply:?}", id.0);
        let replier = self.process_of(host);
        let unexpected = |problem: &str| {
            let detail =
                format!("host {host} replies to request {} with {reply:?}, but {problem}", id.0);
            Err(Violation::new("unexpected-reply", detail))
        };
        let Some(request) = self.clients.requests.remove(&id.0) else {
            return unexpected("no such request is pending");
        };
        if request.process != replier {
            return unexpected("it was sent to another process");
        }
        self.check_reply_time(&request, reply)?;
        self.check_loaded(&request, reply)?;
        self.check_space_refusal(&request, reply)?;
        self.check_refusal(&request, reply)?;
        if request.client.is_some() && request.op.is_some() {
            self.judge_service(Some(host), request.at, reply);
        }
        let log = request.record.log;
        let transfers = &self.clients.transactions;
        let ack_kind = request.op.as_ref().map_or(AckKind::Write, |op| transfers.ack_kind(op));
        self.defer(DeferredCheck::WriteQuorum(log, ack_kind, reply.clone()));
        if let Some(op) = &request.op {
            self.clients.transactions.check_step_runs_once(op, reply)?;
            self.expect_confirmation((log, op.clone(), request.at), reply);
        }
        self.count_reply(reply);
        match reply {
            Reply::Began { .. } => self.clients.latest_transaction = (self.now, self.now),
            Reply::Stepped { .. } => self.clients.latest_transaction.1 = self.now,
            _ => {}
        }
        self.observe_response(&request, response);
        self.expect_fresh(request.fresh, reply);
        if let Some(attempt) = request.attempt {
            self.on_attempt_reply(host, id.0, (&request, attempt), reply);
            return Ok(());
        }
        self.defer(DeferredCheck::ClientReply(Box::new(request.record.clone()), reply.clone()));
        if let (Operation::Restore(_), Reply::Done { .. }) = (&request.record.operation, reply) {
            self.counts.add(Count::ContentRestored);
        }
        if request.is_extra {
            return Ok(());
        }
        let Some(client_index) = request.client else {
            self.probes.on_probe_reply(&mut self.counts, host, &request, reply);
            return Ok(());
        };
        if request.record.operation == Operation::OpenSession {
            self.on_session_reply(client_index, &request, reply);
            return Ok(());
        }
        self.clients.all[client_index].pending_request = None;
        if request.record.operation.is_interactive() {
            match (&request.record.operation, reply) {
                (Operation::Finish { .. } | Operation::RepeatedFinish(_), Reply::Done { .. }) => {
                    self.counts.add(Count::InteractiveFinished);
                }
                (Operation::Abandon(_), Reply::Done { .. }) => {
                    self.counts.add(Count::InteractiveAbandoned);
                }
                _ => {}
            }
            self.on_step_reply(client_index, Some(response))?;
        }
        self.update_client(client_index, &request.record, reply);
        Ok(())
    }

    /// Records a reply for the check of a liveness run.
    pub(super) fn judge_service(&mut self, host: Option<usize>, at: u64, reply: &Reply) {
        if self.service.as_mut().is_some_and(|it| it.record_reply(host, (at, self.now), reply)) {
            self.counts.add(Count::RequestsJudged);
        }
    }

    pub(super) fn count_reply(&mut self, reply: &Reply) {
        self.counts.add(match reply {
            Reply::Done { .. }
            | Reply::Session { .. }
            | Reply::Began { .. }
            | Reply::Stepped { .. }
            | Reply::Page(_) => Count::RequestsDone,
            Reply::Failed(RequestError::NoQuorum { .. }) => Count::RequestsNoQuorum,
            Reply::Failed(RequestError::OutcomeUnknown) => Count::RequestsUnknown,
            Reply::Failed(RequestError::CommittedBelowQuorum { .. }) => Count::RequestsBelowQuorum,
            Reply::Failed(_) => Count::RequestsFailed,
        });
    }

    pub(super) fn update_client(
        &mut self,
        client_index: usize,
        request: &RequestRecord,
        reply: &Reply,
    ) {
        if let (&Operation::Append(key), Reply::Done { .. }) = (&request.operation, reply)
            && self.fault_free.is_none()
            && self.rng.client.one_in(8)
        {
            self.schedule_in(1, SimEvent::ReadBack { client: client_index, key });
        }
        let client = &mut self.clients.all[client_index];
        match reply {
            Reply::Done { at, rows } => match &request.operation {
                Operation::Read(key, _) => {
                    if let Some(value) = rows.first().and_then(first_integer) {
                        client.last_read.insert(*key, value);
                    }
                }
                Operation::ReadBank(_) | Operation::FinishRead | Operation::Abandon(_) => {}
                _ => client.last_write = Some((request.log, *at)),
            },
            Reply::Failed(RequestError::Sql(error)) => {
                client.lacks_table = error.message.starts_with("no such table");
            }
            _ => {}
        }
    }

    /// Describes the write that a reply acknowledges, or returns `None` unless this host's node
    /// acknowledged a write as the owner.
    pub(super) fn write_ack(
        &self,
        host: usize,
        log: LogId,
        ack_kind: AckKind,
        reply: &Reply,
    ) -> Option<WriteAck> {
        let no_rows = Vec::new();
        let (at, rows) = match reply {
            Reply::Done { at, rows } => (at, rows),
            Reply::Session { session } => (&session.at, &no_rows),
            _ => return None,
        };
        // A write that changed no rows only reports the copy's position, which is committed but
        // need not meet the write quorum.
        if !rows.is_empty() && rows.iter().all(|rows| rows.affected == 0)
            || self.clients.without_effects.iter().any(|it| (it.0, it.1, &it.2) == (log, *at, rows))
        {
            return None;
        }
        let node = self.node(host)?;
        let cluster = node.cluster()?;
        let is_owner = match ack_kind {
            AckKind::NoWrite => false,
            AckKind::Write => {
                self.checks.shard(cluster, log)?.leaders.get(&at.term) == Some(&node.id())
            }
            // The current owner answers retries of earlier writes, using the current quorum
            // settings.
            AckKind::SessionWrite => node.shard(log)?.log().is_leader(),
        };
        if !is_owner {
            return None;
        }
        // Use the configuration that the node acts on. For a removed server, that is a relayed one,
        // newer than its own log.
        let shard = node.latest_config()?.shard_of(log)?;
        let mode = SqlSettings::of(&shard.database.settings).execution_mode;
        let asynchronous = mode == ExecutionMode::Asynchronous;
        let may_be_retry = ack_kind == AckKind::SessionWrite;
        let directory = self.hosts[host].dir.map(|dir| self.disks.get(dir));
        let written = match directory {
            Some(directory) if may_be_retry => directory.written(log),
            _ => None,
        };
        let past_max = self.plan.limits.past_memberships_max;
        let known_from = written.map(|log| log.remembered_from(past_max)).unwrap_or_default();
        Some(WriteAck { log, at: *at, known_from, rule: shard.write_quorum(), asynchronous })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_attempt_dates_a_request_until_every_attempt_is_answered() {
        let (mut clients, link) = (DirectClients::default(), LinkId(1));
        let send =
            |it: &mut DirectClients, at| it.record_forward(link, 7, (LogId(1), Op::Write, at));
        let answer = |it: &mut DirectClients| it.take_forwarded(link, 7).map(|(.., at)| at);
        send(&mut clients, 10);
        send(&mut clients, 20);
        assert_eq!(answer(&mut clients), Some(10));
        send(&mut clients, 30);
        assert_eq!([(); 3].map(|()| answer(&mut clients)), [Some(10), Some(10), None]);
        send(&mut clients, 40);
        assert_eq!(answer(&mut clients), Some(40));
    }
}
