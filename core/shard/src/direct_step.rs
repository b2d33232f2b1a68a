//! Steps of transactions that a driver runs without the node.
//!
//! Between its turns, a shard *lends* its table of transactions. A client's thread may then start a step
//! there, run it in its workspace, and answer it. The shard takes the table back as soon as it looks at
//! it, so the table never changes during a call to the shard.
//!
//! A step that cannot be answered like this is *handed over* to the node, which continues it from where it
//! is. That happens if it has to wait or run again, if its engine call is not brief, or if the shard has
//! the table at that moment.

use std::cell::OnceCell;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_engine::{PrivateOptions, PrivateResult, SnapshotKey, Work};
use quorate_raft::ids::Index;
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_sql::{Failover, Position, RequestError, Response, TransactionId};

use crate::Shard;
use crate::api::{ShardLimits, ShardPolicy, ShardRequest};
use crate::reads::{Read, SnapshotAccess};
use crate::transactions::{Conditions, TransactionContext, Transactions};

/// A lent table, and the state of its shard. That cannot change unless the shard takes the table back.
#[derive(Debug)]
struct Loan {
    table: Box<Transactions>,
    limits: ShardLimits,
    policy: Arc<ShardPolicy>,
    conditions: Conditions,
    position: Position,
    submitted: Index,
    applied: Index,
    lease_end: Time,
    are_locks_announced: bool,
    /// The shard runs again by this time.
    timer: Time,
}

impl Loan {
    fn with<T>(
        &mut self,
        now: Time,
        call: impl FnOnce(&mut Transactions, &TransactionContext) -> T,
    ) -> T {
        // Only the shard starts commits and admits writers.
        let cx = TransactionContext {
            now,
            limits: &self.limits,
            policy: &self.policy,
            conditions: self.conditions,
            position: self.position,
            submitted: self.submitted,
            can_call_engine: false,
            grace_end: Time(u64::MAX),
            quorum_error: &|| Some(RequestError::Busy),
        };
        call(&mut self.table, &cx)
    }
}

/// The place where a shard leaves its table.
#[derive(Clone, Default)]
pub struct LentTable(Arc<Mutex<Option<Loan>>>);

impl PartialEq for LentTable {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for LentTable {}

impl std::fmt::Debug for LentTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LentTable")
    }
}

impl LentTable {
    /// Never held while SQL runs.
    fn lock(&self) -> MutexGuard<'_, Option<Loan>> {
        self.0.lock().unwrap_or_else(|_| panic!("a direct step has panicked"))
    }

    /// Starts `request`, which is a step of the transaction `id`. Returns `None`, and has changed nothing,
    /// if it has to be delivered to the node instead.
    #[must_use]
    pub fn start(&self, id: TransactionId, request: ShardRequest) -> Option<Box<DirectStep>> {
        let (now, mut guard) = (request.arrived, self.lock());
        // Otherwise the reply has to wait for a quorum.
        let is_confirmed = |loan: &&mut Loan| {
            now < loan.lease_end
                && (loan.are_locks_announced || request.transaction.connection.is_none())
        };
        let loan = guard.as_mut().filter(is_confirmed)?;
        let epoch = loan.conditions.epoch?;
        let call = loan.with(now, |table, cx| {
            table.admits_direct_step(cx, id).then(|| {
                let mut request = request.clone();
                request.transaction.suspects = None;
                table.start_directly(cx, (id, request))
            })
        })?;
        let can_run =
            call.as_ref().is_some_and(|(index, _)| index.is_none_or(|it| it <= loan.applied));
        let progress = call.map_or(Progress::InTable, |(index, read)| Progress::Unrun(index, read));
        let table = self.clone();
        Some(Box::new(DirectStep { table, transaction: id, request, epoch, can_run, progress }))
    }
}

/// How far a direct step has come.
#[derive(Clone, Debug)]
enum Progress {
    /// The table has asked for this engine call.
    Unrun(Option<Index>, Read),
    /// The table has yet to get this result.
    Ran((Position, PrivateResult)),
    /// The table has all that there is.
    InTable,
}

/// A step that has begun without the node. Unless [`Self::finish`] answers it, it must be handed over.
#[derive(Clone, Debug)]
pub struct DirectStep {
    table: LentTable,
    /// The transaction to which it belongs.
    pub transaction: TransactionId,
    /// The request, as it has arrived.
    pub request: ShardRequest,
    /// The [epoch](crate::EngineCall::epoch) in which the copy was opened.
    pub epoch: u64,
    /// Whether the copy has every entry that the step must see.
    can_run: bool,
    progress: Progress,
}

impl DirectStep {
    /// The arguments of the [engine call](crate::EngineCallKind::PrivateStep) that the driver may attempt.
    #[must_use]
    pub fn call(&self) -> Option<(SnapshotKey, &Work, &PrivateOptions)> {
        let Progress::Unrun(_, read) = &self.progress else { return None };
        let Some(SnapshotAccess::Workspace(key, options)) = &read.snapshot else { return None };
        self.can_run.then_some((*key, &read.transaction, options))
    }

    /// Takes the result of that call. Returns the response, unless the step has to be handed over.
    pub fn finish(&mut self, now: Time, result: (Position, PrivateResult)) -> Option<Response> {
        // The call shares the journal, which would then have to be copied.
        self.progress = Progress::InTable;
        let (id, mut guard) = (self.request.id, self.table.lock());
        let Some(loan) =
            guard.as_mut().filter(|loan| !loan.table.has_next_request(self.transaction))
        else {
            self.progress = Progress::Ran(result);
            return None;
        };
        let timer = loan.timer;
        let response = loan.with(now, |table, cx| {
            table.on_private_step(cx, id, result);
            table.drive(cx);
            let is_watched = table.next_deadline().is_none_or(|at| timer <= at);
            is_watched.then(|| table.take_direct_response(id))?
        })?;
        sometimes!(StepAnsweredDirectly);
        Some(Response { shard: Some(self.transaction.shard), ..response })
    }
}

/// A shard's table. Any use takes it back if it is lent.
#[derive(Debug)]
pub(super) struct OwnTable {
    table: OnceCell<Box<Transactions>>,
    /// Created for the first loan.
    place: Option<LentTable>,
}

impl OwnTable {
    pub(super) fn new() -> Self {
        Self { table: OnceCell::from(Box::default()), place: None }
    }

    pub(super) fn place(&self) -> Option<LentTable> {
        self.place.clone()
    }

    #[cold]
    fn take_back(place: Option<&LentTable>) -> Box<Transactions> {
        let loan = place.and_then(|place| place.lock().take());
        loan.map_or_else(|| unreachable!("the table is lent"), |loan| loan.table)
    }
}

impl Deref for OwnTable {
    type Target = Transactions;

    fn deref(&self) -> &Transactions {
        self.table.get_or_init(|| Self::take_back(self.place.as_ref()))
    }
}

impl DerefMut for OwnTable {
    fn deref_mut(&mut self) -> &mut Transactions {
        let _: &Transactions = self;
        self.table.get_mut().map_or_else(|| unreachable!("it has been taken back"), Box::as_mut)
    }
}

impl Shard {
    /// Lends the table until the shard needs it again, if it has transactions that can use that. Call this
    /// once the outputs are taken. `timer` is when [`Shard::tick`] will be called at the latest.
    pub fn lend_table(&mut self, timer: Time) {
        if !self.transactions.has_open() || !self.reads.is_current(&self.raft, &self.copy) {
            return;
        }
        let conditions = self.conditions();
        let Some(table) = self.transactions.table.take() else { return };
        *self.transactions.place.get_or_insert_default().lock() = Some(Loan {
            table,
            limits: self.env.limits,
            policy: Arc::clone(&self.env.policy),
            conditions,
            position: self.copy.position(),
            submitted: self.copy.submitted_index(),
            applied: self.copy.applied(),
            lease_end: self.raft.lease_end(),
            are_locks_announced: self.raft.are_locks_announced(),
            timer,
        });
    }

    /// Continues a step that has been handed over. [`Shard::next_response`] returns its response.
    pub fn adopt(&mut self, now: Time, step: DirectStep) {
        self.env.now = now;
        let id = step.request.id;
        match self.transactions.direct.remove(&id) {
            None => return self.fail(id, RequestError::lost(Failover::CopyFailed)),
            Some(Some(response)) => {
                sometimes!(DirectStepOvertaken);
                self.respond(id, response);
            }
            Some(None) => {}
        }
        match step.progress {
            Progress::Unrun(index, read) => self.queue_private_step(index, read),
            Progress::Ran(result) => {
                self.with_transactions(|table, cx| table.on_private_step(cx, id, result));
            }
            Progress::InTable => {}
        }
        self.run_transaction_actions();
        self.drive();
    }
}
