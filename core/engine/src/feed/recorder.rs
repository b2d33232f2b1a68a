//! Encodes the events of one transaction while it runs.

use std::ops::Range;
use std::sync::Arc;

use super::{Item, RowImage, RowOp, SchemaChange, Table, encode};

/// The size of a record's body at most. A larger event is stored in fragments.
pub(super) const RECORD_BYTES: usize = 64 * 1024;

type EncodedItem<'a> = Item<&'a Table, &'a RowImage<'a>, &'a SchemaChange>;

/// Bytes whose older part may have moved to a file.
pub trait Buffer {
    /// The number of bytes.
    fn size(&self) -> u64;

    /// The last bytes, to which more can be appended.
    fn tail(&mut self) -> &mut Vec<u8>;

    /// Keeps the first `size` bytes.
    fn cut(&mut self, size: u64);
}

impl Buffer for Vec<u8> {
    fn size(&self) -> u64 {
        self.len() as u64
    }

    fn tail(&mut self) -> &mut Vec<u8> {
        self
    }

    fn cut(&mut self, size: u64) {
        self.truncate(usize::try_from(size).unwrap_or(usize::MAX));
    }
}

/// Consecutive events that can be decoded on their own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Group {
    start: u64,
    events: u32,
    /// The index in [`Recorder::tables`] of its table number 0.
    first_table: usize,
}

/// A state to which a [`Recorder`] can return.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RecorderMark {
    bytes: u64,
    tables: usize,
    touched: usize,
    events: u64,
    closed: usize,
    open: Group,
}

/// The events of one transaction so far.
#[derive(Clone, Debug)]
pub struct Recorder<B> {
    buffer: B,
    tables: Vec<Arc<Table>>,
    /// See [`Self::touched`].
    touched: Vec<(String, u64)>,
    /// The number of events, including those that were not recorded.
    events: u64,
    closed: Vec<Group>,
    open: Group,
    group_bytes: u64,
    /// Beyond this size the transaction will not be kept, so nothing more is recorded.
    bytes_max: u64,
}

impl<B: Default> Default for Recorder<B> {
    fn default() -> Self {
        Self::with_group_bytes(RECORD_BYTES as u64)
    }
}

impl<B: Default> Recorder<B> {
    /// A recorder that begins another record after `group_bytes`, which the simulator sets low.
    #[must_use]
    pub(crate) fn with_group_bytes(group_bytes: u64) -> Self {
        let (buffer, tables, touched, closed, open) = Default::default();
        Self { buffer, tables, touched, events: 0, closed, open, group_bytes, bytes_max: u64::MAX }
    }
}

impl<B: Buffer> Recorder<B> {
    /// Discards all events. Of the next ones, about `bytes_max` will be recorded.
    pub fn reset(&mut self, bytes_max: u64) {
        self.rollback_to(RecorderMark::default());
        self.bytes_max = bytes_max;
    }

    /// The current state, for [`Self::rollback_to`].
    #[must_use]
    pub fn mark(&self) -> RecorderMark {
        let (bytes, tables, closed) = (self.buffer.size(), self.tables.len(), self.closed.len());
        RecorderMark {
            bytes,
            tables,
            touched: self.touched.len(),
            events: self.events,
            closed,
            open: self.open,
        }
    }

    /// Discards the events after `mark`.
    pub fn rollback_to(&mut self, mark: RecorderMark) {
        if self.events > mark.events {
            self.events = mark.events;
            self.touched.truncate(mark.touched);
            self.touched.iter_mut().for_each(|(_, last)| *last = mark.events.min(*last));
        }
        if self.buffer.size() > mark.bytes {
            self.buffer.cut(mark.bytes);
            self.tables.truncate(mark.tables);
            self.closed.truncate(mark.closed);
            self.open = mark.open;
        }
    }

    /// Whether there are no events.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buffer.size() == 0
    }

    /// Whether the transaction is too large for the feed, so that further events are ignored.
    #[must_use]
    pub fn has_overflowed(&self) -> bool {
        self.buffer.size() > self.bytes_max
    }

    /// The buffer into which the recorded events are encoded.
    pub fn buffer(&mut self) -> &mut B {
        &mut self.buffer
    }

    /// Records an insert, a delete or an update, according to which rows there are. An update that
    /// changes nothing is omitted.
    pub fn change(
        &mut self,
        table: &Arc<Table>,
        before: Option<&RowImage<'_>>,
        after: Option<&RowImage<'_>>,
    ) {
        match (before, after) {
            (Some(old), Some(new)) if table.is_same_key(old, new) => {
                if old.values != new.values {
                    self.row(table, RowOp::Update, before, after);
                }
            }
            _ => {
                before.inspect(|_| self.row(table, RowOp::Delete, before, None));
                after.inspect(|_| self.row(table, RowOp::Insert, None, after));
            }
        }
    }

    /// Records that a row exists.
    pub fn existing(&mut self, table: &Arc<Table>, op: RowOp, row: &RowImage<'_>) {
        self.row(table, op, None, Some(row));
    }

    /// Records a change of the schema.
    pub fn schema(&mut self, change: &SchemaChange) {
        self.count_event(change.table.as_ref());
        self.add_event(|recorder| recorder.put(&Item::Schema(change)));
    }

    fn count_event(&mut self, table: Option<&Table>) {
        self.events += 1;
        let Some(table) = table else { return };
        match self.touched.iter_mut().rev().find(|(name, _)| *name == table.name) {
            Some((_, last)) => *last = self.events,
            None => self.touched.push((table.name.clone(), self.events)),
        }
    }

    /// The name of each table that has events, even after an overflow, and the number from 1 of its last
    /// one. After a rollback, that may be the number of a later event.
    pub(super) fn touched(&self) -> &[(String, u64)] {
        &self.touched
    }

    fn row(
        &mut self,
        table: &Arc<Table>,
        op: RowOp,
        before: Option<&RowImage<'_>>,
        after: Option<&RowImage<'_>>,
    ) {
        self.count_event(Some(table));
        self.add_event(|recorder| {
            let declared = &recorder.tables[recorder.open.first_table..];
            let (found, next) =
                (declared.iter().position(|it| Arc::ptr_eq(it, table)), declared.len());
            if found.is_none() {
                recorder.put(&Item::Table(next, table));
                recorder.tables.push(Arc::clone(table));
            }
            recorder.put(&Item::Row { table: found.unwrap_or(next), op, before, after });
        });
    }

    /// Adds what `put` encodes to the open group, or to a new one if it does not fit.
    fn add_event(&mut self, put: impl Fn(&mut Self)) {
        if self.has_overflowed() {
            return;
        }
        let mark = self.mark();
        put(self);
        if self.open.events > 0 && self.buffer.size() - self.open.start > self.group_bytes {
            self.rollback_to(mark);
            self.closed.push(self.open);
            self.open = Group { start: mark.bytes, events: 0, first_table: mark.tables };
            put(self);
        }
        self.open.events += 1;
    }

    fn put(&mut self, item: &EncodedItem<'_>) {
        let tail = self.buffer.tail();
        *tail = encode(item, std::mem::take(tail));
    }

    /// The bytes of each record, and the number of events that end in it.
    pub(super) fn records(&self) -> Vec<(Range<u64>, u32)> {
        let ends = self.closed.iter().skip(1).chain([&self.open]).map(|next| next.start);
        let ends = ends.take(self.closed.len()).chain([self.buffer.size()]);
        let mut records = Vec::new();
        for (group, end) in self.closed.iter().chain([&self.open]).zip(ends) {
            for start in (group.start..end).step_by(RECORD_BYTES) {
                let cut = end.min(start + RECORD_BYTES as u64);
                assert!(cut == end || group.events == 1, "only a single event has fragments");
                records.push((start..cut, if cut == end { group.events } else { 0 }));
            }
        }
        records
    }
}
