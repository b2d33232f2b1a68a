//! Checks what a consumer of a change feed receives against the committed changes of its shard.

use std::collections::BTreeMap;

use quorate_node::Index;
use quorate_node::engine::memory::RowChange as Committed;
use quorate_node::feed::{Change, Event, FeedSettings, Row};
use quorate_node::sql::Value;

use super::workloads::BANK;
use super::{Ledger, ShardKey, sum_integers};
use crate::outcome::{CheckResult, Violation, ensure};
use crate::storage::UNMODELLED;

type Rows = BTreeMap<(String, i64), Value>;

/// The rows that a consumer has built from a feed, and its place in the history of the shard.
#[derive(Debug)]
pub struct Mirror {
    settings: FeedSettings,
    rows: Rows,
    /// The shard and the index at which it began.
    origin: (ShardKey, Index),
    /// The state in the shard's row history. `None` once another shard of the same name has replied,
    /// as after an import or an unsafe recovery. Only the rows are compared then.
    state: Option<usize>,
    /// The transaction and order of the last event, unless that ended its transaction.
    unfinished: Option<(u64, u64)>,
    /// The [`Event::lsn`] of the last event.
    lsn: Option<u64>,
}

/// The [`Event::lsn`] of every change that any consumer has received, by its shard and by the state
/// after it.
#[derive(Debug, Default)]
pub struct EventNumbers(BTreeMap<ShardKey, BTreeMap<usize, u64>>);

impl EventNumbers {
    /// Takes the number of the event that `mirror` has just applied. Reports `feed-lsn-differs` if
    /// another consumer got another one, and otherwise as [`Self::check_order`].
    pub fn record(&mut self, ledger: &Ledger, mirror: &Mirror, event: &Event) -> CheckResult {
        let Some(state) = mirror.state else { return Ok(()) };
        if parts(&event.change).is_none() {
            return Ok(());
        }
        let lsn = event.lsn;
        let known = *self.0.entry(mirror.origin.0).or_default().entry(state).or_insert(lsn);
        ensure(known == lsn, "feed-lsn-differs", || {
            format!("change {state} from {:?} has the numbers {known} and {lsn}", mirror.origin)
        })?;
        self.check_order(ledger, mirror, lsn)
    }

    /// Reports `feed-lsn-out-of-order` unless `lsn` places the state of `mirror` among the changes
    /// of its shard, in whichever of its feeds they were.
    pub fn check_order(&self, ledger: &Ledger, mirror: &Mirror, lsn: u64) -> CheckResult {
        // The engine's clock is the log index, which an import or a recovery sets back.
        if ledger.is_continuation() {
            return Ok(());
        }
        let numbers = self.0.get(&mirror.origin.0);
        let Some((numbers, state)) = numbers.zip(mirror.state) else { return Ok(()) };
        let (before, after) =
            (numbers.range(..=state).next_back(), numbers.range(state + 1..).next());
        // A snapshot shares the number of an earlier event if only changes without events lie
        // between them, such as those to a table that is not captured.
        let earlier = numbers.range(..state).next_back().filter(|(earlier, _)| {
            mirror.next_change(ledger, **earlier).is_some_and(|(next, _)| next < state)
        });
        let is_ordered = before.is_none_or(|(_, before)| *before <= lsn)
            && earlier.is_none_or(|(_, earlier)| *earlier < lsn)
            && after.is_none_or(|(_, after)| lsn < *after);
        ensure(is_ordered, "feed-lsn-out-of-order", || {
            let origin = mirror.origin;
            format!(
                "state {state} from {origin:?} has {lsn}, among {earlier:?}, {before:?}, {after:?}"
            )
        })
    }
}

/// The table, key, and old and new value in a change.
type Parts = ((String, i64), [Option<Value>; 2]);

/// The parts of a change to a row of the workloads' tables. `None` for any other change.
fn parts(change: &Change) -> Option<Parts> {
    let Change::Row(row) = change else { return None };
    if row.table.name.starts_with(UNMODELLED) {
        return None;
    }
    let key = row.after.as_ref().or(row.before.as_ref()).map_or(0, |row| row.rowid);
    let value = |row: &Option<Row>| {
        let mut value = row.as_ref()?.values[1].clone();
        super::damage::remove(&mut value);
        Some(value)
    };
    Some(((row.table.name.clone(), key), [value(&row.before), value(&row.after)]))
}

/// The rows of an unfinished snapshot.
#[derive(Debug, Default)]
pub struct ListedRows(Rows);

impl ListedRows {
    /// Applies an item. Reports `feed-snapshot-differs` if it lists a row again, or changes one that
    /// the earlier items did not leave.
    pub fn apply(&mut self, change: &Change) -> CheckResult {
        let Some((key, [before, after])) = parts(change) else { return Ok(()) };
        let known = match after {
            Some(value) => self.0.insert(key, value),
            None => self.0.remove(&key),
        };
        ensure(known == before, "feed-snapshot-differs", || {
            format!("a snapshot has {change:?} for a row that is {known:?}")
        })
    }
}

impl Mirror {
    /// A mirror of the shard's rows at `at`.
    pub fn new(ledger: &Ledger, at: Index, settings: FeedSettings) -> Self {
        let (origin, state) =
            (((ledger.cluster, ledger.log), at), ledger.content.rows.state_at(at));
        let rows = rows_in(ledger, state, &settings);
        Self { settings, rows, origin, state: Some(state), unfinished: None, lsn: None }
    }

    /// Reports `feed-snapshot-differs` unless a snapshot has left the rows of a new mirror.
    pub fn check_snapshot(&self, ListedRows(listed): &ListedRows) -> CheckResult {
        ensure(*listed == self.rows, "feed-snapshot-differs", || {
            format!("a snapshot at {:?} lists {listed:?} instead of {:?}", self.origin, self.rows)
        })
    }

    /// Notes the shard that a reply comes from.
    pub fn on_reply(&mut self, ledger: &Ledger) {
        self.state.take_if(|_| self.origin.0 != (ledger.cluster, ledger.log));
    }

    /// Applies the next event. Reports:
    /// - `feed-out-of-order`: it is not the next committed change, so one was skipped, repeated or
    ///   made up.
    /// - `feed-old-value-differs`: its old row is not the one that the earlier events left.
    /// - `feed-transaction-torn`: it is misnumbered, or ends a transaction in the middle of a transfer.
    /// - `feed-lsn-out-of-order`: its number does not exceed that of the preceding event.
    pub fn apply(&mut self, ledger: &Ledger, event: &Event) -> CheckResult {
        if let Some(parts) = parts(&event.change) {
            self.change_row(ledger, event, parts)?;
        }
        let is_in_sequence = match self.unfinished {
            Some((transaction, order)) => {
                (event.transaction, event.order) == (transaction, order + 1)
            }
            None => event.order == 1,
        };
        let accounts = self.rows.range((BANK.to_owned(), i64::MIN)..=(BANK.to_owned(), i64::MAX));
        let total = sum_integers(accounts.map(|(_, balance)| balance));
        let is_whole = !event.is_last || total == 0 || ledger.content.has_had_total(total);
        ensure(is_in_sequence && is_whole, "feed-transaction-torn", || {
            format!("{event:?} follows {:?} and leaves a total of {total}", self.unfinished)
        })?;
        self.unfinished = (!event.is_last).then_some((event.transaction, event.order));
        let previous = self.lsn.replace(event.lsn);
        ensure(previous < Some(event.lsn), "feed-lsn-out-of-order", || {
            format!("{event:?} follows {previous:?}")
        })
    }

    fn change_row(
        &mut self,
        ledger: &Ledger,
        event: &Event,
        (key, [before, after]): Parts,
    ) -> CheckResult {
        if let Some(state) = self.state {
            let next = self.next_change(ledger, state);
            let Some((state, _)) = next.filter(|(_, next)| {
                (&next.table, next.key, &next.value) == (&key.0, key.1, &after)
            }) else {
                let detail = format!("{:?} has {event:?} instead of {next:?}", self.origin);
                return Err(Violation::new("feed-out-of-order", detail));
            };
            self.state = Some(state + 1);
        }
        let known = match after {
            Some(value) => self.rows.insert(key, value),
            None => self.rows.remove(&key),
        };
        ensure(known == before, "feed-old-value-differs", || {
            format!("{event:?} changes a row that is {known:?}")
        })
    }

    /// The first change from `state` on that the feed must report, and the state before it.
    fn next_change<'a>(&self, ledger: &'a Ledger, state: usize) -> Option<(usize, &'a Committed)> {
        let history = &ledger.content.rows;
        history.changes_from(state).find(|(state, Committed { table, key, value })| {
            self.settings.captures(table) && history.row(*state, table, *key) != value.as_ref()
        })
    }

    /// Checks a consumer that has read all that a copy at `at` has. Reports `feed-incomplete` if a
    /// change up to there is missing.
    pub fn check_complete(&self, ledger: &Ledger, at: Index) -> CheckResult {
        let end = ledger.content.rows.state_at(at);
        let is_complete = match self.state {
            Some(state) => self.next_change(ledger, state).is_none_or(|(next, _)| next >= end),
            None => rows_in(ledger, end, &self.settings) == self.rows,
        };
        ensure(is_complete && self.unfinished.is_none(), "feed-incomplete", || {
            let missing = self.state.and_then(|state| self.next_change(ledger, state));
            format!("the feed from {:?} ends at entry {at} without {missing:?}", self.origin)
        })
    }

    /// Whether a restore, an import or a recovery may have begun a new feed since the mirror began.
    pub fn may_be_of_other_history(&self, ledger: &Ledger) -> bool {
        self.state.is_none()
            || ledger.is_continuation()
            || ledger.content.restore_indexes().any(|index| index > self.origin.1)
    }
}

fn rows_in(ledger: &Ledger, state: usize, settings: &FeedSettings) -> Rows {
    let rows = ledger.content.rows.rows_in(state).filter(|(table, ..)| settings.captures(table));
    rows.map(|(table, key, value)| ((table.to_owned(), key), value.clone())).collect()
}
