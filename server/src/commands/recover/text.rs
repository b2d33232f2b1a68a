//! Describes a recovery to the operator.

use quorate_node::recovery::{CopyPlan, RecoveryPlan, ShardPlan, Source};
use quorate_node::sql::Position;

pub(super) fn name(shard: &ShardPlan) -> String {
    format!("{}/{}", shard.database, shard.shard)
}

fn list<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    Vec::from_iter(names.into_iter().map(String::as_str)).join(", ")
}

fn entry(end: Position) -> String {
    format!("up to entry {} of term {}", end.index, end.term)
}

fn copy(copy: &CopyPlan) -> String {
    let damaged = if copy.is_damaged { "DAMAGED " } else { "" };
    format!("the {damaged}copy on {}, {}", copy.server, entry(copy.end))
}

pub(super) fn describe(plan: &RecoveryPlan) -> String {
    let mut lines = Vec::new();
    if let Some(cluster) = &plan.cluster {
        let (id, servers) = (&cluster.id, list(&cluster.servers));
        lines.push(format!("cluster        {id:.8} is replaced by a new cluster of {servers}"));
        lines.push(format!(
            "configuration  version {} from {}; later changes to users, tokens and databases are lost",
            cluster.configuration_version, cluster.configuration_from
        ));
    }
    lines.push(format!("running        {}", list(&plan.survivors)));
    if !plan.missing.is_empty() {
        lines.push(format!("missing        {}", list(&plan.missing)));
    }
    let (lost, kept) = (plan.shards.len(), plan.unaffected + plan.starting);
    lines.push(format!("shards         {lost} without a quorum, {kept} left alone"));
    for database in &plan.leaving_zone {
        lines.push(format!(
            "settings       {database} loses its zone and commitInZone, and commits with a majority of all its masters"
        ));
    }
    for server in &plan.promoted {
        lines.push(format!("settings       {server} becomes a master, because no other is left"));
    }
    lines.extend(plan.undrained.iter().map(|it| format!("settings       the drain of {it} ends")));
    lines.extend(plan.resumed.iter().map(|it| format!("settings       {it} is no longer OFFLINE")));
    plan.shards.iter().for_each(|shard| describe_shard(shard, &mut lines));
    lines.join("\n") + "\n\n"
}

fn describe_shard(shard: &ShardPlan, lines: &mut Vec<String>) {
    let (kept, loss) = match &shard.source {
        Source::Copy(source) => (copy(source), "may lose  later writes"),
        Source::Backup(end) => (format!("the backup, {}", entry(*end)), "may lose  later writes"),
        Source::Nothing => ("NOTHING: no usable copy or backup".into(), "loses     all its data"),
    };
    lines.push(format!("\n{}\n  keeps     {kept}", name(shard)));
    lines.push(match shard.missing.is_empty() {
        true => format!("  {loss}"),
        false => format!("  {loss}, on {}", list(&shard.missing)),
    });
    if !shard.unusable.is_empty() {
        lines.push(format!(
            "  skips     a LATER copy on {}, whose file is damaged or missing. To salvage rows from it, \
             first save shards/{} there",
            list(&shard.unusable),
            shard.log.0
        ));
    }
    lines.extend(shard.archived.iter().map(|it| format!("  archives  {}", copy(it))));
}

pub(super) fn outcome(plan: &RecoveryPlan) -> String {
    let mut lines =
        Vec::from_iter(plan.shards.iter().map(|shard| match (name(shard), &shard.source) {
            (name, Source::Nothing) => {
                format!(
                    "{name} has no content; run `quorate restore {name} FILE`, or drop the database"
                )
            }
            (name, _) => format!("recovered {name}"),
        }));
    if plan.cluster.is_some() {
        lines.push(
            "recovered the cluster. Start each missing server with an empty data directory or after \
             `quorate new-identity`. One that returns with its data must rejoin as its status advises"
                .to_owned(),
        );
    } else if !plan.missing.is_empty() {
        lines.push(
            "if a missing server returns, keep clients away from it until `quorate status` here shows \
             it as ONLINE"
                .to_owned(),
        );
    }
    lines.join("\n") + "\n`quorate status` lists the databases that still lack copies or voters\n"
}
