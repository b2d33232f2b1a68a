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
//! stream had stored SQL, a replacement stream is created with the same read position and
//! `foreign_keys` setting. If a transaction was open, statements on the replacement fail until the
//! client ends it; rejecting the request instead would leave some drivers in the transaction
//! forever. Replacement does not require an authentic baton, because it grants no more than a new
//! stream does.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use blake3::Hash;
use quorate_core::engine::{ConnectionState, Position};
use quorate_core::shard::Token;
use quorate_core::{DatabaseId, Index, LogId, NodeId, Term};

use super::holder::Holder;
use super::inside::Inside;
use super::problem::Refusal;
use super::stream::Stream;

/// Maximum number of idle streams. At the limit, the longest-idle stream that is not in a write
/// transaction is evicted. Streams in use by a request do not count.
pub(super) const STREAMS_MAX: usize = 1024;
/// An identical request within this window is treated as a duplicate sent by an intermediary.
const REPEATED: Duration = Duration::from_secs(5);
/// Idle timeouts of a stream. The one inside a transaction is shorter, because a transaction blocks
/// other writers.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(120);
pub(super) const IDLE_MAX_INSIDE: Duration = Duration::from_secs(10);

/// Size of a baton's payload: node, stream, sequence number, state flags, read position and change
/// counters. A keyed hash follows it.
const SAID: usize = 16 + 16 + 8 + 1 + (16 + 8 + 8 + 8) + COUNTER_BYTES;
/// The size of the change counters in a baton. Batons of earlier releases lack them.
const COUNTER_BYTES: usize = 3 * 8;
const BYTES: usize = SAID + 32;

/// All streams of a node or proxy.
pub(in crate::http) struct Streams {
    key: [u8; 32],
    slots: Mutex<BTreeMap<u128, Slot>>,
}

enum Slot {
    /// Leased to a request. `asked` is the hash of that request, and `turn` the sequence number of
    /// the next baton.
    Taken { asked: Option<Hash>, turn: u64 },
    Idle {
        stream: Box<Stream>,
        /// Hash of the last request that used a baton.
        asked: Option<Hash>,
        /// Sequence number of the valid baton.
        turn: u64,
        since: Instant,
    },
}

/// Exclusive access to a stream for one request. Dropping it closes the stream.
pub(super) struct Lease<'s> {
    streams: &'s Streams,
    id: u128,
    turn: u64,
    asked: Option<Hash>,
    stream: Option<Box<Stream>>,
}

/// The decoded contents of a baton.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Baton {
    node: NodeId,
    stream: u128,
    turn: u64,
    held: Held,
    connection: ConnectionState,
}

/// A summary of a stream's state when its baton was issued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Held {
    /// The stream had stored SQL and cannot be replaced.
    Texts,
    /// State that can be restored in a replacement stream.
    Little {
        seen: Option<Token>,
        foreign_keys: Option<bool>,
        /// A transaction was open.
        inside: bool,
    },
}

impl Streams {
    /// Creates an empty registry with a random key.
    ///
    /// # Errors
    /// The OS random number generator failed.
    pub(in crate::http) fn new() -> io::Result<Self> {
        let mut key = [0; 32];
        getrandom::fill(&mut key).map_err(io::Error::other)?;
        Ok(Self { key, slots: Mutex::default() })
    }

    fn slots(&self) -> MutexGuard<'_, BTreeMap<u128, Slot>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers and leases a new stream.
    pub(super) fn open(&self, stream: Stream) -> Result<Lease<'_>, Refusal> {
        let mut random = [0; 16];
        if getrandom::fill(&mut random).is_err() {
            let code = StatusCode::SERVICE_UNAVAILABLE;
            return Err(Refusal::new(code, "UNAVAILABLE", "the OS random number generator failed"));
        }
        let id = u128::from_le_bytes(random);
        let mut slots = self.slots();
        let left = if slots.len() < STREAMS_MAX { None } else { make_room(&mut slots)? };
        slots.insert(id, Slot::Taken { asked: None, turn: 0 });
        drop(slots);
        drop(left);
        Ok(Lease { streams: self, id, turn: 0, asked: None, stream: Some(Box::new(stream)) })
    }

    /// Leases the stream of a baton, or a replacement for it. `asked` is the hash of the request
    /// body, and `name` formats a node ID for error messages.
    pub(super) fn take(
        &self,
        (baton, asked): (&str, Hash),
        who: &Holder,
        database: &str,
        name: impl Fn(NodeId) -> String,
    ) -> Result<Lease<'_>, Refusal> {
        let (Baton { node, stream: id, turn, held, connection }, is_ours) = self.read(baton)?;
        let instead = |refusal: Refusal| match held {
            Held::Texts => Err(refusal),
            Held::Little { seen, foreign_keys, inside } => {
                let mut stream = Stream::new(who.clone(), database.to_owned());
                (stream.seen, stream.foreign_keys) = (seen, foreign_keys);
                stream.connection = connection;
                if inside {
                    stream.inside = Inside::Elsewhere(refusal.into_error());
                }
                self.open(stream)
            }
        };
        if !is_ours {
            return instead(elsewhere(&name(node)));
        }
        let asked = Some(asked);
        let mut slots = self.slots();
        match slots.get(&id) {
            None => {
                drop(slots);
                return instead(expired());
            }
            Some(Slot::Idle { stream, since, .. }) if is_over(stream, *since, Instant::now()) => {
                let left = slots.remove(&id);
                drop(slots);
                drop(left);
                return instead(expired());
            }
            Some(Slot::Idle { stream, .. })
                if !stream.who.is(who) || stream.database != database =>
            {
                return Err(invalid(
                    "this baton was issued to another user or for another database",
                ));
            }
            Some(Slot::Idle { turn: expected, .. }) if *expected == turn => {}
            Some(slot) => {
                let (next, is_other) = match slot {
                    // An identical request may be a retry by an intermediate proxy.
                    Slot::Taken { asked: last, turn } => (*turn, *last != asked),
                    Slot::Idle { stream, asked: last, turn, since } => {
                        let is_late = since.elapsed() >= REPEATED;
                        (*turn, *last != asked || !stream.has_written || is_late)
                    }
                };
                // Only the previous baton qualifies. With an older one, the client has received
                // responses since.
                let is_last = turn.wrapping_add(1) == next;
                if held == Held::Texts || !is_last || !is_other {
                    return Err(reused());
                }
                // The client missed the response and does not know the stream's state, so discard
                // the stream.
                let is_idle = matches!(slot, Slot::Idle { .. });
                let left = if is_idle { slots.remove(&id) } else { None };
                drop(slots);
                drop(left);
                return instead(reused());
            }
        }
        let turn = turn.wrapping_add(1);
        let Some(Slot::Idle { stream, .. }) = slots.insert(id, Slot::Taken { asked, turn }) else {
            return Err(expired());
        };
        let mut stream = stream;
        stream.has_written = false;
        Ok(Lease { streams: self, id, turn, asked, stream: Some(stream) })
    }

    /// Closes expired streams and returns whether any streams remain.
    pub(super) fn sweep(&self, now: Instant) -> bool {
        let over = |slot: &Slot| match slot {
            Slot::Taken { .. } => false,
            Slot::Idle { stream, since, .. } => is_over(stream, *since, now),
        };
        let mut slots = self.slots();
        let ids: Vec<u128> =
            slots.iter().filter(|(_, slot)| over(slot)).map(|(id, _)| *id).collect();
        let left: Vec<Option<Slot>> = ids.iter().map(|id| slots.remove(id)).collect();
        let any = !slots.is_empty();
        drop(slots);
        drop(left);
        any
    }

    /// Whether there are no streams.
    pub(super) fn is_empty(&self) -> bool {
        self.slots().is_empty()
    }

    fn write(&self, baton: Baton) -> String {
        let said = baton.said();
        let hash = blake3::keyed_hash(&self.key, &said);
        BASE64.encode([said.as_slice(), hash.as_bytes()].concat())
    }

    /// Decodes a baton and returns whether this process issued it.
    fn read(&self, text: &str) -> Result<(Baton, bool), Refusal> {
        // Reject oversized input without decoding it.
        let bytes = Some(text).filter(|text| text.len() <= 2 * BYTES);
        let bytes = bytes.and_then(|text| BASE64.decode(text).ok()).unwrap_or_default();
        let read = || {
            let (said, hash) = bytes.split_last_chunk::<32>()?;
            if said.len() != SAID && said.len() != SAID - COUNTER_BYTES {
                return None;
            }
            // Compared in constant time.
            let is_ours = blake3::keyed_hash(&self.key, said) == blake3::Hash::from(*hash);
            Some((Baton::of(said)?, is_ours))
        };
        read().ok_or_else(|| invalid("malformed baton: send the baton from the previous response"))
    }
}

impl Baton {
    fn said(self) -> [u8; SAID] {
        let (kind, seen) = match self.held {
            Held::Texts => (0, None),
            Held::Little { seen, foreign_keys, inside } => {
                let foreign_keys = foreign_keys.map_or(0, |on| 1 + u8::from(on));
                (1 + u8::from(seen.is_some()) + 2 * u8::from(inside) + 4 * foreign_keys, seen)
            }
        };
        let none = Token { database: DatabaseId(0), log: LogId(0), at: Position::default() };
        let Token { database, log, at } = seen.unwrap_or(none);
        let parts: [&[u8]; 11] = [
            &self.node.0.to_le_bytes(),
            &self.stream.to_le_bytes(),
            &self.turn.to_le_bytes(),
            &[kind],
            &database.0.to_le_bytes(),
            &log.0.to_le_bytes(),
            &at.index.0.to_le_bytes(),
            &at.term.0.to_le_bytes(),
            &self.connection.last_insert_rowid.to_le_bytes(),
            &self.connection.changes.to_le_bytes(),
            &self.connection.total_changes.to_le_bytes(),
        ];
        let mut said = [0; SAID];
        let bytes = parts.into_iter().flatten();
        said.iter_mut().zip(bytes).for_each(|(place, byte)| *place = *byte);
        said
    }

    /// Decodes a payload. Returns `None` if it is invalid.
    fn of(said: &[u8]) -> Option<Self> {
        let mut rest = said;
        let node = NodeId(u128::from_le_bytes(next(&mut rest)?));
        let stream = u128::from_le_bytes(next(&mut rest)?);
        let turn = u64::from_le_bytes(next(&mut rest)?);
        let [kind] = next(&mut rest)?;
        let database = DatabaseId(u128::from_le_bytes(next(&mut rest)?));
        let log = LogId(u64::from_le_bytes(next(&mut rest)?));
        let index = Index(u64::from_le_bytes(next(&mut rest)?));
        let at = Position { index, term: Term(u64::from_le_bytes(next(&mut rest)?)) };
        let held = match kind.checked_sub(1) {
            None => Held::Texts,
            Some(kind) => Held::Little {
                seen: (kind & 1 > 0).then_some(Token { database, log, at }),
                foreign_keys: match kind >> 2 {
                    0 => None,
                    1 => Some(false),
                    2 => Some(true),
                    _ => return None,
                },
                inside: kind & 2 > 0,
            },
        };
        let mut counter = || next(&mut rest).map_or(0, i64::from_le_bytes);
        let connection = ConnectionState {
            last_insert_rowid: counter(),
            changes: counter(),
            total_changes: counter(),
            deferred_violation: false,
        };
        Some(Self { node, stream, turn, held, connection })
    }
}

fn next<const BYTES: usize>(rest: &mut &[u8]) -> Option<[u8; BYTES]> {
    let (next, behind) = rest.split_first_chunk()?;
    *rest = behind;
    Some(*next)
}

impl Lease<'_> {
    pub(super) fn stream(&mut self) -> &mut Stream {
        // Only `keep`, which consumes the lease, takes the stream out.
        self.stream.as_mut().unwrap_or_else(|| unreachable!("a lease always holds its stream"))
    }

    /// Stores the stream as idle and returns its next baton.
    pub(super) fn keep(mut self, node: NodeId) -> String {
        let stream = self.stream();
        let held = match stream.stores_sql() {
            true => Held::Texts,
            false => Held::Little {
                seen: stream.seen,
                foreign_keys: stream.foreign_keys,
                inside: !stream.is_autocommit(),
            },
        };
        let connection = stream.connection;
        let baton = Baton { node, stream: self.id, turn: self.turn, held, connection };
        if let Some(stream) = self.stream.take() {
            let (asked, turn) = (self.asked, self.turn);
            let idle = Slot::Idle { stream, asked, turn, since: Instant::now() };
            self.streams.slots().insert(self.id, idle);
        }
        self.streams.write(baton)
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        if self.stream.is_some() {
            self.streams.slots().remove(&self.id);
        }
    }
}

fn is_over(stream: &Stream, since: Instant, now: Instant) -> bool {
    let limit = if stream.is_inside() { IDLE_MAX_INSIDE } else { IDLE_MAX };
    now.saturating_duration_since(since) >= limit
}

/// At the limit, evicts the longest-idle stream, preferring streams outside a transaction and never
/// one in a write transaction. The caller must drop the result after releasing the lock.
fn make_room(slots: &mut BTreeMap<u128, Slot>) -> Result<Option<Slot>, Refusal> {
    let kept = slots.values().filter(|slot| matches!(slot, Slot::Idle { .. })).count();
    if kept < STREAMS_MAX {
        return Ok(None);
    }
    let idle = slots.iter().filter_map(|(id, slot)| match slot {
        Slot::Idle { stream, since, .. } if !stream.may_have_written() => {
            Some((stream.is_inside(), *since, *id))
        }
        Slot::Idle { .. } | Slot::Taken { .. } => None,
    });
    match idle.min() {
        Some((.., id)) => Ok(slots.remove(&id)),
        None => Err(Refusal::new(
            StatusCode::TOO_MANY_REQUESTS,
            "BUSY",
            format!(
                "too many open transactions on this node (limit {STREAMS_MAX}); retry later or \
                 use another node"
            ),
        )),
    }
}

fn invalid(message: &str) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, "BATON_INVALID", message)
}

fn reused() -> Refusal {
    let message = "this baton was already used; wait for the previous response, which carries the next \
         baton. That response is not repeated, so if the request was a commit, check whether it \
         was applied";
    Refusal::new(StatusCode::BAD_REQUEST, "BATON_REUSED", message)
}

fn elsewhere(node: &str) -> Refusal {
    invalid(&format!(
        "this baton belongs to node '{node}' or to an earlier process on it. Streams are local to \
         the process that opened them: send the request there, or open a new stream"
    ))
}

fn expired() -> Refusal {
    Refusal::new(
        StatusCode::GONE,
        "STREAM_EXPIRED",
        format!(
            "the stream was closed or was idle for too long (limit {} s, or {} s in a \
             transaction); any uncommitted transaction was rolled back",
            IDLE_MAX.as_secs(),
            IDLE_MAX_INSIDE.as_secs()
        ),
    )
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::super::super::access::Who;
    use super::*;

    const ME: NodeId = NodeId(77);

    fn streams() -> Streams {
        Streams::new().unwrap()
    }

    fn stream() -> Stream {
        Stream::new(Who::admin().into(), "demo".to_owned())
    }

    fn code(result: Result<Lease<'_>, Refusal>) -> String {
        match result {
            Ok(_) => "taken".to_owned(),
            Err(refusal) => refusal.code().to_owned(),
        }
    }

    /// A distinct request hash for each `number`.
    fn asked(number: u64) -> Hash {
        blake3::hash(&number.to_le_bytes())
    }

    /// Leases with a request hash that has not been used before.
    fn take<'s>(streams: &'s Streams, baton: &str) -> Result<Lease<'s>, Refusal> {
        static NUMBER: AtomicU64 = AtomicU64::new(1);
        take_for(streams, baton, NUMBER.fetch_add(1, Ordering::Relaxed))
    }

    fn take_for<'s>(streams: &'s Streams, baton: &str, number: u64) -> Result<Lease<'s>, Refusal> {
        let given = (baton, asked(number));
        streams.take(given, &Who::admin().into(), "demo", |node| format!("n{}", node.0))
    }

    /// A stream with stored SQL, which cannot be replaced.
    fn with_texts(streams: &Streams) -> Lease<'_> {
        let mut lease = streams.open(stream()).unwrap();
        lease.stream().store_something();
        lease
    }

    /// The error code of the stream's orphaned transaction, or "nothing".
    fn told(lease: &mut Lease<'_>) -> String {
        match &lease.stream().inside {
            Inside::Elsewhere(error) => error.code.clone(),
            _ => "nothing".to_owned(),
        }
    }

    #[test]
    fn baton_is_single_use() {
        let streams = streams();
        let first = with_texts(&streams).keep(ME);
        let second = take(&streams, &first).unwrap().keep(ME);
        assert_ne!(first, second);
        assert_eq!(code(take(&streams, &first)), "BATON_REUSED");
        let held = take(&streams, &second).unwrap();
        assert_eq!(code(take(&streams, &second)), "BATON_REUSED", "while the stream is leased");
        drop(held);
        assert_eq!(code(take(&streams, &second)), "STREAM_EXPIRED", "closed");
    }

    #[test]
    fn baton_is_bound_to_holder_and_database() {
        let streams = streams();
        let baton = streams.open(stream()).unwrap().keep(ME);
        let name = |node: NodeId| node.short();
        let other = streams.take((&baton, asked(0)), &Who::user("eve").into(), "demo", name);
        assert_eq!(code(other), "BATON_INVALID");
        let elsewhere = streams.take((&baton, asked(0)), &Who::admin().into(), "other", name);
        assert_eq!(code(elsewhere), "BATON_INVALID");
        assert_eq!(code(take(&streams, &baton)), "taken");
    }

    #[test]
    fn batons_cannot_be_forged_and_foreign_baton_names_its_node() {
        let streams = streams();
        let bare = streams.open(stream()).unwrap().keep(ME);
        let held = with_texts(&streams).keep(ME);
        let ids: Vec<u128> = streams.slots().keys().copied().collect();
        for baton in [&held, &bare] {
            let bytes = BASE64.decode(baton).unwrap();
            for at in 0..bytes.len() * 8 {
                let mut forged = bytes.clone();
                forged[at / 8] ^= 1 << (at % 8);
                match take(&streams, &BASE64.encode(forged)) {
                    Err(refusal) => assert_eq!(refusal.code(), "BATON_INVALID", "bit {at}"),
                    // A forged baton that claims no stored SQL only yields a new stream.
                    Ok(mut lease) => {
                        assert!(baton == &bare || at / 8 == 40, "bit {at}");
                        assert!(!ids.contains(&lease.id) && !lease.stream().stores_sql());
                    }
                }
            }
        }
        for wrong in ["", "x", "!", &"A".repeat(10_000), &held[1..], &format!("{held}A")] {
            assert_eq!(code(take(&streams, wrong)), "BATON_INVALID", "{wrong}");
        }
        let elsewhere = Streams::new().unwrap();
        let refusal = take(&elsewhere, &held).err().unwrap();
        assert!(refusal.message().contains("belongs to node 'n77'"), "{refusal:?}");
    }

    #[test]
    fn idle_streams_expire() {
        let streams = streams();
        let baton = streams.open(stream()).unwrap().keep(ME);
        let now = Instant::now();
        assert!(streams.sweep(now + IDLE_MAX / 2));
        assert_eq!(code(take(&streams, &baton)), "taken");
        let baton = with_texts(&streams).keep(ME);
        assert!(streams.sweep(Instant::now() + IDLE_MAX / 2));
        assert!(!streams.sweep(Instant::now() + IDLE_MAX));
        assert_eq!(code(take(&streams, &baton)), "STREAM_EXPIRED");
        let mut inside = streams.open(stream()).unwrap();
        inside.stream().go_inside();
        inside.stream().foreign_keys = Some(false);
        let baton = inside.keep(ME);
        assert!(!streams.sweep(Instant::now() + IDLE_MAX_INSIDE));
        let mut lease = take(&streams, &baton).unwrap();
        assert_eq!(told(&mut lease), "STREAM_EXPIRED");
        assert_eq!(lease.stream().foreign_keys, Some(false));
    }

    /// A driver whose request was interrupted has only the baton that it has already used.
    #[test]
    fn previous_baton_is_accepted_after_missed_response() {
        let streams = streams();
        let first = streams.open(stream()).unwrap().keep(ME);
        let mut lease = take(&streams, &first).unwrap();
        assert_eq!(
            told(&mut take(&streams, &first).unwrap()),
            "nothing",
            "while the first request is in flight"
        );
        lease.stream().go_inside();
        let second = lease.keep(ME);
        assert_eq!(told(&mut take(&streams, &first).unwrap()), "nothing");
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
        assert_eq!(told(&mut lease), "STREAM_EXPIRED");
        lease.keep(ME);
        assert_eq!(told(&mut take(&streams, &second).unwrap()), "STREAM_EXPIRED");
    }

    #[test]
    fn read_only_stream_survives_expiry_and_restart() {
        let streams = streams();
        let at = Position { index: Index(9), term: Term(2) };
        let seen = Token { database: DatabaseId(7), log: LogId(3), at };
        for seen in [None, Some(seen)] {
            let mut read = streams.open(stream()).unwrap();
            read.stream().seen = seen;
            let baton = read.keep(ME);
            assert!(!streams.sweep(Instant::now() + IDLE_MAX));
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
        let first = with_texts(&streams).keep(ME);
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
        reads.stream().go_inside();
        let reads = reads.keep(ME);
        for baton in others {
            let mut lease = take(&streams, &baton).unwrap();
            lease.stream().lose();
            lease.keep(ME);
        }
        assert_eq!(streams.slots().len(), STREAMS_MAX);
        let mut last = streams.open(stream()).unwrap();
        assert_eq!(
            told(&mut take(&streams, &reads).unwrap()),
            "STREAM_EXPIRED",
            "a read-only transaction can be evicted"
        );
        last.stream().lose();
        last.keep(ME);
        assert_eq!(code(streams.open(stream())), "BUSY");
    }
}
