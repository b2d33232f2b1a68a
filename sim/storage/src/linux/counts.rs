//! Counts what happens to the files in this process's run.

use std::cell::RefCell;
use std::collections::BTreeMap;

thread_local! {
    static COUNTS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
}

pub(super) fn count(event: &'static str) {
    COUNTS.with_borrow_mut(|counts| *counts.entry(event).or_default() += 1);
}

/// Takes the counters, with the names under which they are reported.
pub(super) fn take() -> impl Iterator<Item = (String, u64)> {
    COUNTS.take().into_iter().map(|(event, count)| (format!("storage-{event}"), count))
}
