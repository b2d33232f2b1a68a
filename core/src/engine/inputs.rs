//! Supplies a step with the time, random bytes and rowids, and records what it has used.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::SqlLimits;
use super::rowids::{NewRowid, RowidMarks, RowidTaken};
use crate::ids::ClusterSecret;
use crate::sql::{Inputs, RowidEpoch, Transaction, random_stream};

/// Further rowids of a table are not recorded, so a repetition of the step may get other ones.
const RUNS_MAX: usize = 8192;

/// The inputs of one execution of a step: those of an earlier execution for as long as they last,
/// and then new ones.
pub struct InputSource {
    earlier: Option<Arc<Inputs>>,
    /// The earlier rowids that are left, last first.
    unused_rowids: BTreeMap<String, Vec<RangeInclusive<i64>>>,
    used: Inputs,
    random: Option<blake3::OutputReader>,
    secret: ClusterSecret,
    epoch: RowidEpoch,
    is_private: bool,
}

impl InputSource {
    /// `is_private` says whether the step runs in a workspace, which reserves its rowids.
    #[must_use]
    pub fn new(earlier: Option<Arc<Inputs>>, limits: &SqlLimits, is_private: bool) -> Self {
        let mut unused_rowids = earlier.as_ref().map(|it| it.rowids.clone()).unwrap_or_default();
        unused_rowids.values_mut().for_each(|runs| runs.reverse());
        let (used, secret, epoch) = (Inputs::default(), limits.secret, limits.rowid_epoch);
        Self { earlier, unused_rowids, used, random: None, secret, epoch, is_private }
    }

    /// The time of the next statement that asks for it. `now` reads the clock.
    pub fn time(&mut self, now: impl FnOnce() -> i64) -> i64 {
        let earlier = self.earlier.as_ref().and_then(|it| it.times.get(self.used.times.len()));
        let time = earlier.copied().unwrap_or_else(now);
        self.used.times.push(time);
        time
    }

    /// Fills `out` with the next random bytes. `nonce` returns a value that is never used again.
    pub fn fill_random(&mut self, out: &mut [u8], nonce: impl FnOnce() -> [u8; 16]) {
        let stream = self.random.get_or_insert_with(|| {
            let nonce = self.earlier.as_ref().and_then(|it| it.nonce).unwrap_or_else(nonce);
            self.used.nonce = Some(nonce);
            random_stream(self.secret, nonce)
        });
        stream.fill(out);
    }

    /// The next rowid of a table. If it is below SQLite's choice, the caller must check that no row
    /// has it.
    ///
    /// # Errors
    /// The earlier execution got a rowid that can no longer be used.
    pub fn rowid(&mut self, marks: &mut RowidMarks, new: NewRowid<'_>) -> Result<i64, RowidTaken> {
        marks.enter(self.epoch);
        let id = match self.next_earlier_rowid(new.table) {
            Some(id) => {
                marks.reuse(new, id, self.earlier.as_ref().and_then(|it| it.reserved_in))?;
                id
            }
            None if self.is_private => marks.reserve(new),
            None => marks.generate(new),
        };
        self.record_rowid(new.table, id);
        Ok(id)
    }

    fn next_earlier_rowid(&mut self, table: &str) -> Option<i64> {
        let runs = self.unused_rowids.get_mut(table)?;
        let id = runs.last_mut()?.next();
        runs.pop_if(|run| run.is_empty());
        id
    }

    fn record_rowid(&mut self, table: &str, id: i64) {
        let Some(runs) = self.used.rowids.get_mut(table) else {
            self.used.rowids.insert(table.to_owned(), vec![id..=id]);
            return;
        };
        let has_room = runs.len() < RUNS_MAX;
        match runs.last_mut() {
            Some(last) if last.end().checked_add(1) == Some(id) => *last = *last.start()..=id,
            _ if has_room => runs.push(id..=id),
            _ => {}
        }
    }

    /// The inputs that `step` has used, if any.
    #[must_use]
    pub fn finish(self, step: &Transaction) -> Option<Arc<Inputs>> {
        let mut used = Some(self.used).filter(|used| !used.is_empty())?;
        used.reserved_in = self.is_private.then_some(self.epoch);
        used.sign(self.secret, step);
        Some(Arc::new(used))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_execution_gets_the_inputs_of_the_first_and_then_new_ones() {
        let (limits, mut marks) = (SqlLimits::default(), RowidMarks::default());
        let mut run = |earlier, clock: u8, rows: &[(&str, i64)]| {
            let mut source = InputSource::new(earlier, &limits, true);
            let mut random = [0; 40];
            source.fill_random(&mut random, || [clock; 16]);
            let time = source.time(|| clock.into());
            let ids = Vec::from_iter(rows.iter().map(|&(table, natural)| {
                let new = NewRowid { table, natural, is_autoincrement: false };
                source.rowid(&mut marks, new).unwrap()
            }));
            ((random, time), ids, source.finish(&Transaction::default()))
        };
        let (drawn, ids, inputs) = run(None, 1, &[("a", 1), ("b", 1), ("a", 2), ("a", 7)]);
        assert_eq!(ids, [1, 1, 2, 7]);
        let (repeated, ids, _) = run(inputs, 2, &[("a", 1); 4]);
        assert_eq!((repeated, ids), (drawn, vec![1, 2, 7, 8]));
        let ((random, time), ..) = run(None, 2, &[]);
        assert!(random != drawn.0 && time == 2);
    }
}
