//! Bounds the memory that large events take, however many consumers receive them and however slowly.
//!
//! A consumer needs one of a feed's few slots to read more than [`LARGE_BYTES`] without delivering
//! anything. The slot then belongs to the encoded text until every client has been sent that.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Bytes;
use quorate_node::sql::{Reply, RequestError, Value};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::lock;

pub(super) const LARGE_BYTES: usize = 1024 * 1024;
/// The slots of one feed. A consumer with a table filter can hold two.
pub(super) const SLOTS: usize = 4;
const SLOT_WAIT_MAX: Duration = Duration::from_secs(5);
/// A longer text is not copied, and is sent in pieces of this size.
const PIECE_BYTES: usize = 64 * 1024;

/// Counts the bytes that one consumer has read and not yet encoded.
#[derive(Debug)]
pub(super) struct Intake {
    slots: Arc<Semaphore>,
    state: Mutex<(usize, Option<Arc<OwnedSemaphorePermit>>)>,
}

impl Intake {
    pub(super) fn new(slots: Arc<Semaphore>) -> Self {
        Self { slots, state: Mutex::default() }
    }

    /// Counts a reply, and waits for a slot if that makes one necessary.
    pub(super) async fn count(&self, reply: &Reply) -> Result<(), RequestError> {
        let values = reply.rows().iter().flat_map(|rows| &rows.rows).flatten();
        let size = |value: &Value| if let Value::Blob(bytes) = value { bytes.len() } else { 0 };
        let bytes = if let Reply::Page(page) = reply { page.len() } else { values.map(size).sum() };
        let needs_slot = {
            let (total, slot) = &mut *lock(&self.state);
            *total += bytes;
            bytes > 0 && *total > LARGE_BYTES && slot.is_none()
        };
        if needs_slot {
            let slot = tokio::time::timeout(SLOT_WAIT_MAX, Arc::clone(&self.slots).acquire_owned());
            let busy =
                || RequestError::Unavailable("other consumers are being sent large rows".into());
            let slot = slot.await.ok().and_then(Result::ok).ok_or_else(busy)?;
            lock(&self.state).1 = Some(Arc::new(slot));
        }
        Ok(())
    }

    /// Passes the slot, if there is one, to the `text` that encodes what has been read. A consumer
    /// that `holds_more` keeps the slot too.
    pub(super) fn settle(&self, text: Vec<u8>, holds_more: bool) -> Bytes {
        let state = &mut *lock(&self.state);
        match if holds_more { state.clone() } else { std::mem::take(state) } {
            (_, Some(slot)) => Bytes::from_owner(Held { text, _slot: slot }),
            (_, None) => text.into(),
        }
    }
}

struct Held {
    text: Vec<u8>,
    _slot: Arc<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

/// A part of a response, which refers to long texts instead of copying them.
#[derive(Default)]
pub(super) struct Output {
    pieces: Vec<Bytes>,
    tail: Vec<u8>,
}

impl Output {
    /// The end, to which short texts are appended.
    pub(super) fn tail(&mut self) -> &mut Vec<u8> {
        &mut self.tail
    }

    pub(super) fn push(&mut self, text: &Bytes) {
        if text.len() <= PIECE_BYTES {
            return self.tail.extend_from_slice(text);
        }
        self.end_piece();
        self.pieces.extend(text.chunks(PIECE_BYTES).map(|piece| text.slice_ref(piece)));
    }

    pub(super) fn append(&mut self, other: Self) {
        if !other.pieces.is_empty() {
            self.end_piece();
            self.pieces.extend(other.pieces);
        }
        self.tail.extend(other.tail);
    }

    fn end_piece(&mut self) {
        self.pieces.extend((!self.tail.is_empty()).then(|| std::mem::take(&mut self.tail).into()));
    }

    pub(super) fn into_pieces(mut self) -> Vec<Bytes> {
        self.end_piece();
        self.pieces
    }
}
