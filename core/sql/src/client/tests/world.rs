//! Test harness: one client and simulated servers that share a history, with injectable failures
//! and message loss.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use quorate_raft::ids::{ClusterId, ConfigVersion, DatabaseId, Index, LogId, NodeId, Term};
use quorate_raft::shards::CopyStatus;

use super::super::*;
use crate::{
    Applied, Consistency, Digest, Failover, Grant, Home, IdempotencyKey, Loss, Op, Origin, Outcome,
    Position, Reply, Request, RequestError, Response, Resume, Rows, ServerProcess, SessionId,
    ShardId, SqlError, SqlErrorKind, Statement, Statements, StepCount, TransactionId,
    TransactionKey, TransactionMode, UserId, Value,
};

pub(super) const LOG: LogId = LogId(7);
pub(super) const DATABASE: DatabaseId = DatabaseId(1);

/// The parts of a successful response.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Success {
    pub position: Position,
    pub shard: Option<ShardId>,
    pub rows: Vec<Rows>,
    pub transaction: Option<TransactionId>,
}

/// The result that the application got for a request.
pub(super) type Answer = Result<Success, RequestError>;

fn answer(Response { reply, shard, .. }: Response) -> Answer {
    let position = reply.applied_at().unwrap_or_default();
    let transaction =
        if let Reply::Began { transaction, .. } = reply { Some(transaction) } else { None };
    Ok(Success { position, shard, rows: reply.into_rows()?, transaction })
}

/// Whether a client with valid credentials was told that its request was not applied.
pub(super) fn is_not_applied(error: &RequestError) -> bool {
    error.applied() == Applied::No
        && !matches!(error, RequestError::Denied(_) | RequestError::Unauthenticated(_))
}

/// How a server handles writes and linearizable reads.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum Behavior {
    /// Executes requests without any fault.
    Healthy,
    /// Keeps its connections open but responds to nothing.
    Frozen,
    /// Answers pings and executes requests, but never responds to them.
    Hangs,
    /// Executes the request and closes the connection without responding.
    AppliesAndDisconnects,
    /// Returns this error without executing the request.
    Fails(RequestError),
    /// Executes the request but reports an unknown outcome.
    AppliesWithUnknownOutcome,
    /// Does that only if the request's timeout is shorter than this.
    NeedsTimeout(Duration),
    /// Reports an unknown outcome for every request, like a node that has just stopped.
    Stopped,
}

pub(super) struct Server {
    pub node: NodeId,
    pub up: bool,
    pub behavior: Behavior,
    /// The applied index of the server's copy.
    pub applied: u64,
    pub requests: u64,
}

pub(super) struct World {
    pub now: Time,
    pub client: Client,
    pub servers: BTreeMap<SocketAddr, Server>,
    pub conns: BTreeMap<ConnectionId, SocketAddr>,
    /// Messages in flight to the servers. `to_client` holds the opposite direction.
    pub to_servers: VecDeque<(ConnectionId, ToServer)>,
    pub to_client: VecDeque<(ConnectionId, ToClient)>,
    pub results: BTreeMap<TicketId, Answer>,
    pub events: Vec<Event>,
    /// The sessions that the simulated cluster knows.
    pub sessions: BTreeSet<SessionId>,
    /// The log index and key of each executed write, by session and sequence number.
    pub executed: BTreeMap<(SessionId, u64), (u64, i64)>,
    /// How often each key was inserted.
    pub keys: BTreeMap<i64, u32>,
    pub index: u64,
    /// The open interactive transaction and the keys that it has inserted.
    pub open: Option<(TransactionId, Vec<i64>)>,
    /// The number of steps that the open transaction has run.
    open_steps: StepCount,
    /// The key with which the open transaction began.
    open_key: Option<TransactionKey>,
    /// The last transaction that was committed without a session.
    shared_commit: Option<TransactionId>,
    /// The keys that may not begin a transaction.
    abandoned: BTreeSet<TransactionKey>,
    /// The application's side: the transaction of each step, and how many steps have completed.
    step_tickets: BTreeMap<TicketId, TransactionId>,
    completed_steps: BTreeMap<TransactionId, StepCount>,
    pub begun: u64,
    /// The owner's term. Transactions and snapshots of earlier terms are lost.
    term: Term,
    /// The rowid that the next statement in a transaction reports.
    pub rowid: i64,
    /// The read-only transactions that hold a snapshot.
    pub snapshots: BTreeSet<TransactionId>,
    tickets: u64,
    pub dialed: Vec<SocketAddr>,
    pub layout: Layout,
    /// The current log of the database, which changes if it is recreated.
    pub log: LogId,
    /// The cluster that responds to requests.
    pub cluster: ClusterId,
    /// Whether the client's user lacks write permission.
    pub read_only: bool,
    /// Welcome delays by server. `welcomes` holds the scheduled ones.
    slow: BTreeMap<SocketAddr, Duration>,
    welcomes: Vec<(Time, ConnectionId, NodeId)>,
    /// Servers that reject the client, with the reason and whether it is permanent.
    refusing: BTreeMap<SocketAddr, (String, bool)>,
    /// The addresses that the driver declines to dial.
    pub barred: BTreeSet<SocketAddr>,
}

pub(super) fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, number], 2424))
}

impl World {
    pub(super) fn with_config(servers: u8, config: impl FnOnce(&mut ClientConfig)) -> Self {
        let mut client_config = ClientConfig::new((1..=servers).map(address).collect());
        // Most tests give the current server a fault, and expect the next request to meet it.
        client_config.strategy = Strategy::Sticky;
        config(&mut client_config);
        let layout = Layout {
            is_sender_impaired: false,
            cluster_version: None,
            cluster: Some(ClusterId(1)),
            version: ConfigVersion(1),
            servers: (1..=servers).map(layout_server).collect(),
            shards: vec![LayoutShard {
                database: "demo".to_owned(),
                id: DATABASE,
                name: "main".to_owned(),
                log: LOG,
                owner: Some(NodeId(1)),
                term: Term(1),
                is_linearizable: false,
                copies: (1..=servers).map(|n| (NodeId(n.into()), CopyStatus::Online)).collect(),
            }],
        };
        let server = |n: u8| {
            let (node, behavior) = (NodeId(n.into()), Behavior::Healthy);
            (address(n), Server { node, up: true, behavior, applied: 0, requests: 0 })
        };
        let now = Time::from_millis(1);
        let mut world = Self {
            now,
            client: Client::new(client_config, [3; 32], now),
            servers: (1..=servers).map(server).collect(),
            conns: BTreeMap::new(),
            to_servers: VecDeque::new(),
            to_client: VecDeque::new(),
            results: BTreeMap::new(),
            events: Vec::new(),
            sessions: BTreeSet::new(),
            executed: BTreeMap::new(),
            keys: BTreeMap::new(),
            index: 0,
            open: None,
            open_steps: 0,
            open_key: None,
            shared_commit: None,
            abandoned: BTreeSet::new(),
            step_tickets: BTreeMap::new(),
            completed_steps: BTreeMap::new(),
            begun: 0,
            term: Term(1),
            rowid: 1,
            snapshots: BTreeSet::new(),
            tickets: 0,
            dialed: Vec::new(),
            layout,
            log: LOG,
            cluster: ClusterId(1),
            read_only: false,
            slow: BTreeMap::new(),
            welcomes: Vec::new(),
            refusing: BTreeMap::new(),
            barred: BTreeSet::new(),
        };
        world.drain();
        world
    }

    pub(super) fn of(servers: u8) -> Self {
        let mut world = Self::with_config(servers, |_| {});
        world.run_until_idle();
        world
    }

    fn handle(&mut self, input: Input) {
        self.client.handle(self.now, input);
        self.drain();
    }

    fn drain(&mut self) {
        while let Some(output) = self.client.poll_output() {
            match output {
                Output::Dial(id, to) if self.barred.contains(&to) => self.handle(Input::Barred(id)),
                Output::Dial(id, to) => {
                    self.dialed.push(to);
                    self.conns.insert(id, to);
                    let refused = self.refusing.get(&to).cloned();
                    match self.servers.get(&to).filter(|server| server.up) {
                        Some(_) if refused.is_some() => {
                            let (reason, permanent) = refused.expect("checked by the guard");
                            self.to_client.push_back((id, ToClient::Refused { reason, permanent }));
                        }
                        Some(server) if self.slow.contains_key(&to) => {
                            self.welcomes.push((self.now + self.slow[&to], id, server.node));
                        }
                        Some(server) if server.behavior != Behavior::Frozen => {
                            let node = server.node;
                            self.to_client.push_back((id, greeting(process(node))));
                            self.to_client.push_back((id, ToClient::Layout(self.layout.clone())));
                        }
                        Some(_) => {}
                        None => self.close(id),
                    }
                }
                Output::Send(id, message) => self.to_servers.push_back((id, message)),
                Output::Close(id) => self.drop_connection(id),
                Output::Completed(ticket, response) => {
                    if let Some(txn) = self.step_tickets.remove(&ticket) {
                        let completed = self.completed_steps.entry(txn).or_default();
                        *completed += u64::from(response.reply.completes_step());
                    }
                    let before = self.results.insert(ticket, answer(response));
                    assert_eq!(before, None, "{ticket:?} got two results");
                }
                Output::Event(event) => self.events.push(event),
            }
        }
    }

    fn drop_connection(&mut self, id: ConnectionId) {
        self.to_servers.retain(|(conn, _)| *conn != id);
        self.to_client.retain(|(conn, _)| *conn != id);
        self.conns.remove(&id);
    }

    /// Breaks a connection, dropping its messages and notifying the client.
    pub(super) fn close(&mut self, id: ConnectionId) {
        if self.conns.contains_key(&id) {
            self.drop_connection(id);
            self.handle(Input::Closed(id));
        }
    }

    pub(super) fn close_first(&mut self) {
        self.conns.keys().next().copied().into_iter().for_each(|id| self.close(id));
    }

    pub(super) fn close_all(&mut self) {
        self.conns.clone().into_keys().for_each(|id| self.close(id));
    }

    /// Starts all servers and makes them healthy.
    pub(super) fn heal(&mut self) {
        self.set_all(&Behavior::Healthy);
        self.servers.values_mut().for_each(|server| server.up = true);
    }

    pub(super) fn set_all(&mut self, behavior: &Behavior) {
        self.servers.values_mut().for_each(|server| server.behavior = behavior.clone());
    }

    pub(super) fn set_applied(&mut self, index: u64) {
        self.servers.values_mut().for_each(|server| server.applied = index);
    }

    /// Sets the rejection of servers 1 to 3.
    pub(super) fn refuse_all(&mut self, rejection: Option<(&str, bool)>) {
        (1..=3).for_each(|server| self.refuse(server, rejection));
    }

    pub(super) fn crash(&mut self, server: u8) {
        self.servers.get_mut(&address(server)).expect("a server").up = false;
        let closed: Vec<ConnectionId> =
            self.conns.iter().filter(|(_, to)| **to == address(server)).map(|c| *c.0).collect();
        closed.into_iter().for_each(|id| self.close(id));
    }

    pub(super) fn start(&mut self, server: u8) {
        self.servers.get_mut(&address(server)).expect("a server").up = true;
    }

    /// Delays the server's welcome on future connections.
    pub(super) fn slow(&mut self, server: u8, ms: u64) {
        self.slow.insert(address(server), Duration::from_millis(ms));
    }

    pub(super) fn refuse(&mut self, server: u8, rejection: Option<(&str, bool)>) {
        match rejection {
            Some((rejection, permanent)) => {
                self.refusing.insert(address(server), (rejection.to_owned(), permanent))
            }
            None => self.refusing.remove(&address(server)),
        };
    }

    pub(super) fn set_behavior(&mut self, server: u8, behavior: Behavior) {
        self.servers.get_mut(&address(server)).expect("a server").behavior = behavior;
    }

    /// A `Begin` with a fresh key, if it is submitted next.
    pub(super) fn begin(&self) -> Op {
        Op::Begin(TransactionKey(self.tickets), TransactionMode::Immediate)
    }

    /// The step that follows those that have completed.
    pub(super) fn step(&self, txn: TransactionId) -> Op {
        Op::Step(txn, self.completed_steps.get(&txn).copied().unwrap_or_default())
    }

    /// The commit of the steps that have completed.
    pub(super) fn commit(&self, txn: TransactionId) -> Op {
        Op::Commit(txn, self.completed_steps.get(&txn).copied().unwrap_or_default(), None, false)
    }

    pub(super) fn request(&mut self, op: Op, key: i64, ms: u64) -> TicketId {
        self.submit("demo", op, insert(key), ms)
    }

    pub(super) fn statement(&mut self, sql: &str, ms: u64) -> TicketId {
        self.submit("demo", Op::Write, Statement::new(sql), ms)
    }

    pub(super) fn submit(&mut self, name: &str, op: Op, sql: Statement, ms: u64) -> TicketId {
        self.submit_request(Request {
            database: name.to_owned(),
            shard: None,
            transaction: Statements::new(vec![sql]),
            op,
            timeout: Duration::from_millis(ms),
        })
    }

    pub(super) fn submit_request(&mut self, request: Request) -> TicketId {
        self.tickets += 1;
        let ticket = TicketId(self.tickets);
        if let Op::Step(txn, _) = request.op {
            self.step_tickets.insert(ticket, txn);
        }
        self.handle(Input::Request(ticket, request));
        ticket
    }

    pub(super) fn write(&mut self, key: i64, ms: u64) -> TicketId {
        self.request(Op::Write, key, ms)
    }

    /// Submits a request with a timeout of one second, and asserts that it succeeds immediately.
    #[track_caller]
    pub(super) fn request_ok(&mut self, op: Op, key: i64) -> TicketId {
        let ticket = self.request(op, key, 1000);
        self.run_until_idle();
        self.response(ticket);
        ticket
    }

    #[track_caller]
    pub(super) fn write_ok(&mut self, key: i64) -> TicketId {
        self.request_ok(Op::Write, key)
    }

    pub(super) fn succeeded(&self, ticket: TicketId) -> bool {
        matches!(self.results.get(&ticket), Some(Ok(_)))
    }

    /// The response to a request that must have succeeded.
    #[track_caller]
    pub(super) fn response(&self, ticket: TicketId) -> &Success {
        let Some(Ok(response)) = self.results.get(&ticket) else { panic!("{:?}", self.results) };
        response
    }

    pub(super) fn cancel(&mut self, ticket: TicketId) {
        self.handle(Input::Cancel(ticket));
    }

    pub(super) fn report_progress(&mut self, id: ConnectionId) {
        self.handle(Input::Progress(id));
    }

    /// Delivers the next message to a server. Returns whether there was one.
    pub(super) fn deliver_to_server(&mut self) -> bool {
        let Some((id, message)) = self.to_servers.pop_front() else { return false };
        let Some(to) = self.conns.get(&id).copied() else { return true };
        let behavior = self.servers[&to].behavior.clone();
        if behavior == Behavior::Frozen {
            return true;
        }
        let ToServer::Sql { id: wire_id, request } = message else {
            if let ToServer::Ping(n) = message {
                self.to_client.push_back((id, ToClient::Pong(n)));
            }
            return true;
        };
        self.servers.get_mut(&to).expect("a server").requests += 1;
        let owner_needed = !request.op.can_use_any_copy() && request.op.holder().is_none();
        let reply = match behavior {
            _ if self.read_only && !request.op.is_read_only() => {
                let reason = "this statement requires the writer role".to_owned();
                Reply::Failed(RequestError::Denied(reason))
            }
            Behavior::Stopped => Reply::Failed(RequestError::OutcomeUnknown),
            Behavior::Fails(error) if owner_needed => Reply::Failed(error),
            Behavior::AppliesAndDisconnects if owner_needed => {
                self.run(to, &request);
                self.close(id);
                return true;
            }
            Behavior::AppliesWithUnknownOutcome if owner_needed => {
                self.run(to, &request);
                Reply::Failed(RequestError::OutcomeUnknown)
            }
            Behavior::NeedsTimeout(needed) if owner_needed && request.timeout < needed => {
                self.run(to, &request);
                Reply::Failed(RequestError::OutcomeUnknown)
            }
            Behavior::Hangs => {
                self.run(to, &request);
                return true;
            }
            _ => self.run(to, &request),
        };
        let no_shard = matches!(
            reply,
            Reply::Failed(RequestError::UnknownDatabase { .. } | RequestError::Denied(_))
        );
        let grant = self.open.as_ref().map(|(id, _)| Grant { term: self.term, number: id.number });
        let shard = (!no_shard).then_some(self.shard());
        let response = Response { shard, grant, ..reply.into() };
        self.to_client.push_back((id, ToClient::Reply { id: wire_id, response }));
        true
    }

    fn shard(&self) -> ShardId {
        ShardId { cluster: self.cluster, database: DATABASE, log: self.log }
    }

    fn run(&mut self, to: SocketAddr, Request { op, transaction, .. }: &Request) -> Reply {
        let at = |index| Position { index: Index(index), term: Term(1) };
        let is_open = |txn| self.open.as_ref().is_some_and(|(id, _)| *id == txn);
        match *op {
            Op::OpenSession => {
                self.index += 1;
                let session = SessionId { at: at(self.index), number: 0 };
                self.sessions.insert(session);
                Reply::Session { session }
            }
            Op::IdempotentWrite(dedup) => self.apply_once(dedup, Ok(vec![key_of(transaction)])),
            Op::Begin(_, TransactionMode::ReadOnly(_)) => {
                self.open_snapshot(vec![self.statement_result()])
            }
            Op::Begin(key, _) => self.lock(key, None),
            Op::Resume(ref resume) => self.resume(resume),
            Op::Step(txn, _) if self.snapshots.contains(&txn) => {
                self.outcome(transaction).respond(|rows| Reply::Stepped { rows }).reply
            }
            Op::Step(txn, steps) | Op::Commit(txn, steps, ..)
                if is_open(txn) && steps != self.open_steps =>
            {
                Reply::Failed(RequestError::OutOfOrder)
            }
            Op::Step(txn, _) if is_open(txn) => {
                self.run_step(transaction);
                self.outcome(transaction).respond(|rows| Reply::Stepped { rows }).reply
            }
            Op::Step(txn, _) => self.lost(txn),
            Op::Commit(txn, _, Some(dedup), _) => {
                let has_session = self.sessions.contains(&dedup.session);
                let open = self.open.take_if(|(id, _)| has_session && *id == txn);
                let keys = open.map(|(_, keys)| keys);
                self.apply_once(dedup, keys.ok_or(txn))
            }
            Op::Commit(txn, _, None, true) => match self.open.take_if(|(id, _)| *id == txn) {
                Some((_, keys)) => {
                    (self.index, self.shared_commit) = (self.index + 1, Some(txn));
                    keys.into_iter().for_each(|key| *self.keys.entry(key).or_default() += 1);
                    Reply::Done { at: at(self.index), rows: Vec::new() }
                }
                None => self.lost(txn),
            },
            Op::Rollback(txn) => {
                self.open.take_if(|(id, _)| *id == txn);
                self.snapshots.remove(&txn);
                Reply::EMPTY
            }
            Op::KeepAlive(_) | Op::Disconnected => Reply::EMPTY,
            Op::Abandon(key) => {
                self.abandoned.insert(key);
                self.open.take_if(|_| self.open_key == Some(key));
                Reply::EMPTY
            }
            Op::Read(consistency) => {
                let server = self.servers.get_mut(&to).expect("a server");
                match consistency {
                    Consistency::Linearizable => server.applied = self.index,
                    Consistency::Since(token) if token.at.index.0 > server.applied => {
                        return Reply::Failed(RequestError::TimedOut);
                    }
                    _ => {}
                }
                Reply::Done { at: at(server.applied), rows: Vec::new() }
            }
            Op::Write
            | Op::Lookup(_)
            | Op::Commit(_, _, None, false)
            | Op::Spool(_)
            | Op::ReadFeed(..) => {
                panic!("unexpected {op:?}")
            }
        }
    }

    /// Begins the transaction with this key, or returns it if it is open.
    fn lock(&mut self, key: TransactionKey, resume: Option<&Resume>) -> Reply {
        let began = |transaction| Reply::Began { transaction, at: Position::ZERO, rows: vec![] };
        match &self.open {
            Some((id, _)) if self.open_key == Some(key) => return began(*id),
            _ if self.abandoned.contains(&key) => return aborted("its client has abandoned it"),
            Some(_) => return Reply::Failed(RequestError::TimedOut),
            None => {}
        }
        let id = self.new_id(Home::Owner(Position { index: Index(self.index), term: self.term }));
        (self.open, self.open_key, self.open_steps) = (Some((id, Vec::new())), Some(key), 0);
        for step in resume.iter().flat_map(|resume| resume.journal.steps()) {
            self.run_step(&step.transaction);
        }
        began(id)
    }

    fn resume(&mut self, resume: &Resume) -> Reply {
        self.open.take_if(|(id, _)| *id == resume.replaces);
        let mut steps = resume.journal.steps().iter();
        match resume.origin {
            _ if resume.replaces.shard != self.shard() => {
                aborted("its database was dropped or belongs to another cluster")
            }
            Origin::Session(session) if !self.sessions.contains(&session) => {
                aborted("its database was restored or dropped, or its session expired")
            }
            _ if steps
                .any(|it| it.digest != Digest::of_outcome(&self.outcome(&it.transaction))) =>
            {
                aborted("its statements now give different results")
            }
            Origin::Session(_) => self.lock(resume.key, Some(resume)),
            Origin::Position(_) => self.open_snapshot(Vec::new()),
        }
    }

    fn open_snapshot(&mut self, rows: Vec<Rows>) -> Reply {
        let transaction = self.new_id(Home::Holder(NodeId(1)));
        self.snapshots.insert(transaction);
        Reply::Began { transaction, at: Position { index: Index(self.index), term: Term(1) }, rows }
    }

    fn new_id(&mut self, home: Home) -> TransactionId {
        self.begun += 1;
        TransactionId { shard: self.shard(), home, number: self.begun, user: UserId::ADMIN_TOKEN }
    }

    /// Runs a step of the open transaction.
    pub(super) fn run_step(&mut self, step: &Statements) {
        let (_, keys) = self.open.as_mut().expect("a transaction is open");
        keys.extend(Some(key_of(step)).filter(|key| *key >= 0));
        self.open_steps += 1;
    }

    /// The outcome of a step. A negative key simulates a constraint violation.
    fn outcome(&self, step: &Statements) -> Outcome {
        match key_of(step) {
            0.. => Ok(vec![self.statement_result()]).into(),
            key => {
                let (kind, message) = (SqlErrorKind::Constraint, format!("key {key} exists"));
                Err(SqlError::new(kind, 1555, message)).into()
            }
        }
    }

    fn statement_result(&self) -> Rows {
        Rows { affected: 1, last_insert_rowid: Some(self.rowid), ..Rows::default() }
    }

    fn lost(&self, txn: TransactionId) -> Reply {
        if self.shared_commit == Some(txn) {
            return Reply::Failed(RequestError::Unconfirmed("it may be committed".to_owned()));
        }
        Reply::Failed(RequestError::lost(match txn.term() {
            None => Failover::HolderUnreachable,
            Some(term) if term < self.term => Failover::OwnerChanged,
            Some(_) => return aborted("the transaction is unknown to the owner"),
        }))
    }

    /// Starts a new term, which ends the open transaction and all snapshots.
    pub(super) fn change_owner(&mut self) {
        (self.term, self.open) = (Term(self.term.0 + 1), None);
        self.snapshots.clear();
    }

    /// Applies a write unless it is a duplicate. `keys` is an error if its transaction is no longer
    /// open.
    fn apply_once(
        &mut self,
        dedup: IdempotencyKey,
        keys: Result<Vec<i64>, TransactionId>,
    ) -> Reply {
        if !self.sessions.contains(&dedup.session) || dedup.log != self.log {
            return Reply::Failed(RequestError::SessionExpired);
        }
        let request = (dedup.session, dedup.sequence);
        if !self.executed.contains_key(&request) {
            if dedup.sequence <= dedup.acknowledged {
                return Reply::Failed(RequestError::Superseded);
            }
            let keys = match keys {
                Ok(keys) => keys,
                Err(txn) => return self.lost(txn),
            };
            self.index += 1;
            self.executed.insert(request, (self.index, keys.first().copied().unwrap_or_default()));
            keys.into_iter().for_each(|key| *self.keys.entry(key).or_default() += 1);
        }
        let rows = vec![Rows { affected: 1, ..Rows::default() }];
        let at = Position { index: Index(self.executed[&request].0), term: Term(1) };
        Reply::Done { at, rows }
    }

    /// Delivers the next message to the client. Returns whether there was one.
    pub(super) fn deliver_to_client(&mut self) -> bool {
        let Some((id, message)) = self.to_client.pop_front() else { return false };
        if self.conns.contains_key(&id) {
            self.handle(Input::Received(id, message));
        }
        true
    }

    pub(super) fn run_until_idle(&mut self) {
        for _ in 0..100_000 {
            if !(self.deliver_to_server() || self.deliver_to_client()) {
                return;
            }
        }
        panic!("messages never stop flowing");
    }

    /// Delivers everything in flight before time advances by `ms`.
    pub(super) fn deliver_and_run_for(&mut self, ms: u64) {
        self.run_until_idle();
        self.run_for(ms);
    }

    /// Advances time by `ms`, firing timers and delivering messages.
    pub(super) fn run_for(&mut self, ms: u64) {
        let until = self.now + Duration::from_millis(ms);
        loop {
            let timer = self.client.next_timeout();
            let welcome = self.welcomes.iter().map(|(at, ..)| *at).min();
            let Some(due) = timer.into_iter().chain(welcome).min().filter(|due| *due <= until)
            else {
                break;
            };
            assert!(due > self.now, "the next timeout must be in the future");
            self.now = due;
            for (_, id, node) in self.welcomes.extract_if(.., |(at, ..)| *at <= due) {
                self.to_client.push_back((id, greeting(process(node))));
            }
            self.handle(Input::Timer);
            self.run_until_idle();
        }
        self.now = until;
        self.handle(Input::Timer);
        self.run_until_idle();
    }

    /// Advances time by `ms` without delivering messages.
    pub(super) fn tick(&mut self, ms: u64) {
        self.now = self.now + Duration::from_millis(ms);
        self.handle(Input::Timer);
    }

    /// The number of the server that the client is connected to.
    pub(super) fn server(&self) -> u8 {
        u8::try_from(self.current_server().expect("the client is connected").0).unwrap()
    }

    pub(super) fn current_server(&self) -> Option<NodeId> {
        self.events.iter().rev().find_map(|event| match event {
            Event::ServerChanged(node) => Some(*node),
            Event::Layout(_) | Event::Copies(_) | Event::Refused { .. } => None,
        })?
    }
}

pub(super) fn process(node: NodeId) -> ServerProcess {
    ServerProcess { node, incarnation: 1 }
}

pub(super) fn insert(key: i64) -> Statement {
    Statement::with("INSERT", [Value::Integer(key)])
}

fn key_of(transaction: &Statements) -> i64 {
    match transaction.statements().first().and_then(|statement| statement.args.first()) {
        Some(Value::Integer(key)) => *key,
        _ => 0,
    }
}

fn aborted(reason: &str) -> Reply {
    Reply::Failed(RequestError::lost(Loss::aborted(reason)))
}

fn layout_server(number: u8) -> LayoutServer {
    LayoutServer {
        node: NodeId(number.into()),
        name: format!("n{number}"),
        address: Some(address(number)),
        http: None,
        certificate_name: None,
        data_centers: vec![if number % 2 == 1 { "odd" } else { "even" }.to_owned()],
        is_online: true,
        is_impaired: false,
    }
}
