//! The server side of a client connection, as a pure state machine.
//!
//! A connection starts with the [`greeting`] and the layout. Its changes follow, and a slow
//! client gets several as one.
//!
//! # Invariants
//!
//! * Each request gets exactly one response, with its own ID.
//! * Requests in flight stay within the [`ServiceLimits`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use thiserror::Error;

use super::api::{ToClient, ToServer};
use super::limits::ServiceLimits;
use super::pending::ShardKey;
use crate::limits::TINY_BYTES_MAX;
use crate::{Op, Request, RequestError, Response, ServerProcess};

/// Upper bound on the timeout that a client can request.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Upper bound on the timeout of a statement that cannot be split, such as `CREATE INDEX`.
const TIMEOUT_MAX_INDIVISIBLE: Duration = Duration::from_secs(3600);

/// A connection remembers this many shards on which it has used transactions, each with a name of at most
/// this many bytes. The locks on any others are freed by the idle limit.
const SHARDS_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 256;
/// How long the report of a closed connection waits for an owner.
const DISCONNECTED_TIMEOUT: Duration = Duration::from_secs(2);

/// The action to take for a client message.
#[derive(Clone, PartialEq, Debug)]
pub enum ServiceAction {
    /// Authorize this request, submit it to the node, and pass the result to
    /// [`Service::on_response`].
    Execute(u64, Request),
    /// Send this message to the client.
    Send(ToClient),
    /// Cancel this request, if it is in flight.
    Cancel(u64),
}

/// Protocol violation: the client reused the ID of a request in flight. The connection must be
/// closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("protocol violation: request ID {0} is already in flight")]
pub struct DuplicateRequestId(pub u64);

/// The first message on an accepted connection.
#[must_use]
pub fn greeting(server: ServerProcess) -> ToClient {
    ToClient::Welcome { server }
}

/// The server's state for one client connection. See the module documentation.
#[derive(Clone, Debug, Default)]
pub struct Service {
    /// Size in bytes of each request in flight, by ID.
    in_flight: BTreeMap<u64, usize>,
    bytes: usize,
    limits: ServiceLimits,
    /// The shards on which the client may have a lock. The one that it has used last is last.
    shards: VecDeque<ShardKey>,
}

impl Service {
    /// The state of a new connection.
    #[must_use]
    pub fn new(limits: ServiceLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Handles a message from the client.
    ///
    /// # Errors
    /// [`DuplicateRequestId`] if a request with the same ID is in flight.
    pub fn on_message(&mut self, message: ToServer) -> Result<ServiceAction, DuplicateRequestId> {
        let (id, mut request) = match message {
            ToServer::Ping(number) => return Ok(ServiceAction::Send(ToClient::Pong(number))),
            ToServer::Cancel(id) => return Ok(ServiceAction::Cancel(id)),
            ToServer::Sql { id, request } => (id, request),
        };
        if self.in_flight.contains_key(&id) {
            return Err(DuplicateRequestId(id));
        }
        let bytes = request.op.bytes_with(&request.transaction);
        let is_exempt = bytes <= TINY_BYTES_MAX && request.op.is_essential();
        let over_byte_limit = !is_exempt
            && !self.in_flight.is_empty()
            && self.bytes + bytes > self.limits.in_flight_bytes_max;
        if over_byte_limit || self.in_flight.len() >= self.limits.in_flight_max {
            let response = RequestError::Busy.into();
            return Ok(ServiceAction::Send(ToClient::Reply { id, response }));
        }
        self.note_shard(&request);
        self.in_flight.insert(id, bytes);
        self.bytes += bytes;
        let longest = if request.transaction.is_indivisible() {
            TIMEOUT_MAX_INDIVISIBLE
        } else {
            TIMEOUT_MAX
        };
        request.timeout = request.timeout.min(longest);
        Ok(ServiceAction::Execute(id, request))
    }

    fn note_shard(&mut self, Request { database, shard, op, .. }: &Request) {
        let may_lock =
            matches!(op, Op::Begin(..) | Op::Resume(_) | Op::Step(..) | Op::KeepAlive(_));
        let name_bytes = database.len() + shard.as_ref().map_or(0, String::len);
        if !may_lock || op.is_read_only() || name_bytes > NAME_BYTES_MAX {
            return;
        }
        let known = self.shards.iter().rposition(|it| (&it.0, &it.1) == (database, shard));
        let key = known.and_then(|place| self.shards.remove(place));
        self.shards.push_back(key.unwrap_or_else(|| (database.clone(), shard.clone())));
        if self.shards.len() > SHARDS_MAX {
            self.shards.pop_front();
        }
    }

    /// The requests that tell the owners that the client has closed this connection.
    pub fn disconnections(&self) -> impl Iterator<Item = Request> {
        self.shards.iter().map(|shard| Request::to(shard, Op::Disconnected, DISCONNECTED_TIMEOUT))
    }

    /// Wraps the node's response for the client. Returns `None` if the request is not in flight.
    pub fn on_response(&mut self, id: u64, response: Response) -> Option<ToClient> {
        self.bytes -= self.in_flight.remove(&id)?;
        Some(ToClient::Reply { id, response })
    }

    /// Whether this request has no response yet.
    #[must_use]
    pub fn is_in_flight(&self, id: u64) -> bool {
        self.in_flight.contains_key(&id)
    }
}
