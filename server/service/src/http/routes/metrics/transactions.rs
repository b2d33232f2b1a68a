//! Metrics for the interactive transactions that this node has run as an owner.

use quorate_node::shard::TransactionCounters;
use quorate_runtime::Usage;

use super::storage::by_database;
use super::{Metrics, Samples};

/// The samples of a counter, for the databases in which it is not zero.
fn counted(usage: &Usage, count: fn(&TransactionCounters) -> u64) -> Samples<u64> {
    by_database(usage, |copy| Some(count(&copy.transactions)).filter(|count| *count > 0))
}

pub(super) fn transaction_metrics(metrics: &mut Metrics, usage: &Usage) {
    let help = "Transactions that ran without the write lock and committed changes, by `database`.";
    metrics.family("concurrent_commits_total", help, counted(usage, |it| it.concurrent_commits));
    let help = "Conflicts between transactions, reported as SQLITE_BUSY_SNAPSHOT, by `database`.";
    metrics.family("transaction_conflicts_total", help, counted(usage, |it| it.conflicts));
    let with_reason = |reason: &'static str, samples: Samples<u64>| {
        samples.into_iter().map(move |(mut labels, count)| {
            labels.push(("reason", reason.to_owned()));
            (labels, count)
        })
    };
    let escalations = with_reason("conflicts", counted(usage, |it| it.conflict_escalations))
        .chain(with_reason("statement", counted(usage, |it| it.statement_escalations)));
    let help = "Concurrent transactions that took the write lock, by `database` and `reason`.";
    metrics.family("transaction_escalations_total", help, escalations.collect());
    let help =
        "Statements and commits that waited for another concurrent transaction, by `database`.";
    metrics.family("transaction_waits_total", help, counted(usage, |it| it.waits));
    let help = "Waits that were skipped because they would have deadlocked, by `database`.";
    metrics.family("transaction_deadlocks_total", help, counted(usage, |it| it.deadlocks));
    let help = "Transactions that took the write lock before the previous commit was durable, by `database`.";
    metrics.family("lock_handovers_total", help, counted(usage, |it| it.lock_handovers));
}
