//! Stores streams between requests and issues the batons with which clients resume them.
//!
//! A baton holds the node ID, the stream ID and a sequence number, authenticated with a per-process
//! key. It is valid for one request, whose response carries the next baton. Streams are local to a
//! node. An error for another node's baton names that node, which helps to diagnose a load balancer
//! without sticky sessions. Requests are never forwarded and `base_url` is never set, because the
//! server cannot know which address the client can reach.
//!
//! Drivers keep a baton for the life of their connection, and resend it after a missed response or
//! after its stream has expired. A baton therefore also summarizes its stream's state. Unless the
//! stream had stored SQL or temporary objects, a replacement is created with the same read position
//! and pragma settings. If a transaction was open, statements on the replacement fail until the
//! client ends it; rejecting the request instead would leave some drivers in the transaction
//! forever. Replacement does not require an authentic baton, because it grants no more than a new
//! stream does.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use blake3::Hash;
use quorate_core::sql::{ConnectionState, ConsistencyToken, Position};
use quorate_core::{DatabaseId, Index, LogId, NodeId, Term};

use super::errors::HranaRejection;
use super::holder::StreamHolder;
use super::stream::Stream;
use super::transaction::TransactionState;
use crate::random::random_bytes;

/// Maximum number of idle streams. At the limit, the longest-idle stream that is not in a write
/// transaction is evicted. Streams in use by a request do not count.
pub(super) const STREAMS_MAX: usize = 1024;
/// At the limit, a stream in a write transaction may be evicted after it was idle for this long.
const EVICTABLE_AFTER: Duration = Duration::from_secs(30);
/// An identical request within this window is treated as a duplicate sent by an intermediary.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(5);
/// Idle timeout of a stream outside a transaction.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Size of a baton's payload: node, stream, sequence number, state flags, read position and change
/// counters. A keyed hash follows it.
const PAYLOAD_BYTES: usize = 16 + 16 + 8 + 1 + (16 + 8 + 8 + 8) + COUNTER_BYTES;
/// The size of the change counters in a baton. Batons of earlier releases lack them.
const COUNTER_BYTES: usize = 3 * 8;
/// Pragma settings follow the payload unless they are the defaults, so that earlier releases accept
/// ordinary batons.
const SETTINGS_BYTES: usize = 4;
const BYTES: usize = PAYLOAD_BYTES + 32;

/// All streams of a node or proxy.
pub(crate) struct StreamRegistry {
    key: [u8; 32],
    /// Idle timeout of a stream in a transaction.
    transaction_idle_timeout: Duration,
    next_id: AtomicU64,
    slots: Mutex<BTreeMap<u128, Slot>>,
    /// At least the number of idle streams, so that `open` rarely has to count them. Changed only
    /// while `slots` is locked.
    idle_upper_bound: AtomicUsize,
}

enum Slot {
    /// Leased to a request. `request_hash` is the hash of that request, and `sequence` the sequence
    /// number of the next baton.
    Leased { request_hash: Option<Hash>, sequence: u64 },
    Idle {
        stream: Box<Stream>,
        /// Hash of the last request that used a baton.
        request_hash: Option<Hash>,
        /// Sequence number of the valid baton.
        sequence: u64,
        since: Instant,
    },
}

/// Exclusive access to a stream for one request. Dropping it closes the stream.
pub(super) struct StreamLease<'s> {
    streams: &'s StreamRegistry,
    id: u128,
    sequence: u64,
    request_hash: Option<Hash>,
    stream: Option<Box<Stream>>,
}

/// The decoded contents of a baton.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Baton {
    node: NodeId,
    stream: u128,
    sequence: u64,
    summary: StreamSummary,
    connection: ConnectionState,
}

/// A summary of a stream's state when its baton was issued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StreamSummary {
    /// The stream had stored SQL or temporary objects and cannot be replaced.
    StoredSql,
    /// State that can be restored in a replacement stream.
    Replaceable {
        seen: Option<ConsistencyToken>,
        foreign_keys: Option<bool>,
        /// A transaction was open.
        in_transaction: bool,
    },
}

impl StreamRegistry {
    /// Creates an empty registry with a random key.
    pub(crate) fn new(transaction_idle_timeout: Duration) -> io::Result<Self> {
        Ok(Self {
            key: random_bytes()?,
            transaction_idle_timeout,
            next_id: AtomicU64::default(),
            slots: Mutex::default(),
            idle_upper_bound: AtomicUsize::default(),
        })
    }

    fn is_expired(&self, stream: &Stream, since: Instant, now: Instant) -> bool {
        let limit =
            if stream.in_transaction() { self.transaction_idle_timeout } else { IDLE_TIMEOUT };
        now.saturating_duration_since(since) >= limit
    }

    fn slots(&self) -> MutexGuard<'_, BTreeMap<u128, Slot>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers and leases a new stream.
    pub(super) fn open(&self, stream: Stream) -> Result<StreamLease<'_>, HranaRejection> {
        // Ids need not be secret, because batons are authenticated.
        let id = u128::from(self.next_id.fetch_add(1, Ordering::Relaxed));
        let mut slots = self.slots();
        let removed = evict_if_full(&mut slots, &self.idle_upper_bound)?;
        slots.insert(id, Slot::Leased { request_hash: None, sequence: 0 });
        drop(slots);
        drop(removed);
        let stream = Some(Box::new(stream));
        Ok(StreamLease { streams: self, id, sequence: 0, request_hash: None, stream })
    }

    /// Leases the stream of a baton, or a replacement for it. `request_hash` is the hash of the
    /// request body, and `name` formats a node ID for error messages.
    pub(super) fn take(
        &self,
        (baton, request_hash): (&str, Hash),
        holder: &StreamHolder,
        database: &str,
        name: impl Fn(NodeId) -> String,
    ) -> Result<StreamLease<'_>, HranaRejection> {
        let (Baton { node, stream: id, sequence, summary, connection }, is_ours) =
            self.decode_baton(baton)?;
        let replace_stream = |rejection: HranaRejection| match summary {
            StreamSummary::StoredSql => Err(rejection),
            StreamSummary::Replaceable { seen, foreign_keys, in_transaction } => {
                let mut stream = Stream::new(holder.clone(), database.to_owned());
                (stream.seen, stream.foreign_keys) = (seen, foreign_keys);
                stream.connection = connection.clone();
                if in_transaction {
                    stream.transaction = TransactionState::Orphaned(rejection.error);
                }
                self.open(stream)
            }
        };
        if !is_ours {
            return replace_stream(foreign_baton(&name(node)));
        }
        let request_hash = Some(request_hash);
        let mut slots = self.slots();
        match slots.get(&id) {
            None => {
                drop(slots);
                return replace_stream(expired());
            }
            Some(Slot::Idle { stream, since, .. })
                if self.is_expired(stream, *since, Instant::now()) =>
            {
                let removed = slots.remove(&id);
                drop(slots);
                drop(removed);
                return replace_stream(expired());
            }
            Some(Slot::Idle { stream, .. })
                if !stream.holder.is_same_identity(holder) || stream.database != database =>
            {
                return Err(invalid(
                    "this baton was issued to another user or for another database",
                ));
            }
            Some(Slot::Idle { sequence: expected, .. }) if *expected == sequence => {}
            Some(slot) => {
                let (next, is_new_request) = match slot {
                    // An identical request may be a retry by an intermediate proxy.
                    Slot::Leased { request_hash: last, sequence } => {
                        (*sequence, *last != request_hash)
                    }
                    Slot::Idle { stream, request_hash: last, sequence, since } => {
                        let is_late = since.elapsed() >= DUPLICATE_WINDOW;
                        (*sequence, *last != request_hash || !stream.has_written || is_late)
                    }
                };
                // Only the previous baton qualifies. With an older one, the client has received
                // responses since.
                let is_last = sequence.wrapping_add(1) == next;
                if summary == StreamSummary::StoredSql || !is_last || !is_new_request {
                    return Err(baton_reused());
                }
                // The client missed the response and does not know the stream's state, so discard
                // the stream.
                let is_idle = matches!(slot, Slot::Idle { .. });
                let removed = if is_idle { slots.remove(&id) } else { None };
                drop(slots);
                drop(removed);
                return replace_stream(baton_reused());
            }
        }
        let sequence = sequence.wrapping_add(1);
        let Some(Slot::Idle { mut stream, .. }) =
            slots.insert(id, Slot::Leased { request_hash, sequence })
        else {
            return Err(expired());
        };

        stream.has_written = false;
        Ok(StreamLease { streams: self, id, sequence, request_hash, stream: Some(stream) })
    }

    /// Closes expired streams and returns whether any streams remain.
    pub(super) fn sweep(&self, now: Instant) -> bool {
        let has_expired = |slot: &Slot| match slot {
            Slot::Leased { .. } => false,
            Slot::Idle { stream, since, .. } => self.is_expired(stream, *since, now),
        };
        let mut slots = self.slots();
        let removed: Vec<_> = slots.extract_if(.., |_, slot| has_expired(slot)).collect();
        let any = !slots.is_empty();
        drop(slots);
        drop(removed);
        any
    }

    /// Whether there are no streams.
    pub(super) fn is_empty(&self) -> bool {
        self.slots().is_empty()
    }

    fn encode_baton(&self, baton: Baton) -> String {
        let payload = baton.encode();
        let hash = blake3::keyed_hash(&self.key, &payload);
        BASE64.encode([payload.as_slice(), hash.as_bytes()].concat())
    }

    /// Decodes a baton and returns whether this process issued it.
    fn decode_baton(&self, text: &str) -> Result<(Baton, bool), HranaRejection> {
        // Reject oversized input without decoding it.
        let bytes = Some(text).filter(|text| text.len() <= 2 * BYTES);
        let bytes = bytes.and_then(|text| BASE64.decode(text).ok()).unwrap_or_default();
        let read = || {
            let (payload, hash) = bytes.split_last_chunk::<32>()?;
            let sizes =
                [PAYLOAD_BYTES - COUNTER_BYTES, PAYLOAD_BYTES, PAYLOAD_BYTES + SETTINGS_BYTES];
            if !sizes.contains(&payload.len()) {
                return None;
            }
            // Compared in constant time.
            let is_ours = blake3::keyed_hash(&self.key, payload) == blake3::Hash::from(*hash);
            Some((Baton::decode(payload)?, is_ours))
        };
        read().ok_or_else(|| invalid("malformed baton: send the baton from the previous response"))
    }
}

impl Baton {
    fn encode(self) -> Vec<u8> {
        let (kind, seen) = match self.summary {
            StreamSummary::StoredSql => (0, None),
            StreamSummary::Replaceable { seen, foreign_keys, in_transaction } => {
                let foreign_keys = foreign_keys.map_or(0, |on| 1 + u8::from(on));
                let flags = u8::from(seen.is_some()) + 2 * u8::from(in_transaction);
                (1 + flags + 4 * foreign_keys, seen)
            }
        };
        let none =
            ConsistencyToken { database: DatabaseId(0), log: LogId(0), at: Position::default() };
        let ConsistencyToken { database, log, at } = seen.unwrap_or(none);
        let parts: [&[u8]; 11] = [
            &self.node.0.to_le_bytes(),
            &self.stream.to_le_bytes(),
            &self.sequence.to_le_bytes(),
            &[kind],
            &database.0.to_le_bytes(),
            &log.0.to_le_bytes(),
            &at.index.0.to_le_bytes(),
            &at.term.0.to_le_bytes(),
            &self.connection.last_insert_rowid.to_le_bytes(),
            &self.connection.changes.to_le_bytes(),
            &self.connection.total_changes.to_le_bytes(),
        ];
        let mut payload = parts.concat();
        if self.connection.settings != 0 {
            payload.extend(self.connection.settings.to_le_bytes());
        }
        payload
    }

    /// Decodes a payload. Returns `None` if it is invalid.
    fn decode(payload: &[u8]) -> Option<Self> {
        let mut rest = payload;
        let node = NodeId(u128::from_le_bytes(next(&mut rest)?));
        let stream = u128::from_le_bytes(next(&mut rest)?);
        let sequence = u64::from_le_bytes(next(&mut rest)?);
        let [kind] = next(&mut rest)?;
        let database = DatabaseId(u128::from_le_bytes(next(&mut rest)?));
        let log = LogId(u64::from_le_bytes(next(&mut rest)?));
        let index = Index(u64::from_le_bytes(next(&mut rest)?));
        let at = Position { index, term: Term(u64::from_le_bytes(next(&mut rest)?)) };
        let summary = match kind.checked_sub(1) {
            None => StreamSummary::StoredSql,
            Some(kind) => StreamSummary::Replaceable {
                seen: (kind & 1 > 0).then_some(ConsistencyToken { database, log, at }),
                foreign_keys: match kind >> 2 {
                    0 => None,
                    1 => Some(false),
                    2 => Some(true),
                    _ => return None,
                },
                in_transaction: kind & 2 > 0,
            },
        };
        let mut counter = || next(&mut rest).map_or(0, i64::from_le_bytes);
        let connection = ConnectionState {
            last_insert_rowid: counter(),
            changes: counter(),
            total_changes: counter(),
            settings: next(&mut rest).map_or(0, u32::from_le_bytes),
            ..ConnectionState::default()
        };
        Some(Self { node, stream, sequence, summary, connection })
    }
}

fn next<const BYTES: usize>(rest: &mut &[u8]) -> Option<[u8; BYTES]> {
    let (next, remainder) = rest.split_first_chunk()?;
    *rest = remainder;
    Some(*next)
}

impl StreamLease<'_> {
    pub(super) fn stream(&mut self) -> &mut Stream {
        // Only `keep`, which consumes the lease, takes the stream out.
        self.stream.as_mut().unwrap_or_else(|| unreachable!("a lease always holds its stream"))
    }

    /// Stores the stream as idle and returns its next baton.
    pub(super) fn keep(mut self, node: NodeId) -> String {
        let stream = self.stream();
        let summary = match stream.stores_sql() || !stream.connection.temp.is_empty() {
            true => StreamSummary::StoredSql,
            false => StreamSummary::Replaceable {
                seen: stream.seen,
                foreign_keys: stream.foreign_keys,
                in_transaction: !stream.is_autocommit(),
            },
        };
        let connection = stream.connection.clone();
        let baton = Baton { node, stream: self.id, sequence: self.sequence, summary, connection };
        if let Some(stream) = self.stream.take() {
            let (request_hash, sequence) = (self.request_hash, self.sequence);
            let idle = Slot::Idle { stream, request_hash, sequence, since: Instant::now() };
            let mut slots = self.streams.slots();
            slots.insert(self.id, idle);
            self.streams.idle_upper_bound.fetch_add(1, Ordering::Relaxed);
        }
        self.streams.encode_baton(baton)
    }
}

impl Drop for StreamLease<'_> {
    fn drop(&mut self) {
        if self.stream.is_some() {
            self.streams.slots().remove(&self.id);
        }
    }
}

/// At the limit, evicts the longest-idle stream, preferring streams outside a transaction and never
/// one in a write transaction that was used recently. The caller must drop the result after releasing the lock.
fn evict_if_full(
    slots: &mut BTreeMap<u128, Slot>,
    idle_upper_bound: &AtomicUsize,
) -> Result<Option<Slot>, HranaRejection> {
    if slots.len().min(idle_upper_bound.load(Ordering::Relaxed)) < STREAMS_MAX {
        return Ok(None);
    }
    let idle_count = slots.values().filter(|slot| matches!(slot, Slot::Idle { .. })).count();
    idle_upper_bound.store(idle_count, Ordering::Relaxed);
    if idle_count < STREAMS_MAX {
        return Ok(None);
    }
    let idle = slots.iter().filter_map(|(id, slot)| match slot {
        Slot::Idle { stream, since, .. }
            if !stream.in_write_transaction() || since.elapsed() >= EVICTABLE_AFTER =>
        {
            Some((stream.in_transaction(), *since, *id))
        }
        Slot::Idle { .. } | Slot::Leased { .. } => None,
    });
    match idle.min() {
        Some((.., id)) => Ok(slots.remove(&id)),
        None => Err(HranaRejection::new(
            StatusCode::TOO_MANY_REQUESTS,
            "BUSY",
            format!(
                "too many open transactions on this node (limit {STREAMS_MAX}); retry later or \
                 use another node"
            ),
        )),
    }
}

fn invalid(message: &str) -> HranaRejection {
    HranaRejection::new(StatusCode::BAD_REQUEST, "BATON_INVALID", message)
}

fn baton_reused() -> HranaRejection {
    let message = "this baton was already used; wait for the previous response, which carries the \
        next baton. That response is not repeated, so if the request was a commit, check whether \
        it was applied";
    HranaRejection::new(StatusCode::BAD_REQUEST, "BATON_REUSED", message)
}

fn foreign_baton(node: &str) -> HranaRejection {
    invalid(&format!(
        "this baton belongs to node '{node}' or to an earlier process on it. Streams are local to \
         the process that opened them: send the request there, or open a new stream"
    ))
}

fn expired() -> HranaRejection {
    HranaRejection::new(
        StatusCode::GONE,
        "STREAM_EXPIRED",
        format!(
            "the stream was closed or was idle for too long (limit {} s, or \
             --idle-transaction-timeout in a transaction); any uncommitted transaction was rolled back",
            IDLE_TIMEOUT.as_secs()
        ),
    )
}

#[cfg(test)]
mod tests {
    const TRANSACTION_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::auth::Principal;

    const ME: NodeId = NodeId(77);

    fn streams() -> StreamRegistry {
        StreamRegistry::new(TRANSACTION_IDLE_TIMEOUT).unwrap()
    }

    fn stream() -> Stream {
        Stream::new(Principal::admin().into(), "demo".to_owned())
    }

    fn code(result: Result<StreamLease<'_>, HranaRejection>) -> String {
        result.map_or_else(|rejection| rejection.error.code, |_| "taken".to_owned())
    }

    /// A distinct request hash for each `number`.
    fn request_hash(number: u64) -> Hash {
        blake3::hash(&number.to_le_bytes())
    }

    /// Leases with a request hash that has not been used before.
    fn take<'s>(
        streams: &'s StreamRegistry,
        baton: &str,
    ) -> Result<StreamLease<'s>, HranaRejection> {
        static NUMBER: AtomicU64 = AtomicU64::new(1);
        take_for(streams, baton, NUMBER.fetch_add(1, Ordering::Relaxed))
    }

    fn take_for<'s>(
        streams: &'s StreamRegistry,
        baton: &str,
        number: u64,
    ) -> Result<StreamLease<'s>, HranaRejection> {
        let request = (baton, request_hash(number));
        streams.take(request, &Principal::admin().into(), "demo", |node| format!("n{}", node.0))
    }

    /// A stream with stored SQL, which cannot be replaced.
    fn with_stored_sql(streams: &StreamRegistry) -> StreamLease<'_> {
        let mut lease = streams.open(stream()).unwrap();
        lease.stream().store_test_sql();
        lease
    }

    /// The error code of the stream's orphaned transaction, or "nothing".
    fn orphaned_code(lease: &mut StreamLease<'_>) -> String {
        match &lease.stream().transaction {
            TransactionState::Orphaned(error) => error.code.clone(),
            _ => "nothing".to_owned(),
        }
    }

    #[test]
    fn baton_is_single_use() {
        let streams = streams();
        let first = with_stored_sql(&streams).keep(ME);
        let second = take(&streams, &first).unwrap().keep(ME);
        assert_ne!(first, second);
        assert_eq!(code(take(&streams, &first)), "BATON_REUSED");
        let lease = take(&streams, &second).unwrap();
        assert_eq!(code(take(&streams, &second)), "BATON_REUSED", "while the stream is leased");
        drop(lease);
        assert_eq!(code(take(&streams, &second)), "STREAM_EXPIRED", "closed");
    }

    #[test]
    fn baton_is_bound_to_holder_and_database() {
        let streams = streams();
        let baton = streams.open(stream()).unwrap().keep(ME);
        let name = |node: NodeId| node.short();
        let other =
            streams.take((&baton, request_hash(0)), &Principal::user("eve").into(), "demo", name);
        assert_eq!(code(other), "BATON_INVALID");
        let other_database =
            streams.take((&baton, request_hash(0)), &Principal::admin().into(), "other", name);
        assert_eq!(code(other_database), "BATON_INVALID");
        assert_eq!(code(take(&streams, &baton)), "taken");
    }

    #[test]
    fn batons_cannot_be_forged_and_foreign_baton_names_its_node() {
        let streams = streams();
        let bare = streams.open(stream()).unwrap().keep(ME);
        let stored = with_stored_sql(&streams).keep(ME);
        let ids: Vec<u128> = streams.slots().keys().copied().collect();
        for baton in [&stored, &bare] {
            let bytes = BASE64.decode(baton).unwrap();
            for bit in 0..bytes.len() * 8 {
                let mut forged = bytes.clone();
                forged[bit / 8] ^= 1 << (bit % 8);
                match take(&streams, &BASE64.encode(forged)) {
                    Err(rejection) => {
                        assert_eq!(rejection.error.code, "BATON_INVALID", "bit {bit}")
                    }
                    // A forged baton that claims no stored SQL only yields a new stream.
                    Ok(mut lease) => {
                        assert!(baton == &bare || bit / 8 == 40, "bit {bit}");
                        assert!(!ids.contains(&lease.id) && !lease.stream().stores_sql());
                    }
                }
            }
        }
        for wrong in ["", "x", "!", &"A".repeat(10_000), &stored[1..], &format!("{stored}A")] {
            assert_eq!(code(take(&streams, wrong)), "BATON_INVALID", "{wrong}");
        }
        let other_node = StreamRegistry::new(TRANSACTION_IDLE_TIMEOUT).unwrap();
        let rejection = take(&other_node, &stored).err().unwrap();
        assert!(rejection.error.message.contains("belongs to node 'n77'"), "{rejection:?}");
    }

    #[test]
    fn idle_streams_expire() {
        let streams = streams();
        let baton = streams.open(stream()).unwrap().keep(ME);
        let now = Instant::now();
        assert!(streams.sweep(now + IDLE_TIMEOUT / 2));
        assert_eq!(code(take(&streams, &baton)), "taken");
        let baton = with_stored_sql(&streams).keep(ME);
        assert!(streams.sweep(Instant::now() + IDLE_TIMEOUT / 2));
        assert!(!streams.sweep(Instant::now() + IDLE_TIMEOUT));
        assert_eq!(code(take(&streams, &baton)), "STREAM_EXPIRED");
        let mut in_txn = streams.open(stream()).unwrap();
        in_txn.stream().begin_read_only();
        in_txn.stream().foreign_keys = Some(false);
        let baton = in_txn.keep(ME);
        assert!(!streams.sweep(Instant::now() + TRANSACTION_IDLE_TIMEOUT));
        let mut lease = take(&streams, &baton).unwrap();
        assert_eq!(orphaned_code(&mut lease), "STREAM_EXPIRED");
        assert_eq!(lease.stream().foreign_keys, Some(false));
    }

    /// A driver whose request was interrupted has only the baton that it has already used.
    #[test]
    fn previous_baton_is_accepted_after_missed_response() {
        let streams = streams();
        let first = streams.open(stream()).unwrap().keep(ME);
        let mut lease = take(&streams, &first).unwrap();
        assert_eq!(
            orphaned_code(&mut take(&streams, &first).unwrap()),
            "nothing",
            "while the first request is in flight"
        );
        lease.stream().begin_read_only();
        let second = lease.keep(ME);
        assert_eq!(orphaned_code(&mut take(&streams, &first).unwrap()), "nothing");
        assert!(streams.is_empty(), "the stream with the unacknowledged transaction is discarded");
        // A write duplicated by an intermediary is rejected and leaves the stream intact.
        let first = streams.open(stream()).unwrap().keep(ME);
        let mut lease = take_for(&streams, &first, 0).unwrap();
        assert_eq!(
            code(take_for(&streams, &first, 0)),
            "BATON_REUSED",
            "while the write is in flight"
        );
        lease.stream().has_written = true;
        let next = lease.keep(ME);
        assert_eq!(code(take_for(&streams, &first, 0)), "BATON_REUSED");
        let after = take(&streams, &next).unwrap().keep(ME);
        assert_eq!(code(take(&streams, &first)), "BATON_REUSED", "late");
        drop(take(&streams, &after).unwrap());
        // A client in a transaction must get an error.
        let mut lease = take(&streams, &second).unwrap();
        assert_eq!(orphaned_code(&mut lease), "STREAM_EXPIRED");
        lease.keep(ME);
        assert_eq!(orphaned_code(&mut take(&streams, &second).unwrap()), "STREAM_EXPIRED");
    }

    #[test]
    fn read_only_stream_survives_expiry_and_restart() {
        let streams = streams();
        let at = Position { index: Index(9), term: Term(2) };
        let seen = ConsistencyToken { database: DatabaseId(7), log: LogId(3), at };
        for seen in [None, Some(seen)] {
            let mut read = streams.open(stream()).unwrap();
            read.stream().seen = seen;
            let baton = read.keep(ME);
            assert!(!streams.sweep(Instant::now() + IDLE_TIMEOUT));
            let restarted = self::streams();
            for streams in [&streams, &restarted] {
                // Drivers resend the same baton regardless of the previous result.
                for _ in 0..2 {
                    let mut lease = take(streams, &baton).unwrap();
                    assert_eq!(lease.stream().seen, seen, "the read position is preserved");
                    assert!(lease.stream().is_autocommit());
                }
            }
        }
    }

    #[test]
    fn eviction_never_discards_a_write_transaction() {
        let streams = streams();
        let first = with_stored_sql(&streams).keep(ME);
        let others: Vec<String> =
            (1..STREAMS_MAX).map(|_| streams.open(stream()).unwrap().keep(ME)).collect();
        assert_eq!(streams.slots().len(), STREAMS_MAX);
        drop(streams.open(stream()).unwrap());
        assert_eq!(
            code(take(&streams, &first)),
            "STREAM_EXPIRED",
            "the longest-idle stream is evicted"
        );
        let mut reads = streams.open(stream()).unwrap();
        reads.stream().begin_read_only();
        let reads = reads.keep(ME);
        for baton in others {
            let mut lease = take(&streams, &baton).unwrap();
            lease.stream().lose_transaction();
            lease.keep(ME);
        }
        assert_eq!(streams.slots().len(), STREAMS_MAX);
        let mut last = streams.open(stream()).unwrap();
        assert_eq!(
            orphaned_code(&mut take(&streams, &reads).unwrap()),
            "STREAM_EXPIRED",
            "a read-only transaction can be evicted"
        );
        last.stream().lose_transaction();
        last.keep(ME);
        assert_eq!(code(streams.open(stream())), "BUSY");
    }
}
