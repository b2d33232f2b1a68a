//! Previews the effect of a database change, so that an operator can review it first.

use std::time::Duration;

use quorate_core::configuration;
use quorate_core::configuration::{
    ConfigCommand, Configuration, DatabaseRules, Settings, ShardPresence,
};
use quorate_core::sql::{Consistency, Reply, Value};
use quorate_io::config::DatabaseConfig;

use crate::api::databases::{ChangePlan, DatabaseRequest, PlannedChanges, Preview};
use crate::api::db_config_json::DbConfigJson;
use crate::http::App;

/// Timeout for each query that summarizes a shard to be dropped.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of dropped shards whose contents are summarized.
const INSPECTED_SHARDS_MAX: usize = 16;

/// Every reason why `command` would be rejected.
pub(crate) fn problems(config: &Configuration, command: &ConfigCommand) -> Vec<String> {
    configuration::problems(config, command).iter().map(ToString::to_string).collect()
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
        Some(DbConfigJson::of(&DatabaseRules::of(database_config), 0))
    };
    let settings = to_json(config).zip(after.as_ref().and_then(to_json));
    PlannedChanges {
        settings: settings.map(|(before, after)| before.changes(&after)).unwrap_or_default(),
        shards: moves.iter().map(ToString::to_string).collect(),
    }
}

pub(crate) async fn preview(
    app: &App,
    config: &Configuration,
    request: &DatabaseRequest,
    command: &ConfigCommand,
) -> Preview {
    let errors = problems(config, command);
    if !errors.is_empty() {
        return Preview::Refused { errors };
    }
    let lost = lost(app, config, command).await;
    let notes = notes(config, request).into_iter().chain(zone_risk(config, command)).collect();
    Preview::WouldDo(ChangePlan { moves: moves(config, command), lost, notes })
}

/// The warning about the loss of a zone, if `command` makes a database commit there.
pub(super) fn zone_risk(config: &Configuration, command: &ConfigCommand) -> Option<String> {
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

/// Parser warnings for the submitted configuration, and settings in it that have no effect.
pub(super) fn notes(config: &Configuration, request: &DatabaseRequest) -> Vec<String> {
    let (DatabaseRequest::Create { config: Some(text), .. }
    | DatabaseRequest::Configure { config: Some(text), .. }) = request
    else {
        return Vec::new();
    };
    let Ok((parsed, notes)) = DatabaseConfig::parse("the configuration", text.as_bytes()) else {
        return Vec::new();
    };
    let mut notes: Vec<String> = notes.iter().map(ToString::to_string).collect();
    let json: serde_json::Value = serde_json::from_str(text).unwrap_or_default();
    let defaults = &config.defaults;
    let strategy = parsed.new_node_strategy != defaults.new_node_strategy;
    let auto_remove =
        parsed.auto_remove.as_ref().is_some_and(|setting| setting.value != defaults.auto_remove);
    for (key, differs) in [("newNodeStrategy", strategy), ("autoRemoveOfflineServers", auto_remove)]
    {
        if differs && json.get(key).is_some() {
            notes.push(format!(
                "{key} is ignored: it is a cluster-wide setting, fixed when the cluster was \
                 bootstrapped"
            ));
        }
    }
    if let DatabaseRequest::Configure { name, drop, .. } = request
        && let Some(database_config) = config.databases.get(name)
    {
        let named = parsed.rules().shards;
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
