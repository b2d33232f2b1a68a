//! Previews the effect of a database change, so that an operator can review it first.

use std::time::Duration;

use quorate_node::configuration;
use quorate_node::configuration::{
    ConfigCommand, Configuration, ConfigurationQueries as _, DatabaseRules, QuorumRule, Settings,
    ShardPresence,
};
use quorate_node::sql::{Consistency, Reply, Value};

use crate::api::databases::{ChangePlan, PlannedChanges};
use crate::api::settings::SettingsJson;
use crate::http::App;
use crate::web::ApiError;

/// Timeout for each query that summarizes a shard to be dropped.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of dropped shards whose contents are summarized.
const INSPECTED_SHARDS_MAX: usize = 16;

/// Fails with every reason why `command` would be rejected. Applying it would stop at the first.
pub(super) fn check(config: &Configuration, command: &ConfigCommand) -> Result<(), ApiError> {
    let problems = configuration::problems(config, command);
    let message = Vec::from_iter(problems.iter().map(crate::advice::rejection)).join("\n");
    problems.into_iter().next().map_or(Ok(()), |first| Err(ApiError { message, ..first.into() }))
}

/// The changes that a valid command makes.
pub(crate) fn moves(config: &Configuration, command: &ConfigCommand) -> PlannedChanges {
    let moves = configuration::preview(config, command).unwrap_or_default();
    let mut after = Some(config.clone());
    // The caller has validated the command, and a rejected one changes nothing.
    let _ = configuration::apply(&mut after, command);
    let name = match command {
        ConfigCommand::Configure { name, .. } | ConfigCommand::SetOwner { name, .. } => Some(name),
        _ => None,
    };
    let to_json = |config: &Configuration| {
        let database_config = config.databases.get(name?)?;
        Some(SettingsJson::of(&DatabaseRules::of(database_config)))
    };
    let settings = to_json(config).zip(after.as_ref().and_then(to_json));
    PlannedChanges {
        settings: settings.map(|(before, after)| before.changes(&after)).unwrap_or_default(),
        shards: moves.iter().map(ToString::to_string).collect(),
    }
}

pub(super) async fn plan(app: &App, config: &Configuration, command: &ConfigCommand) -> ChangePlan {
    let (moves, consequences) =
        (moves(config, command), super::hazards::of_settings(config, command));
    ChangePlan { moves, lost: lost(app, config, command).await, consequences }
}

/// The warning that `command` leaves a shard with a write quorum that only further servers can meet.
fn unmet_write_quorum(config: &Configuration, command: &ConfigCommand) -> Option<String> {
    let (ConfigCommand::CreateDatabase { name, rules, .. }
    | ConfigCommand::Configure { name, rules, .. }) = command
    else {
        return None;
    };
    let mut quorums = rules.shards.values().filter_map(|shard| shard.write_quorum);
    let is_fixed = |quorum| matches!(quorum, QuorumRule::Count(_));
    let has_fixed = is_fixed(rules.settings.write_quorum) || quorums.any(is_fixed);
    let mut after = has_fixed.then(|| config.clone());
    configuration::apply(&mut after, command).ok()?;
    after?.shards_of(name).find_map(|shard| {
        let voters = shard.masters().count();
        let needed = shard.write_quorum().copies(voters);
        (needed > voters).then(|| {
            format!(
                "{name}/{} needs {needed} voting copies for a write, and has only {voters}. It \
                 accepts no writes until you add servers or lower writeQuorum",
                shard.name
            )
        })
    })
}

/// The warning about the loss of a zone, if `command` makes a database commit there.
fn zone_risk(config: &Configuration, command: &ConfigCommand) -> Option<String> {
    let (ConfigCommand::CreateDatabase { name, rules, .. }
    | ConfigCommand::Configure { name, rules, .. }) = command
    else {
        return None;
    };
    let mut after = rules.settings.commits_in_zone.then(|| config.clone());
    configuration::apply(&mut after, command).ok()?;
    let after = after?;
    let main = after.shard(name, configuration::MAIN)?;
    let zone = main.database.settings.zone.as_ref()?;
    let has_other_zone = after.servers.values().any(|it| !main.database.settings.is_at_home(it));
    let has_copy_elsewhere = match main.wanted_copies() {
        Some(copies) => has_other_zone && copies > Settings::ZONE_VOTERS_MIN,
        None => main.servers().any(|(_, server)| !main.database.settings.is_at_home(server)),
    };
    Some(match has_copy_elsewhere {
        true => format!(
            "{name} commits within zone {zone}. If that zone is lost, so are the acknowledged writes \
             that have not reached another zone, and each shard is down until you run `quorate db \
             recover`"
        ),
        false => format!(
            "{name} commits within zone {zone} and has no copy elsewhere. If that zone is lost, only \
             a backup remains"
        ),
    })
}

/// Describes the data in the shards that `command` drops.
async fn lost(app: &App, config: &Configuration, command: &ConfigCommand) -> Vec<String> {
    let moves = configuration::preview(config, command).unwrap_or_default();
    let dropped = moves.into_iter().filter(|moves| moves.presence == ShardPresence::Dropped);
    let mut lost = Vec::new();
    for (number, moves) in dropped.enumerate() {
        let contents = match number < INSPECTED_SHARDS_MAX {
            true => summarize_shard(app, &moves.database, &moves.shard).await,
            false => "was not inspected".to_owned(),
        };
        let servers = match moves.loses.is_empty() {
            true => "no server".to_owned(),
            false => moves.loses.join(", "),
        };
        let (database, shard) = (&moves.database, &moves.shard);
        lost.push(format!(
            "{database}/{shard} WILL BE DROPPED WITH ITS DATA on {servers}; it {contents}"
        ));
    }
    lost
}

/// Summarizes a shard's tables and row count, using the nearest copy.
async fn summarize_shard(app: &App, database: &str, shard: &str) -> String {
    let tables = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 \
                  AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' \
                  AND name NOT LIKE '\\_quorate%' ESCAPE '\\' ORDER BY name LIMIT 400";
    let tables = match query(app, database, shard, tables).await {
        Ok(rows) => rows,
        Err(error) => return format!("could not be inspected ({error})"),
    };
    let name = |row: Vec<Value>| match row.into_iter().next() {
        Some(Value::Text(name)) => Some(name),
        _ => None,
    };
    let names: Vec<String> = tables.into_iter().filter_map(name).collect();
    if names.is_empty() {
        return "holds no tables".to_owned();
    }
    let count_rows =
        |name: &String| format!("(SELECT count(*) FROM \"{}\")", name.replace('"', "\"\""));
    let sum = names.iter().map(count_rows).collect::<Vec<_>>().join(" + ");
    let rows = query(app, database, shard, &format!("SELECT {sum}")).await.unwrap_or_default();
    let count = match rows.first().and_then(|row| row.first()) {
        Some(Value::Integer(1)) => "1 row".to_owned(),
        Some(Value::Integer(count)) => format!("{count} rows"),
        _ => "an unknown number of rows".to_owned(),
    };
    let tables = if names.len() == 1 { "table" } else { "tables" };
    format!("holds {count} in {} {tables}: {}", names.len(), names.join(", "))
}

async fn query(
    app: &App,
    database: &str,
    shard: &str,
    sql: &str,
) -> Result<Vec<Vec<Value>>, String> {
    match app.read((database, shard), sql, Consistency::Local, INSPECT_TIMEOUT).await {
        Ok(Reply::Done { rows, .. }) => {
            Ok(rows.into_iter().next().map(|rows| rows.rows).unwrap_or_default())
        }
        Ok(Reply::Failed(error)) => Err(error.to_string()),
        Ok(_) => Err("unexpected reply type".to_owned()),
        Err(stopped) => Err(stopped.to_string()),
    }
}

/// The effects of `command` that may be unintended.
pub(super) fn warnings(config: &Configuration, command: &ConfigCommand) -> Vec<String> {
    let mut notes = Vec::from_iter(zone_risk(config, command));
    notes.extend(unmet_write_quorum(config, command));
    if let ConfigCommand::Configure { name, rules, drop, .. } = command
        && let Some(database_config) = config.databases.get(name)
    {
        let named = &rules.shards;
        let omitted = database_config.shards.keys().filter(|shard| {
            *shard != configuration::MAIN && !named.contains_key(*shard) && !drop.contains(*shard)
        });
        notes.extend(omitted.map(|shard| {
            format!(
                "shard {shard} is not listed, so it is kept and uses the \"*\" entry; use --drop \
                 {shard} to drop it"
            )
        }));
    }
    notes
}
