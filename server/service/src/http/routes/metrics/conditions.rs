//! Metrics that count the conditions known to this node, whichever server they concern.

use std::collections::BTreeSet;

use quorate_node::{Blocked, Cause, ConditionKind, ConditionReport, Subject};

use super::Metrics;

pub(super) fn condition_metrics(metrics: &mut Metrics, conditions: &[ConditionReport]) {
    let sample = |kind: &ConditionKind| {
        let labels = vec![("code", kind.code.to_owned()), ("severity", kind.severity.to_string())];
        (labels, conditions.iter().filter(|condition| condition.code == kind.code).count())
    };
    let help = "Number of conditions that `quorate status` lists, by `code` and `severity`.";
    metrics.family("conditions", help, Cause::KINDS.iter().map(sample).collect());
    let refuses = |condition: &&ConditionReport| {
        condition.blocks.iter().any(|what| matches!(what, Blocked::Writes | Blocked::Inserts))
    };
    let subjects = conditions.iter().filter(refuses).map(ConditionReport::subject);
    let shards = BTreeSet::from_iter(subjects.filter(|s| matches!(s, Subject::Shard(_))));
    let help = "Number of shards in the cluster that currently reject writes or inserts.";
    metrics.family("shards_refusing_writes", help, vec![(vec![], shards.len())]);
}
