//! Direct clients that use sessions. They retry each operation on any node until its outcome is
//! known, and it must be applied exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_node::sql::{Op, Reply, Request, RequestError, SessionId, Statement, Statements};

use super::clients::PendingRequest;
use super::outputs::DeferredCheck;
use super::{SimEvent, World};
use crate::checks::ShardKey;
use crate::checks::workloads::{Operation, RequestRecord};
use crate::counts::Count;
use crate::outcome::{CheckResult, Violation};
use crate::plan::clock::MS;
use crate::plan::{SessionPlan, UNLIMITED_SESSION_TTL};
use crate::trace::trace_event;
use crate::view::{EventKind, Lane, TraceEvent};

/// The client's state of an open session.
#[derive(Debug)]
pub(super) struct OpenSession {
    target: ShardKey,
    pub(super) id: SessionId,
    /// When the client asked to open it.
    requested_at: u64,
    /// The last sequence number used.
    pub(super) last_sequence: u64,
    /// The sequence numbers above `acknowledged` that have a final reply.
    answered: BTreeSet<u64>,
    /// All sequence numbers up to this one have a final reply.
    pub(super) acknowledged: u64,
}

impl OpenSession {
    /// Compares both shard and id, because session ids are unique only within one shard of one
    /// cluster.
    pub(super) fn matches(&self, target: ShardKey, id: SessionId) -> bool {
        (self.target, self.id) == (target, id)
    }
}

/// One attempt of an exactly-once operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    /// The id of the operation, which all of its attempts share.
    pub operation: u64,
    /// The session that the attempt was sent in.
    pub session: SessionId,
    /// The sequence number in that session.
    pub sequence: u64,
    /// The attempt's deadline in simulated nanoseconds.
    pub deadline: u64,
}

/// An exactly-once operation that may still be sent.
#[derive(Debug)]
pub(super) struct PendingOperation {
    pub(super) client: usize,
    pub(super) target: ShardKey,
    pub(super) record: RequestRecord,
    pub(super) statements: Vec<Statement>,
    pub(super) session: SessionId,
    pub(super) sequence: u64,
    /// The number of attempts in the current session.
    pub(super) attempts: u32,
    /// The request ids of the unanswered attempts.
    pub(super) in_flight: BTreeSet<u64>,
    /// Whether the operation has its final reply and is only kept to send a late duplicate.
    pub(super) completed: bool,
    /// The number of the latest scheduled turn. Earlier turns are ignored.
    turn: u32,
}

/// The sessions and operations of all direct clients.
#[derive(Debug, Default)]
pub(super) struct ClientSessions {
    pub(super) open: BTreeMap<usize, OpenSession>,
    /// The id of each client's pending request to open a session.
    opening: BTreeMap<usize, u64>,
    pub(super) operations: BTreeMap<u64, PendingOperation>,
}

impl ClientSessions {
    /// The number of a client's operations that have no final reply yet.
    fn pending_count(&self, client: usize) -> usize {
        self.operations.values().filter(|op| op.client == client && !op.completed).count()
    }

    /// Describes the operations on the given shards that have no final reply yet.
    pub(super) fn unfinished(&self, shards: &BTreeSet<ShardKey>) -> Vec<String> {
        let open =
            self.operations.iter().filter(|(_, op)| !op.completed && shards.contains(&op.target));
        open.map(|(op_id, pending)| format!("{op_id} {:?}", pending.record)).collect()
    }
}

impl World {
    /// Whether a client may begin another operation. Starts opening a session if it has none.
    pub(super) fn may_begin_operation(
        &mut self,
        client: usize,
        host: usize,
        plan: &SessionPlan,
    ) -> Result<bool, Violation> {
        if self.fault_free.is_none() && self.rng.session.chance(plan.abandon_ppm) {
            self.clients.sessions.open.remove(&client);
        }
        if !self.clients.sessions.open.contains_key(&client) {
            self.open_session(client, host)?;
            return Ok(false);
        }
        Ok(self.clients.sessions.pending_count(client) < plan.concurrency)
    }

    fn open_session(&mut self, client: usize, host: usize) -> CheckResult {
        if let Some(id) = self.clients.sessions.opening.get(&client) {
            if !self.is_lost(*id) {
                return Ok(());
            }
            self.clients.requests.remove(id);
        }
        let plan = self.clients.plan(client).clone();
        let name = format!("db{}", plan.database);
        let Some(target) = self.shard_at(host, &name, plan.shard) else { return Ok(()) };
        let request = Request {
            database: name,
            shard: Some(plan.shard.to_owned()),
            transaction: Statements::default(),
            op: Op::OpenSession,
            timeout: Duration::from_millis(plan.timeout_ms),
        };
        let id = self.clients.peek_next();
        self.clients.sessions.opening.insert(client, id);
        let actual_id =
            self.submit_request(host, Some(client), target, Operation::OpenSession, request)?;
        assert_eq!(actual_id, id, "the request has the predicted id");
        Ok(())
    }

    /// Handles the reply to a request to open a session.
    pub(super) fn on_session_reply(
        &mut self,
        client: usize,
        request: &PendingRequest,
        reply: &Reply,
    ) {
        self.clients.sessions.opening.remove(&client);
        if let Reply::Session { session } = reply {
            self.counts.add(Count::SessionsOpened);
            let target = (request.record.cluster, request.record.log);
            let (id, requested_at, answered) = (*session, request.at, BTreeSet::new());
            let open = OpenSession {
                target,
                id,
                requested_at,
                last_sequence: 0,
                answered,
                acknowledged: 0,
            };
            self.clients.sessions.open.insert(client, open);
        }
    }

    /// Begins an exactly-once operation and sends its first attempt.
    pub(super) fn begin_session_operation(
        &mut self,
        client: usize,
        operation: Operation,
        statements: Vec<Statement>,
    ) -> CheckResult {
        let op_id = self.clients.next();
        let Some(open) = self.clients.sessions.open.get_mut(&client) else { return Ok(()) };
        open.last_sequence += 1;
        let ((cluster, log), session, sequence) = (open.target, open.id, open.last_sequence);
        let before = self.checks.shard_progress(cluster, log);
        let pending = PendingOperation {
            client,
            target: (cluster, log),
            record: RequestRecord { cluster, log, operation, before },
            statements,
            session,
            sequence,
            attempts: 0,
            in_flight: BTreeSet::new(),
            completed: false,
            turn: 0,
        };
        self.clients.sessions.operations.insert(op_id, pending);
        let host = self.clients.host(client);
        self.send_attempt(op_id, host)
    }

    /// Sends the next attempt of an operation, unless `turn` is outdated.
    pub(super) fn session_turn(&mut self, op_id: u64, turn: u32) -> CheckResult {
        let Some(pending) = self.clients.sessions.operations.get(&op_id) else { return Ok(()) };
        if pending.turn != turn {
            return Ok(());
        }
        let (client, target, session) = (pending.client, pending.target, pending.session);
        let (attempts, done) = (pending.attempts, pending.completed);
        let open = pending.in_flight.clone();
        let Some(host) = self.host_for(client, target) else {
            self.schedule_retry(op_id, 300 * MS);
            return Ok(());
        };
        let current = self.clients.sessions.open.get(&client);
        if attempts == 0 && !current.is_some_and(|open| open.matches(target, session)) {
            return self.move_to_new_session(op_id, host);
        }
        if done {
            self.counts.add(Count::DuplicatesLate);
            self.send_attempt(op_id, host)?;
            self.clients.sessions.operations.remove(&op_id);
            return Ok(());
        }
        let lost: Vec<u64> = open.into_iter().filter(|id| self.is_lost(*id)).collect();
        for id in lost {
            self.clients.requests.remove(&id);
            if let Some(pending) = self.clients.sessions.operations.get_mut(&op_id) {
                pending.in_flight.remove(&id);
            }
        }
        self.send_attempt(op_id, host)
    }

    /// Whether no reply to a request can arrive any more, because it was answered or its process
    /// has stopped.
    pub(super) fn is_lost(&self, id: u64) -> bool {
        self.clients.requests.get(&id).is_none_or(|request| !self.is_alive(request.process))
    }

    /// Chooses the host for the next attempt. In the fault-free phase, only hosts that know the
    /// shard qualify.
    fn host_for(&mut self, client: usize, target: ShardKey) -> Option<usize> {
        let hosts = self.hosts.len();
        let rng = &mut self.rng.session;
        let preferred = self.clients.host(client);
        let drawn = if rng.one_in(3) { preferred } else { rng.index(hosts) };
        if self.fault_free.is_none() {
            return Some(drawn);
        }
        let plan = self.clients.plan(client);
        let name = format!("db{}", plan.database);
        let mut all = (0..hosts).map(|step| (drawn + step) % hosts);
        all.find(|host| self.shard_at(*host, &name, plan.shard) == Some(target))
    }

    /// Moves an operation that was not executed in its expired session to the client's next
    /// session.
    fn move_to_new_session(&mut self, op_id: u64, host: usize) -> CheckResult {
        let Some(pending) = self.clients.sessions.operations.get_mut(&op_id) else {
            return Ok(());
        };
        let client = pending.client;
        let Some(open) = self.clients.sessions.open.get_mut(&client) else {
            self.open_session(client, host)?;
            self.schedule_retry(op_id, 50 * MS);
            return Ok(());
        };
        if open.target != pending.target {
            // The shard name now refers to a different shard.
            self.clients.sessions.operations.remove(&op_id);
            return Ok(());
        }
        open.last_sequence += 1;
        (pending.session, pending.sequence) = (open.id, open.last_sequence);
        self.counts.add(Count::SessionsRenewed);
        self.send_attempt(op_id, host)
    }

    /// Schedules an operation's next turn in `delay` nanoseconds, cancelling any earlier one.
    pub(super) fn schedule_retry(&mut self, op_id: u64, delay: u64) {
        let Some(pending) = self.clients.sessions.operations.get_mut(&op_id) else { return };
        pending.turn += 1;
        let turn = pending.turn;
        self.schedule_in(delay, SimEvent::SessionTurn { operation: op_id, turn });
    }

    /// Handles the reply to an attempt.
    pub(super) fn on_attempt_reply(
        &mut self,
        host: usize,
        id: u64,
        (request, attempt): (&PendingRequest, Attempt),
        reply: &Reply,
    ) {
        let Attempt { operation: op_id, session, sequence, .. } = attempt;
        let target = (request.record.cluster, request.record.log);
        let (mut first, mut unfinished) = (false, false);
        if let Some(pending) = self.clients.sessions.operations.get_mut(&op_id) {
            pending.in_flight.remove(&id);
            (first, unfinished) = (pending.attempts == 1, !pending.completed);
        }
        let is_final = reply.is_final();
        let key = (session.key(), sequence);
        if first && !is_final && *reply != Reply::Failed(RequestError::OutcomeUnknown) {
            self.defer(DeferredCheck::NotExecuted(target, key));
        }
        if is_final {
            self.defer(DeferredCheck::SessionReply(target, key, reply.clone()));
            self.complete_operation(op_id, &request.record, reply);
        } else if *reply == Reply::Failed(RequestError::SessionExpired) {
            self.on_session_expired(host, op_id, (target, session));
        } else if unfinished {
            let delay = 1 + self.rng.session.below(100 * MS);
            self.schedule_retry(op_id, delay);
        }
    }

    /// Handles a final reply, which may be a duplicate.
    fn complete_operation(&mut self, op_id: u64, record: &RequestRecord, reply: &Reply) {
        let sessions = &mut self.clients.sessions;
        let Some(pending) =
            sessions.operations.get_mut(&op_id).filter(|pending| !pending.completed)
        else {
            let superseded = *reply == Reply::Failed(RequestError::Superseded);
            let count = if superseded { Count::AnswersSuperseded } else { Count::RepliesRepeated };
            self.counts.add(count);
            return;
        };
        pending.completed = true;
        let (client, target, session) = (pending.client, pending.target, pending.session);
        let sequence = pending.sequence;
        let open = sessions.open.get_mut(&client);
        if let Some(open) = open.filter(|open| open.matches(target, session)) {
            open.answered.insert(sequence);
            while open.answered.remove(&(open.acknowledged + 1)) {
                open.acknowledged += 1;
            }
        }
        self.defer(DeferredCheck::ClientReply(Box::new(record.clone()), reply.clone()));
        self.update_client(client, record, reply);
        let plan = self.clients.plan(client).sessions.as_ref();
        let late_ppm = plan.map_or(0, |plan| plan.late_ppm);
        if self.rng.session.chance(late_ppm) {
            let delay = 1 + self.rng.session.long_tailed(2_000 * MS);
            self.schedule_retry(op_id, delay);
        } else {
            self.clients.sessions.operations.remove(&op_id);
        }
    }

    /// Handles a reply that says an operation's session has expired.
    fn on_session_expired(
        &mut self,
        host: usize,
        op_id: u64,
        (target, session): (ShardKey, SessionId),
    ) {
        let sessions = &mut self.clients.sessions;
        let Some(pending) = sessions.operations.get_mut(&op_id) else { return };
        let (client, done, attempts) = (pending.client, pending.completed, pending.attempts);
        let current = sessions.open.get(&client).filter(|open| open.matches(target, session));
        let requested_at = current.map(|open| open.requested_at);
        if current.is_some() {
            sessions.open.remove(&client);
            self.counts.add(Count::SessionsExpired);
        }
        let plan = self.clients.plan(client);
        let name = format!("db{}", plan.database);
        let same_shard = self.shard_at(host, &name, plan.shard) == Some(target);
        let ttl = self.plan.databases.as_ref().map(|plan| plan.limits.session_time_to_live);
        let is_young = requested_at.zip(ttl).is_some_and(|(at, ttl)| self.is_well_within(at, ttl));
        if same_shard && (is_young || ttl == Some(UNLIMITED_SESSION_TTL)) {
            self.defer(DeferredCheck::SessionExpired(target, session));
        }
        if done {
            return;
        }
        trace_event!(
            self,
            TraceEvent::InLane(Lane::DirectClient(client), EventKind::Requests),
            "the session of operation {op_id} expired after {attempts} attempts"
        );
        if attempts == 1 && !(self.fault_free.is_some() && self.sessions_expire_in_flight()) {
            // The only attempt was rejected, so the operation can safely be retried in a new
            // session.
            if let Some(pending) = self.clients.sessions.operations.get_mut(&op_id) {
                pending.attempts = 0;
            }
            self.schedule_retry(op_id, 10 * MS);
            return;
        }
        self.counts.add(Count::SessionOutcomesUnknown);
        self.clients.sessions.operations.remove(&op_id);
    }

    /// Whether the session lifetime is so short that a session may expire before its first request
    /// arrives, when both are forwarded through other hosts to the owner. Clients then cannot make
    /// progress, which is not a bug in the nodes.
    fn sessions_expire_in_flight(&self) -> bool {
        let Some(databases) = &self.plan.databases else { return false };
        let latency_us = 4 * self.plan.network.latency_max_us()
            + 2 * databases.call_max_us
            + 2 * self.plan.disks.sync_max_us;
        databases.limits.session_time_to_live < Duration::from_micros(latency_us)
    }

    /// Schedules all operations for a prompt retry at the start of the fault-free phase.
    pub(super) fn retry_all_operations(&mut self) {
        let open: Vec<u64> = self.clients.sessions.operations.keys().copied().collect();
        for op_id in open {
            let delay = self.rng.session.below(2_000 * MS);
            self.schedule_retry(op_id, delay);
        }
    }

    /// Describes the unfinished operations on shards that accept writes.
    pub(super) fn unfinished_operations(&self, probes: &[super::Probe]) -> Vec<String> {
        let shards = probes.iter().map(|(_, cluster, log)| (*cluster, *log)).collect();
        self.clients.sessions.unfinished(&shards)
    }
}
