//! Direct clients that use sessions. They retry each operation on any node until its outcome is
//! known, and it must be applied exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_core::engine::{Statement, Transaction};
use quorate_core::node::SqlRequest;
use quorate_core::shard::{Reply, SessionId, ShardError, SqlKind};
use quorate_core::{ClusterId, LogId};

use super::clients::Request;
use super::outputs::Late;
use super::{What, World};
use crate::checks::workloads::{Asked, Operation};
use crate::counts::Count;
use crate::network::MS;
use crate::outcome::{Verdict, Violation};
use crate::plan::{NEVER_ENDS, SessionPlan};
use crate::trace::tell;
use crate::view::{Kind, Lane, Told};

/// The client's state of an open session.
#[derive(Debug)]
pub(super) struct Open {
    of: (ClusterId, LogId),
    pub(super) id: SessionId,
    /// The last sequence number used.
    pub(super) last: u64,
    /// The sequence numbers above `acknowledged` that have a final reply.
    ended: BTreeSet<u64>,
    /// All sequence numbers up to this one have a final reply.
    pub(super) acknowledged: u64,
}

impl Open {
    /// Compares both shard and id, because session ids are unique only within one shard of one
    /// cluster.
    pub(super) fn is(&self, of: (ClusterId, LogId), id: SessionId) -> bool {
        (self.of, self.id) == (of, id)
    }
}

/// One attempt of an exactly-once operation.
#[derive(Clone, Copy, Debug)]
pub struct Attempt {
    /// The operation's id.
    pub operation: u64,
    /// The session that the attempt was sent in.
    pub session: SessionId,
    /// The sequence number in that session.
    pub sequence: u64,
    /// The attempt's deadline in simulated nanoseconds.
    pub until: u64,
}

/// An exactly-once operation that may still be sent.
#[derive(Debug)]
pub(super) struct Doing {
    pub(super) client: usize,
    pub(super) of: (ClusterId, LogId),
    pub(super) asked: Asked,
    pub(super) statements: Vec<Statement>,
    pub(super) session: SessionId,
    pub(super) sequence: u64,
    /// The number of attempts in the current session.
    pub(super) sent: u32,
    /// The request ids of the unanswered attempts.
    pub(super) open: BTreeSet<u64>,
    /// Whether the operation has its final reply and is only kept to send a late duplicate.
    pub(super) over: bool,
    /// The number of the latest scheduled turn. Earlier turns are ignored.
    turn: u32,
}

/// The sessions and operations of all direct clients.
#[derive(Debug, Default)]
pub(super) struct Sessions {
    pub(super) open: BTreeMap<usize, Open>,
    /// The id of each client's pending request to open a session.
    opening: BTreeMap<usize, u64>,
    pub(super) doing: BTreeMap<u64, Doing>,
}

impl Sessions {
    /// The number of a client's operations that have no final reply yet.
    fn under_way(&self, client: usize) -> usize {
        self.doing.values().filter(|doing| doing.client == client && !doing.over).count()
    }

    /// Describes the operations on the given shards that have no final reply yet.
    pub(super) fn unfinished(&self, of: &BTreeSet<(ClusterId, LogId)>) -> Vec<String> {
        let open = self.doing.iter().filter(|(_, doing)| !doing.over && of.contains(&doing.of));
        open.map(|(number, doing)| format!("{number} {:?}", doing.asked)).collect()
    }
}

impl World {
    /// Whether a client may begin another operation. Starts opening a session if it has none.
    pub(super) fn may_begin(
        &mut self,
        which: usize,
        host: usize,
        plan: &SessionPlan,
    ) -> Result<bool, Violation> {
        if !self.clients.sessions.open.contains_key(&which) {
            self.open_session(which, host)?;
            return Ok(false);
        }
        Ok(self.clients.sessions.under_way(which) < plan.at_once)
    }

    fn open_session(&mut self, which: usize, host: usize) -> Verdict {
        if let Some(id) = self.clients.sessions.opening.get(&which) {
            let waits = self.clients.requests.get(id).is_some_and(|r| self.is_now(r.by));
            if waits {
                return Ok(());
            }
            self.clients.requests.remove(id);
        }
        let plan = self.clients.plan(which).clone();
        let name = format!("db{}", plan.database);
        let Some(of) = self.shard_at(host, &name, plan.shard) else { return Ok(()) };
        let request = SqlRequest {
            database: name,
            shard: Some(plan.shard.to_owned()),
            transaction: Transaction::default(),
            kind: SqlKind::OpenSession,
            timeout: Duration::from_millis(plan.timeout_ms),
        };
        let id = self.clients.peek_next();
        self.clients.sessions.opening.insert(which, id);
        let asked = self.ask(host, Some(which), of, Operation::Open, request)?;
        assert_eq!(asked, id, "the request has the predicted id");
        Ok(())
    }

    /// Handles the reply to a request to open a session.
    pub(super) fn session_answered(&mut self, which: usize, asked: &Asked, reply: &Reply) {
        self.clients.sessions.opening.remove(&which);
        if let Reply::Session { session } = reply {
            self.counts.add(Count::SessionsOpened);
            let of = (asked.cluster, asked.log);
            let (id, ended) = (*session, BTreeSet::new());
            let open = Open { of, id, last: 0, ended, acknowledged: 0 };
            self.clients.sessions.open.insert(which, open);
        }
    }

    /// Begins an exactly-once operation and sends its first attempt.
    pub(super) fn begin_once(
        &mut self,
        which: usize,
        operation: Operation,
        statements: Vec<Statement>,
    ) -> Verdict {
        let number = self.clients.next();
        let Some(open) = self.clients.sessions.open.get_mut(&which) else { return Ok(()) };
        open.last += 1;
        let ((cluster, log), session, sequence) = (open.of, open.id, open.last);
        let before = self.checks.before(cluster, log);
        let doing = Doing {
            client: which,
            of: (cluster, log),
            asked: Asked { cluster, log, operation, before },
            statements,
            session,
            sequence,
            sent: 0,
            open: BTreeSet::new(),
            over: false,
            turn: 0,
        };
        self.clients.sessions.doing.insert(number, doing);
        let host = self.clients.host(which);
        self.attempt(number, host)
    }

    /// Sends the next attempt of an operation, unless `turn` is outdated.
    pub(super) fn once(&mut self, number: u64, turn: u32) -> Verdict {
        let Some(doing) = self.clients.sessions.doing.get(&number) else { return Ok(()) };
        if doing.turn != turn {
            return Ok(());
        }
        let (which, of, session) = (doing.client, doing.of, doing.session);
        let (sent, over) = (doing.sent, doing.over);
        let open = doing.open.clone();
        let Some(host) = self.host_for(which, of) else {
            self.once_again(number, 300 * MS);
            return Ok(());
        };
        let current = self.clients.sessions.open.get(&which);
        if sent == 0 && !current.is_some_and(|open| open.is(of, session)) {
            return self.renew(number, host);
        }
        if over {
            self.counts.add(Count::DuplicatesLate);
            self.attempt(number, host)?;
            self.clients.sessions.doing.remove(&number);
            return Ok(());
        }
        let lost: Vec<u64> = open.into_iter().filter(|id| self.is_lost(*id)).collect();
        for id in lost {
            self.clients.requests.remove(&id);
            if let Some(doing) = self.clients.sessions.doing.get_mut(&number) {
                doing.open.remove(&id);
            }
        }
        self.attempt(number, host)
    }

    /// Whether no reply to a request can arrive any more, because it was answered or its process
    /// has stopped.
    pub(super) fn is_lost(&self, id: u64) -> bool {
        self.clients.requests.get(&id).is_none_or(|request| !self.is_now(request.by))
    }

    /// Chooses the host for the next attempt. In the fault-free phase, only hosts that know the
    /// shard qualify.
    fn host_for(&mut self, which: usize, of: (ClusterId, LogId)) -> Option<usize> {
        let hosts = self.hosts.len();
        let dice = &mut self.session_dice;
        let usual = self.clients.host(which);
        let drawn = if dice.one_in(3) { usual } else { dice.index(hosts) };
        if self.peace.is_none() {
            return Some(drawn);
        }
        let plan = self.clients.plan(which);
        let name = format!("db{}", plan.database);
        let mut all = (0..hosts).map(|step| (drawn + step) % hosts);
        all.find(|host| self.shard_at(*host, &name, plan.shard) == Some(of))
    }

    /// Moves an operation that was not executed in its expired session to the client's next
    /// session.
    fn renew(&mut self, number: u64, host: usize) -> Verdict {
        let Some(doing) = self.clients.sessions.doing.get_mut(&number) else { return Ok(()) };
        let which = doing.client;
        let Some(open) = self.clients.sessions.open.get_mut(&which) else {
            self.open_session(which, host)?;
            self.once_again(number, 50 * MS);
            return Ok(());
        };
        if open.of != doing.of {
            // The shard name now refers to a different shard.
            self.clients.sessions.doing.remove(&number);
            return Ok(());
        }
        open.last += 1;
        (doing.session, doing.sequence) = (open.id, open.last);
        self.counts.add(Count::SessionsRenewed);
        self.attempt(number, host)
    }

    /// Schedules an operation's next turn in `after` nanoseconds, cancelling any earlier one.
    pub(super) fn once_again(&mut self, number: u64, after: u64) {
        let Some(doing) = self.clients.sessions.doing.get_mut(&number) else { return };
        doing.turn += 1;
        self.queue.push(self.now + after, What::Once { operation: number, turn: doing.turn });
    }

    /// Handles the reply to an attempt.
    pub(super) fn attempt_answered(
        &mut self,
        host: usize,
        id: u64,
        (request, attempt): (&Request, Attempt),
        reply: &Reply,
    ) {
        let Attempt { operation: number, session, sequence, .. } = attempt;
        let of = (request.asked.cluster, request.asked.log);
        if let Some(doing) = self.clients.sessions.doing.get_mut(&number) {
            doing.open.remove(&id);
        }
        let is_final = reply.is_final();
        let sent = (session.key(), sequence);
        let first = self.clients.sessions.doing.get(&number).is_some_and(|doing| doing.sent == 1);
        if first && !is_final && *reply != Reply::Failed(ShardError::OutcomeUnknown) {
            self.late.push(Late::NothingRan(of, sent));
        }
        if is_final {
            self.late.push(Late::Once(of, sent, reply.clone()));
            self.once_done(number, &request.asked, reply);
        } else if *reply == Reply::Failed(ShardError::SessionExpired) {
            self.once_expired(host, number, (of, session));
        } else if self.clients.sessions.doing.get(&number).is_some_and(|doing| !doing.over) {
            let after = 1 + self.session_dice.below(100 * MS);
            self.once_again(number, after);
        }
    }

    /// Handles a final reply, which may be a duplicate.
    fn once_done(&mut self, number: u64, asked: &Asked, reply: &Reply) {
        let sessions = &mut self.clients.sessions;
        let Some(doing) = sessions.doing.get_mut(&number).filter(|doing| !doing.over) else {
            let superseded = *reply == Reply::Failed(ShardError::Superseded);
            let count = if superseded { Count::AnswersSuperseded } else { Count::AnswersAgain };
            self.counts.add(count);
            return;
        };
        doing.over = true;
        let (which, of, session) = (doing.client, doing.of, doing.session);
        let sequence = doing.sequence;
        let open = sessions.open.get_mut(&which);
        if let Some(open) = open.filter(|open| open.is(of, session)) {
            open.ended.insert(sequence);
            while open.ended.remove(&(open.acknowledged + 1)) {
                open.acknowledged += 1;
            }
        }
        self.late.push(Late::Answered(Box::new(asked.clone()), reply.clone()));
        self.learn(which, asked, reply);
        let plan = self.clients.plan(which).sessions.as_ref();
        let late_ppm = plan.map_or(0, |plan| plan.late_ppm);
        if self.session_dice.chance(late_ppm) {
            let after = 1 + self.session_dice.tailed(2_000 * MS);
            self.once_again(number, after);
        } else {
            self.clients.sessions.doing.remove(&number);
        }
    }

    /// Handles a reply that says an operation's session has expired.
    fn once_expired(
        &mut self,
        host: usize,
        number: u64,
        (of, session): ((ClusterId, LogId), SessionId),
    ) {
        let sessions = &mut self.clients.sessions;
        let Some(doing) = sessions.doing.get_mut(&number) else { return };
        let (which, over, sent) = (doing.client, doing.over, doing.sent);
        if sessions.open.get(&which).is_some_and(|open| open.is(of, session)) {
            sessions.open.remove(&which);
            self.counts.add(Count::SessionsExpired);
        }
        let plan = self.clients.plan(which);
        let name = format!("db{}", plan.database);
        let here = self.shard_at(host, &name, plan.shard) == Some(of);
        let ends = self.plan.databases.as_ref().map(|plan| plan.limits.session_time_to_live);
        if here && ends == Some(NEVER_ENDS) {
            self.late.push(Late::Expired(of, session));
        }
        if over {
            return;
        }
        tell!(
            self,
            Told::In(Lane::Client(which), Kind::Requests),
            "the session of operation {number} expired after {sent} attempts"
        );
        if sent == 1 && !(self.peace.is_some() && self.sessions_end_on_their_way()) {
            // The only attempt was rejected, so the operation can safely be retried in a new
            // session.
            if let Some(doing) = self.clients.sessions.doing.get_mut(&number) {
                doing.sent = 0;
            }
            self.once_again(number, 10 * MS);
            return;
        }
        self.counts.add(Count::OnceUnknown);
        self.clients.sessions.doing.remove(&number);
    }

    /// Whether the session lifetime is so short that a session may expire before its first request
    /// arrives, when both are forwarded through other hosts to the owner. Clients then cannot make
    /// progress, which is not a bug in the nodes.
    fn sessions_end_on_their_way(&self) -> bool {
        let Some(databases) = &self.plan.databases else { return false };
        let us = 4 * self.plan.network.way_max_us()
            + 2 * databases.call_max_us
            + 2 * self.plan.disks.sync_max_us;
        databases.limits.session_time_to_live < Duration::from_micros(us)
    }

    /// Schedules all operations for a prompt retry at the start of the fault-free phase.
    pub(super) fn hasten_sessions(&mut self) {
        let open: Vec<u64> = self.clients.sessions.doing.keys().copied().collect();
        for number in open {
            let after = self.session_dice.below(2_000 * MS);
            self.once_again(number, after);
        }
    }

    /// Describes the unfinished operations on shards that accept writes.
    pub(super) fn unfinished(&self, probes: &[super::Probe]) -> Vec<String> {
        let of = probes.iter().map(|(_, cluster, log)| (*cluster, *log)).collect();
        self.clients.sessions.unfinished(&of)
    }
}
