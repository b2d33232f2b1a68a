//! The content of the feed's table.
//!
//! | Key | Row |
//! |---|---|
//! | -1 | The [`Definition`] |
//! | The lowest other one | The *base*: the header of the last pruned record, with [`PrunedTables`] as its body |
//! | Each further one | A record, under the sequence number of its last event |
//!
//! A transaction has one record or several. A fragment of a large event takes a sequence number of
//! its own, which no consumer sees. A transaction that is too large for the feed has one record without
//! events, which is called a [gap](Header::is_gap). Each header is followed by the tables in which its
//! transaction has events.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::pruned::{PrunedTables, TableHash, Touched};
use super::record::{Entry, Header, Page};
use super::recorder::{Buffer, RECORD_BYTES, Recorder};
use super::{FeedHead, FeedOrder, FeedPosition, FeedSettings, MalformedFeed, SkipQuery, encode};
use crate::SqlLimits;
use quorate_raft::ids::ConfigVersion;
use quorate_sql::{Position, Rows, ShardId};

const DEFINITION_KEY: i64 = -1;
/// The space that a record is assumed to take in addition to its body and its tables.
const RECORD_OVERHEAD_BYTES: u64 = 73;
/// A page ends with the record that reaches this size.
const PAGE_BYTES: usize = RECORD_BYTES * 3 / 4;
/// The most that a feed keeps while a disk is full.
const SHORTAGE_BYTES_MAX: u64 = 1024 * 1024;
/// A change takes space in the log, the WAL and the file, and for a while in a spool.
const SPACE_FACTOR: u64 = 4;
/// A change in free pages takes space only in the log and the WAL, each with an eighth of overhead.
/// The change itself is therefore this share of the space, in percent.
const REUSE_PERCENT: u64 = 44;
/// Pruning removes an eighth of the limit at a time, but no more than this.
const PRUNE_BYTES_MAX: u64 = 1024 * 1024;
const PRUNE_MS_MAX: u64 = 10_000;
/// The size and age limits of a feed are divided into this many steps, and the feed is pruned
/// whenever it has grown by one.
const PRUNE_STEPS: u64 = 8;

/// The header of a record, and the tables in which its transaction has events.
pub(super) type StoredHeader = (Header, Vec<Touched>);

/// A row of the table.
#[derive(Clone, Copy, Debug)]
pub struct StoredRow<'a> {
    /// The key that identifies the row and determines its place in the table.
    pub key: i64,
    /// The small part of the row, which can be read without the body.
    pub header: &'a [u8],
    /// The large part of the row, which holds a record's events.
    pub body: &'a [u8],
}

/// How an engine reads the table.
pub trait FeedRows {
    /// The failure of any call.
    type Error: From<MalformedFeed>;

    /// Whether the table exists. The other calls require that.
    ///
    /// # Errors
    /// The engine fails.
    fn exists(&mut self) -> Result<bool, Self::Error>;

    /// The key and header of the first row from `key` on, or of the last row if that is `None`.
    ///
    /// # Errors
    /// The engine fails.
    fn header(&mut self, key: Option<i64>) -> Result<Option<(i64, Vec<u8>)>, Self::Error>;

    /// Visits the rows from `key` on, in order, until `visit` returns false. It may stop earlier, but
    /// not before the first.
    ///
    /// # Errors
    /// The engine fails.
    fn scan(
        &mut self,
        key: i64,
        visit: &mut dyn FnMut(StoredRow<'_>) -> bool,
    ) -> Result<(), Self::Error>;
}

/// How the owner's engine changes the table. Each change is replicated with the transaction.
#[expect(clippy::missing_errors_doc, reason = "as for `FeedRows`")]
pub trait FeedRowsMut: FeedRows {
    /// Creates the empty table.
    fn create(&mut self) -> Result<(), Self::Error>;

    /// Drops the table with all of its rows.
    fn destroy(&mut self) -> Result<(), Self::Error>;

    /// Inserts a row with an unused key.
    fn insert(&mut self, row: StoredRow<'_>) -> Result<(), Self::Error>;

    /// Deletes the rows with these keys.
    fn delete(&mut self, keys: Range<i64>) -> Result<(), Self::Error>;

    /// Whether `bytes` can be stored without enlarging the file.
    fn has_room(&mut self, bytes: u64) -> Result<bool, Self::Error>;
}

/// The order that the feed follows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Definition {
    shard: ShardId,
    version: ConfigVersion,
    /// The captured tables and the retention limits.
    pub settings: FeedSettings,
}

impl Definition {
    /// Reads the definition, if there is a feed.
    ///
    /// # Errors
    /// The engine fails.
    pub fn read<R: FeedRows>(rows: &mut R) -> Result<Option<Self>, R::Error> {
        let first = if rows.exists()? { rows.header(Some(DEFINITION_KEY))? } else { None };
        Ok(first.and_then(|(_, bytes)| quorate_codec::decode(&bytes).ok()))
    }

    /// The most bytes of one transaction that the feed keeps, given the
    /// [room](SqlLimits::room_bytes) on the disks.
    #[must_use]
    pub fn bytes_max(&self, room_bytes: u64) -> u64 {
        self.settings.max_bytes.min(SHORTAGE_BYTES_MAX.max(room_bytes / SPACE_FACTOR))
    }
}

/// The first record from `sequence` on, or the last one if that is `None`.
fn find_entry<R: FeedRows>(rows: &mut R, sequence: Option<u64>) -> Result<Entry, R::Error> {
    let (key, header) = rows.header(sequence.map(u64::cast_signed))?.ok_or(MalformedFeed)?;
    Ok(Entry::decode(key, &header)?)
}

/// Like [`FeedRows::scan`], but `visit` gets each row as an entry, with the
/// tables of its transaction and its body.
fn scan_entries<R: FeedRows>(
    rows: &mut R,
    key: u64,
    mut visit: impl FnMut(Entry, &[Touched], &[u8]) -> bool,
) -> Result<(), R::Error> {
    let mut result = Ok(());
    rows.scan(
        key.cast_signed(),
        &mut |StoredRow { key, header, body }| match quorate_codec::decode::<StoredHeader>(header) {
            Ok((header, tables)) => {
                visit(Entry { sequence: key.cast_unsigned(), header }, &tables, body)
            }
            Err(_) => {
                result = Err(MalformedFeed);
                false
            }
        },
    )?;
    Ok(result?)
}

/// Reads the body of the base.
fn read_pruned<R: FeedRows>(rows: &mut R) -> Result<PrunedTables, R::Error> {
    let mut pruned = None;
    scan_entries(rows, 0, |_, _, body| {
        pruned = quorate_codec::decode(body).ok();
        false
    })?;
    Ok(pruned.ok_or(MalformedFeed)?)
}

/// The space that each record of a transaction with events in `tables` takes beside its body.
fn overhead_bytes(tables: &[Touched]) -> u64 {
    RECORD_OVERHEAD_BYTES + quorate_codec::encoded_len(tables) as u64
}

/// The record that follows `entry`.
fn next_entry(
    entry: &Entry,
    (time_ms, tables): (u64, &[Touched]),
    (body, events): (&[u8], u32),
    is_last: bool,
) -> Entry {
    let (last, sequence) = (entry.header, entry.sequence + u64::from(events.max(1)));
    let (transaction, earlier_events) = match last.is_last {
        true => (entry.sequence + 1, 0),
        false => (last.transaction, last.earlier_events + u64::from(last.events)),
    };
    let mut header = Header {
        feed: last.feed,
        origin: last.origin,
        previous: last.checksum,
        checksum: checksum(&(last.checksum, time_ms, is_last), body),
        total_bytes: size_after(last.total_bytes, body.len() as u64 + overhead_bytes(tables)),
        time_ms,
        transaction,
        earlier_events,
        events,
        is_last,
        last_gap: last.last_gap,
    };
    if header.is_gap() {
        header.last_gap = sequence;
    }
    Entry { sequence, header }
}

/// The space that a table of `size` takes once a row of `bytes` is appended. Limits and quotas must
/// allow for the unused ends of pages, which can be half of it. This follows SQLite's
/// [b-tree pages](https://sqlite.org/fileformat.html#b_tree_pages) at their default size.
fn size_after(size: u64, bytes: u64) -> u64 {
    const FILE_PAGE_BYTES: u64 = 4096;
    const LEAF_BYTES_MIN: u64 = 489;
    let overflow = bytes / FILE_PAGE_BYTES * FILE_PAGE_BYTES;
    let leaf = (bytes - overflow).max(overflow.min(LEAF_BYTES_MIN));
    let fits = size % FILE_PAGE_BYTES + leaf <= FILE_PAGE_BYTES;
    overflow + leaf + if fits { size } else { size.next_multiple_of(FILE_PAGE_BYTES) }
}

fn checksum(prefix: &impl Serialize, body: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    let mut hasher = blake3::Hasher::new();
    hasher.update(&encode(prefix, Vec::new())).update(body).finalize_xof().fill(&mut bytes);
    u64::from_le_bytes(bytes)
}

/// Changes the feed within one of the owner's transactions.
#[derive(Debug)]
pub struct FeedWriter<R> {
    rows: R,
    now_ms: u64,
    /// The size of the events for which the disks have room.
    affordable_bytes: u64,
    /// The same for events that go into free pages.
    reusable_bytes: u64,
}

impl<R: FeedRowsMut> FeedWriter<R> {
    /// `now_ms` is the time since the Unix epoch. The transaction has made `changed_bytes` of other
    /// changes. If the disks have too little [room](SqlLimits::room_bytes) for those and the events,
    /// the feed gives way: it keeps little, and does not enlarge the file.
    pub fn new(rows: R, now_ms: u64, limits: &SqlLimits, changed_bytes: u64) -> Self {
        let affordable_bytes = (limits.room_bytes / SPACE_FACTOR).saturating_sub(changed_bytes);
        let reusable_bytes = limits.reuse_room_bytes.saturating_mul(REUSE_PERCENT) / 100;
        let reusable_bytes = reusable_bytes.saturating_sub(changed_bytes);
        Self { rows, now_ms, affordable_bytes, reusable_bytes }
    }

    /// Whether events of this size fit into the file's free pages, and their writes on the disks.
    fn fits_in_place(&mut self, bytes: u64) -> Result<bool, R::Error> {
        Ok(bytes <= self.reusable_bytes && self.rows.has_room(bytes)?)
    }

    /// The size to which the feed is pruned.
    fn kept_bytes(&self, definition: &Definition) -> u64 {
        definition.bytes_max(if self.affordable_bytes == 0 { 0 } else { u64::MAX })
    }

    /// Begins, changes or ends the feed of the copy at `at` as `order` says, and prunes some of it.
    /// Returns the rows of the reply, of which there are some only if more may be left to prune.
    ///
    /// # Errors
    /// The engine fails.
    pub fn follow(mut self, order: &FeedOrder, at: Position) -> Result<Vec<Rows>, R::Error> {
        let FeedOrder { shard, predecessor, version, settings } = order.clone();
        let wanted = settings.map(|settings| Definition { shard, version, settings });
        let former = predecessor.map(|cluster| ShardId { cluster, ..shard });
        let current = Definition::read(&mut self.rows)?;
        let current = current.filter(|it| it.shard == shard || Some(it.shard) == former);
        let has_pruned = match (current, wanted) {
            // A recovery may lose the last versions of the configuration, and then uses their numbers again.
            (Some(current), _) if current.shard == shard && current.version > version => {
                self.prune(&current, 0)?
            }
            (Some(current), Some(wanted)) if current.settings.tables == wanted.settings.tables => {
                if current != wanted {
                    self.rows.delete(DEFINITION_KEY..0)?;
                    self.put_definition(&wanted)?;
                }
                self.prune(&wanted, 0)?
            }
            (_, wanted) => {
                // Only the clock outlasts a database. A feed gains less than one event per
                // microsecond, so the numbers of earlier feeds are below this.
                let mut origin = self.now_ms.saturating_mul(1000);
                if self.rows.exists()? {
                    // A feed that cannot be decoded must still be removable.
                    let last = self.rows.header(None)?;
                    let last = last.and_then(|(key, header)| Entry::decode(key, &header).ok());
                    origin = origin.max(last.map_or(0, |last| last.position().lsn() + 1));
                    self.rows.destroy()?;
                }
                wanted.map_or(Ok(()), |wanted| self.begin(&wanted, at, origin))?;
                false
            }
        };
        Ok(Vec::from_iter(has_pruned.then(Rows::default)))
    }

    fn begin(
        &mut self,
        definition: &Definition,
        at: Position,
        origin: u64,
    ) -> Result<(), R::Error> {
        // No other feed begins in this shard at this position.
        let seed = checksum(&(definition, at), &[]);
        let header = Header {
            feed: u32::try_from(seed >> 32).unwrap_or_default(),
            origin,
            checksum: checksum(&seed, &[]),
            time_ms: self.now_ms,
            is_last: true,
            ..Header::default()
        };
        self.create(definition, &Entry { sequence: 0, header })
    }

    fn create(&mut self, definition: &Definition, base: &Entry) -> Result<(), R::Error> {
        self.rows.create()?;
        self.put_definition(definition)?;
        self.put_base(base, &PrunedTables::unknown_through(base.sequence))
    }

    fn put_base(&mut self, base: &Entry, pruned: &PrunedTables) -> Result<(), R::Error> {
        self.put(base, &[], &encode(pruned, Vec::new()))
    }

    /// Removes all records. Unlike deleting them, dropping the table writes few pages.
    fn clear(&mut self, definition: &Definition, base: &Entry) -> Result<(), R::Error> {
        self.rows.destroy()?;
        self.create(definition, base)
    }

    fn put_definition(&mut self, definition: &Definition) -> Result<(), R::Error> {
        let header = &encode(definition, Vec::new());
        self.rows.insert(StoredRow { key: DEFINITION_KEY, header, body: &[] })
    }

    fn put(&mut self, entry: &Entry, tables: &[Touched], body: &[u8]) -> Result<(), R::Error> {
        let header = &encode(&(entry.header, tables), Vec::new());
        self.rows.insert(StoredRow { key: entry.sequence.cast_signed(), header, body })
    }

    /// Appends the events of a transaction, and prunes the feed if that is due. `read` returns bytes
    /// of the recorder's buffer.
    ///
    /// A transaction that exceeds the feed's size leaves a gap. If the disks have no room, the feed is
    /// emptied.
    ///
    /// # Errors
    /// The engine or `read` fails.
    pub fn append<B: Buffer>(
        mut self,
        definition: &Definition,
        recorder: &mut Recorder<B>,
        read: impl Fn(&B, Range<u64>) -> Result<Vec<u8>, R::Error>,
    ) -> Result<(), R::Error> {
        let head = find_entry(&mut self.rows, None)?;
        let touched = recorder.touched().iter();
        let tables = Vec::from_iter(touched.map(|(name, last)| (TableHash::of(name), *last)));
        let transaction = (self.now_ms, &*tables);
        let records = if recorder.has_overflowed() { vec![(0..0, 0)] } else { recorder.records() };
        let size = |(body, _): &(Range<u64>, u32)| body.end - body.start + overhead_bytes(&tables);
        let bytes = records.iter().map(size).sum();
        if bytes > self.affordable_bytes && !self.fits_in_place(bytes)? {
            self.clear(definition, &head)?;
            if !self.fits_in_place(bytes)? {
                return self.clear(definition, &next_entry(&head, transaction, (&[], 0), true));
            }
        }
        let (mut last, count) = (head, records.len());
        for (number, (range, events)) in records.into_iter().enumerate() {
            let body = read(recorder.buffer(), range)?;
            last = next_entry(&last, transaction, (&body, events), number + 1 == count);
            self.put(&last, &tables, &body)?;
        }
        let (step_bytes, step_ms) = self.steps(definition);
        let step =
            |Entry { header, .. }| (header.total_bytes / step_bytes, header.time_ms / step_ms);
        if step(head) == step(last) { Ok(()) } else { self.prune(definition, bytes).map(drop) }
    }

    /// The size and the time by which the feed grows before it is pruned again.
    fn steps(&self, definition: &Definition) -> (u64, u64) {
        let age_ms = u64::from(definition.settings.max_age_seconds) * 1000;
        let bytes = self.kept_bytes(definition);
        (
            (bytes / PRUNE_STEPS).clamp(1, PRUNE_BYTES_MAX),
            (age_ms / PRUNE_STEPS).clamp(1, PRUNE_MS_MAX),
        )
    }

    /// Removes records that are too old, or that leave no room for another step, and returns whether
    /// there were any. To keep the transaction small, it stops two steps beyond `appended_bytes`.
    fn prune(&mut self, definition: &Definition, appended_bytes: u64) -> Result<bool, R::Error> {
        let (base, head) =
            (find_entry(&mut self.rows, Some(0))?, find_entry(&mut self.rows, None)?);
        let (step_bytes, _) = self.steps(definition);
        let kept_bytes = self.kept_bytes(definition).saturating_sub(step_bytes);
        let most_bytes = appended_bytes + 2 * (step_bytes + RECORD_BYTES as u64);
        let age_ms = u64::from(definition.settings.max_age_seconds) * 1000;
        let oldest_ms = self.now_ms.saturating_sub(age_ms);
        let must_go = |Entry { header, .. }: &Entry| {
            let is_excess = head.header.total_bytes - header.total_bytes >= kept_bytes;
            (is_excess || header.time_ms < oldest_ms)
                && header.total_bytes - base.header.total_bytes <= most_bytes
        };
        // A binary search for the last record that must go. If a clock was set back, it finds one of
        // several.
        let (mut cut, mut limit) = (base, head.sequence);
        while cut.sequence < limit {
            let middle = cut.sequence + (limit - cut.sequence).div_ceil(2);
            match find_entry(&mut self.rows, Some(middle))? {
                entry if must_go(&entry) => cut = entry,
                _ => limit = middle - 1,
            }
        }
        while cut != base && cut.header.events == 0 && !cut.header.is_gap() {
            cut = find_entry(&mut self.rows, Some(cut.sequence + 1))?;
        }
        if cut != base {
            let (mut pruned, mut last) = (read_pruned(&mut self.rows)?, base.sequence);
            while last < cut.sequence {
                scan_entries(&mut self.rows, last + 1, |entry, tables, _| {
                    last = entry.sequence;
                    pruned.add(entry, tables);
                    last < cut.sequence
                })?;
            }
            self.rows.delete(0..cut.sequence.cast_signed() + 1)?;
            self.put_base(&cut, &pruned)?;
        }
        Ok(cut != base)
    }
}

/// Answers [`FeedQuery::Page`](super::FeedQuery::Page).
///
/// # Errors
/// The engine fails.
pub fn read_page<R: FeedRows>(rows: &mut R, after: Option<u64>) -> Result<Option<Page>, R::Error> {
    if !rows.exists()? {
        return Ok(None);
    }
    let (base, head) = (find_entry(rows, Some(0))?, find_entry(rows, None)?);
    let start = match head.header.last_gap {
        gap if gap > base.sequence => find_entry(rows, Some(gap))?,
        _ => base,
    };
    let feed_bytes = head.header.total_bytes.saturating_sub(base.header.total_bytes);
    let (mut records, mut bytes) = (Vec::new(), 0);
    if let Some(after) = after.filter(|after| (base.sequence..head.sequence).contains(after)) {
        rows.scan(after.cast_signed() + 1, &mut |StoredRow { key, header, body }| {
            // Only a gap has an empty body.
            if body.is_empty() {
                return false;
            }
            records.push((key, Bytes::copy_from_slice(header), Bytes::copy_from_slice(body)));
            bytes += header.len() + body.len();
            bytes < PAGE_BYTES
        })?;
    }
    Ok(Some(Page { start: start.position(), end: head.position(), records, feed_bytes }))
}

/// Answers [`FeedQuery::Skip`](super::FeedQuery::Skip) from a table that exists.
///
/// # Errors
/// The engine fails.
pub fn skip_missing<R: FeedRows>(
    rows: &mut R,
    SkipQuery { tables, after }: &SkipQuery,
) -> Result<Option<FeedPosition>, R::Error> {
    let (Some(after), false) = (*after, tables.is_empty()) else { return Ok(None) };
    let selected = Vec::from_iter(tables.iter().map(|name| TableHash::of(name)));
    let base = find_entry(rows, Some(0))?.position();
    if after.precedes(base) {
        let has_lost = read_pruned(rows)?.has_any_after(after.sequence(), &selected);
        return Ok((!has_lost).then_some(base));
    }
    let mut end = None;
    scan_entries(rows, after.sequence().saturating_add(1), |next, tables, _| {
        let is_gap = next.header.is_gap() && next.events_before(after) == Some(0);
        let is_needed = tables.iter().any(|(table, _)| selected.contains(table));
        end = (is_gap && !is_needed).then(|| next.position());
        false
    })?;
    Ok(end)
}

/// Reads the [`FeedHead`] from a table that exists.
///
/// # Errors
/// The engine fails.
pub fn read_head<R: FeedRows>(rows: &mut R) -> Result<FeedHead, R::Error> {
    let (base, head) = (find_entry(rows, Some(0))?, find_entry(rows, None)?);
    let feed_bytes = head.header.total_bytes.saturating_sub(base.header.total_bytes);
    Ok(FeedHead { position: head.position(), time_ms: head.header.time_ms, feed_bytes })
}
