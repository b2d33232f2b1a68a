//! Compares a real log store with the world's model of it.

use quorate_node::raft::{Entry, LogRead, UnreadableEntry};
use quorate_node::{LogId, Recovered, RecoveredLog};

use crate::disk::Directory;
use crate::outcome::{CheckResult, ensure};

/// Checks the state that a store has recovered. Reports `recovered-state-differs` unless it is the
/// `expected` one. If records are lost, the store only has to know its node and report the damage.
pub fn check_recovered(expected: &Recovered, actual: &Recovered) -> CheckResult {
    let node = expected.identity.node;
    let differs = |what: &str, expected: &dyn std::fmt::Debug, actual: &dyn std::fmt::Debug| {
        format!("{node:?} recovers {what} {actual:?} instead of {expected:?}")
    };
    if expected.logs.values().any(|log| log.damaged) {
        let is_reported = !actual.logs.is_empty() && actual.logs.values().all(|log| log.damaged);
        let holds = is_reported && actual.identity.node == node;
        return ensure(holds, "recovered-state-differs", || {
            differs("the state", &"damage", actual)
        });
    }
    let head = |it: &Recovered| {
        let logs = Vec::from_iter(it.logs.keys().copied());
        (it.identity.clone(), it.write_count, it.peers.clone(), logs)
    };
    ensure(head(expected) == head(actual), "recovered-state-differs", || {
        differs("the node's state", &head(expected), &head(actual))
    })?;
    expected.logs.iter().zip(actual.logs.values()).try_for_each(|((log, expected), actual)| {
        // The size of the entries that are not loaded is only approximate.
        let mut actual: RecoveredLog = actual.clone();
        actual.on_disk.bytes = expected.on_disk.bytes;
        ensure(actual == *expected, "recovered-state-differs", || {
            differs(&format!("{log:?}"), expected, &actual)
        })
    })
}

/// Checks the result of a read. Reports `log-read-differs` unless it begins with the durable entries,
/// or fails at one that is corrupt.
pub fn check_read(
    directory: &Directory,
    (log, read): (LogId, LogRead),
    actual: &Result<Vec<Entry>, UnreadableEntry>,
) -> CheckResult {
    // The store counts the size of an entry in its own way.
    let whole = LogRead { bytes_max: usize::MAX, ..read };
    let stored = directory.durable.logs.get(&log).map_or(Vec::new(), |stored| stored.read(whole));
    let holds = match actual {
        Ok(entries) => stored.starts_with(entries) && entries.is_empty() == stored.is_empty(),
        Err(_) => directory.read(log, read) == *actual,
    };
    ensure(holds || directory.abstains(), "log-read-differs", || {
        format!("{:?} reads {actual:?} for {read:?} of {log:?}, not {stored:?}", directory.node)
    })
}

#[cfg(test)]
mod tests {
    use quorate_node::raft::Payload;
    use quorate_node::{Index, NodeId, StorageOp, Term};

    use super::*;
    use crate::outcome::assert_violates;

    #[test]
    fn store_must_recover_every_durable_entry_and_report_lost_records() {
        let (empty, log) = (Recovered::fresh(NodeId(1)), LogId(2));
        let with_entries = |count| {
            let entry =
                |index| Entry { index: Index(index), term: Term(1), payload: Payload::Empty };
            let mut state = empty.clone();
            state.apply(&StorageOp::Append { log, entries: (1..=count).map(entry).collect() });
            state
        };
        let mut expected = with_entries(2);
        assert_eq!(check_recovered(&expected, &with_entries(2)), Ok(()));
        assert_violates(check_recovered(&expected, &with_entries(1)), "recovered-state-differs");
        assert_violates(check_recovered(&expected, &empty), "recovered-state-differs");
        expected.logs.values_mut().for_each(|log| log.damaged = true);
        assert_violates(check_recovered(&expected, &with_entries(2)), "recovered-state-differs");
    }
}
