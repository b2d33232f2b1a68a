//! A request's statements as they travel within a node.

use std::net::IpAddr;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use crate::feed::{FeedOrder, FeedQuery};
use crate::{SqlLimits, WriteRights};
use quorate_configuration::Caller;
use quorate_sql::{ClientConnection, Journal, Op, Request, Statement, Statements, UserId};

/// The input of an engine: a client's [`Statements`], to which this dereferences, and the node's
/// additions. It has no encoding, so a client cannot supply those.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Work {
    statements: Statements,
    /// Who sent the request, unless it has a node's admin token.
    pub caller: Option<Arc<Caller>>,
    /// The address from which a node received the request. It is only shown to operators.
    pub client: Option<IpAddr>,
    /// The connection on which a failover client has sent it, if one has.
    pub connection: Option<ClientConnection>,
    /// Whether it continues a transaction that may insert, although this node has become a
    /// [caretaker](WriteRights::Caretaker) since that began.
    pub may_insert: bool,
    kind: Kind,
}

#[derive(Clone, PartialEq, Debug, Default)]
enum Kind {
    #[default]
    Plain,
    AfterJournal(Arc<Journal>),
    FollowOrder(Arc<FeedOrder>),
    ReadFeed(FeedQuery),
}

impl Work {
    /// Work without a caller that runs `statements` in order.
    #[must_use]
    pub fn new(statements: Vec<Statement>) -> Self {
        Statements::new(statements).into()
    }

    /// The work that `caller` asks for with `op` and `statements`.
    #[must_use]
    pub fn of(op: &Op, statements: Statements, caller: Option<Arc<Caller>>) -> Self {
        let kind = match op {
            Op::ReadFeed(_, query) => Kind::ReadFeed(query.clone()),
            _ => Kind::Plain,
        };
        Self { statements, caller, kind, ..Self::default() }
    }

    /// Prepares for a node a request that `caller` is authorized to make.
    #[must_use]
    pub fn request(request: Request, caller: Option<Arc<Caller>>) -> Request<Self> {
        let Request { database, shard, op, transaction, timeout } = request;
        let transaction = Self::of(&op, transaction, caller);
        Request { database, shard, op, transaction, timeout }
    }

    /// The query of an [`Op::ReadFeed`]. A reader answers it instead of running statements.
    #[must_use]
    pub fn feed_query(&self) -> Option<&FeedQuery> {
        if let Kind::ReadFeed(query) = &self.kind { Some(query) } else { None }
    }

    /// Work without statements that makes the change feed
    /// [follow](crate::feed::FeedWriter::follow) `order`.
    #[must_use]
    pub fn following(order: Arc<FeedOrder>) -> Self {
        Self { kind: Kind::FollowOrder(order), ..Self::default() }
    }

    /// The order that was given to [`Self::following`].
    #[must_use]
    pub fn feed_order(&self) -> Option<&FeedOrder> {
        if let Kind::FollowOrder(order) = &self.kind { Some(order) } else { None }
    }

    /// These statements as the continuation of `journal`. The engine first repeats its steps with
    /// their inputs, and fails with a [conflict](quorate_sql::SqlError::is_conflict) if a result
    /// differs.
    #[must_use]
    pub fn after(self, journal: Arc<Journal>) -> Self {
        Self { kind: Kind::AfterJournal(journal), ..self }
    }

    /// The journal that was given to [`Self::after`].
    #[must_use]
    pub fn journal(&self) -> Option<&Journal> {
        if let Kind::AfterJournal(journal) = &self.kind { Some(journal) } else { None }
    }

    /// This work on behalf of the caller of `request`. The steps of a journal have none, and would
    /// otherwise escape the limits of their user.
    #[must_use]
    pub fn on_behalf_of(self, request: &Self) -> Self {
        Self { caller: request.caller.clone(), ..self }
    }

    /// Its limits in a batch or a transaction that has these.
    #[must_use]
    pub fn limits(&self, limits: &SqlLimits) -> SqlLimits {
        let rights = if self.may_insert { WriteRights::Owner } else { limits.rights };
        SqlLimits { rights, ..*limits }
    }

    /// The user of [`Self::caller`].
    #[must_use]
    pub fn user(&self) -> UserId {
        self.caller.as_deref().map_or(UserId::ADMIN_TOKEN, Caller::id)
    }

    /// Takes the statements. Copies them if a clone exists.
    #[must_use]
    pub fn into_statements(self) -> Vec<Statement> {
        self.statements.into_statements()
    }
}

impl From<Statements> for Work {
    fn from(statements: Statements) -> Self {
        Self { statements, ..Self::default() }
    }
}

impl Deref for Work {
    type Target = Statements;

    fn deref(&self) -> &Statements {
        &self.statements
    }
}

impl DerefMut for Work {
    fn deref_mut(&mut self) -> &mut Statements {
        &mut self.statements
    }
}
