//! `quorate db config`: shows a database's configuration, or previews and applies a change.

use std::path::{Path, PathBuf};

use clap::Args;
use quorate_config::DatabaseConfig;
use quorate_service::api::admin::Change;
use quorate_service::api::confirmation::Hazard;
use quorate_service::api::databases::{ChangePlan, ConfigureRequest, DatabaseView};
use quorate_service::api::settings::SettingsJson;
use serde::Serialize;
use serde_json::{Value, json};
use ureq::http::Method;

use super::db::{Switch, format_databases, read_text_file};
use super::{print_warnings, warn_if_pending};
use crate::api_client::Client;
use crate::args::{Target, parse_database_name};
use crate::exit::Failure;
use crate::output::terminal::confirm;
use crate::output::{print, print_json};

/// The longest statement timeout: a round number whose milliseconds fit in a `u32`. An error
/// message repeats it.
const TIMEOUT_SECONDS_MAX: f64 = 4e6;

#[derive(Args, Debug)]
pub(crate) struct ConfigArgs {
    /// Database name
    name: String,
    /// New settings, as JSON. Those that it omits return to their defaults
    #[arg(long, value_name = "FILE", conflicts_with_all = ["SettingArgs", "Placement"])]
    file: Option<PathBuf>,
    #[command(flatten)]
    placement: Placement,
    #[command(flatten)]
    settings: SettingArgs,
    /// Drop this shard on all servers and archive its files. May be repeated
    #[arg(long, value_name = "SHARD", conflicts_with_all = ["SettingArgs", "Placement"])]
    drop: Vec<String>,
    /// Show the changes without applying them
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
    /// With --yes: apply the changes even if a shard then accepts no writes
    #[arg(long, requires = "yes")]
    force: bool,
    /// Print JSON: the configuration with the current placement, or the planned changes
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) fn run(args: &ConfigArgs) -> Result<(), Failure> {
    let name = &args.name;
    let (name, None) = parse_database_name(name)? else {
        let problem =
            format!("'{name}' names a shard, but the configuration applies to the whole database");
        return Err(Failure::Usage(problem));
    };
    args.settings.check()?;
    let client = Client::find(&args.target)?;
    let settings = match &args.file {
        Some(file) => read_settings(Some(file))?,
        None => args.placement.added_to(args.settings.changes(&client, name)?),
    };
    if settings == SettingsJson::default() && args.drop.is_empty() {
        return show(&client, name, args.json);
    }
    let drop_shards = args.drop.iter().cloned().collect();
    let request = ConfigureRequest { settings, drop_shards, expect: None, dry_run: true };
    let plan = preview(&client, Method::PATCH, &format!("/db/{name}"), &request)?;
    if args.json && args.dry_run {
        return print_json(&plan);
    }
    print(&format_plan(name, &plan))?;
    if plan.moves.is_empty() || args.dry_run {
        return Ok(());
    }
    if !args.yes {
        let hint = "pass --yes to apply the changes, or --dry-run to preview them";
        confirm("apply these changes?", hint)?;
    }
    // A script that passes --yes has not seen the plan, and does not expect an outage.
    let is_accepted = |kind: &Hazard| *kind == Hazard::DropsData || args.force || !args.yes;
    let client = client.confirming(plan.consequences.iter().map(|it| it.kind).filter(is_accepted));
    let request = ConfigureRequest { expect: Some(plan.moves), dry_run: false, ..request };
    let version = configure(&client, name, &request)?;
    println!("changes applied (configuration version {version})");
    Ok(())
}

/// Commits a change whose warnings have been shown already.
fn configure(client: &Client, name: &str, request: &ConfigureRequest) -> Result<u64, Failure> {
    let change: Change = client.change(Method::PATCH, &format!("/db/{name}"), request)?;
    warn_if_pending(&change.pending);
    Ok(change.version)
}

/// Every setting according to `file`, which may be OrientDB's, or none without a file. Warns of the
/// parts that have no effect.
pub(super) fn read_settings(file: Option<&Path>) -> Result<SettingsJson, Failure> {
    let Some(file) = file else { return Ok(SettingsJson::default()) };
    let text = read_text_file(file)?;
    let parsed = DatabaseConfig::parse(&file.display().to_string(), text.as_bytes());
    let (config, notes) = parsed.map_err(|error| Failure::Usage(error.to_string()))?;
    let json: Value = serde_json::from_str(&text).unwrap_or_default();
    let ignored = ["newNodeStrategy", "autoRemoveOfflineServers"]
        .into_iter()
        .filter(|key| json.get(key).is_some())
        .map(|key| format!("{key} is ignored: it was fixed when the cluster was bootstrapped"));
    print_warnings(&Vec::from_iter(notes.iter().map(ToString::to_string).chain(ignored)));
    Ok(SettingsJson::of(&config.rules()))
}

/// The flags that decide where a database's copies are.
#[derive(Args, Debug)]
pub(crate) struct Placement {
    /// Number of copies of each shard, which the cluster places and rebuilds; 0 for one on every
    /// server
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(..=64))]
    copies: Option<u8>,
    /// Zone whose servers own the shards; "" for none
    #[arg(long, value_name = "ZONE", value_parser = quorate_service::node::parse_zone)]
    zone: Option<String>,
}

impl Placement {
    pub(super) fn added_to(&self, mut settings: SettingsJson) -> SettingsJson {
        settings.set("copies", self.copies.map(|copies| (copies > 0).then_some(copies)));
        settings.set("zone", self.zone.clone());
        settings
    }
}

/// The flags that change single settings of a database.
#[derive(Args, Debug, Default, PartialEq)]
pub(crate) struct SettingArgs {
    /// Whether BEGIN and BEGIN IMMEDIATE act as BEGIN CONCURRENT
    #[arg(long, value_enum, value_name = "on|off", ignore_case = true)]
    concurrent_transactions: Option<Switch>,
    /// Size quota of each shard, in megabytes; 0 for none. Deletes work beyond it
    #[arg(long, value_name = "MB")]
    max_size: Option<u32>,
    /// How long the statements of one request may run; 0 for the limit of the node
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    statement_timeout: Option<f64>,
    /// Whether changes are captured for `quorate changes`. Turning this off deletes the feed
    #[arg(long, value_enum, value_name = "on|off", ignore_case = true)]
    change_feed: Option<Switch>,
    /// Capture only these tables, or `*` for all. A different list begins a new feed
    #[arg(long, value_name = "TABLES", value_delimiter = ',')]
    change_feed_tables: Option<Vec<String>>,
    /// How long the feed keeps changes, such as 90m or 7d [default: 24h]
    #[arg(long, value_name = "DURATION", value_parser = whole_seconds)]
    change_feed_max_age: Option<u32>,
    /// The most that the feed of each shard keeps, in megabytes [default: 1000]
    #[arg(long, value_name = "MB", value_parser = clap::value_parser!(u32).range(1..))]
    change_feed_max_size: Option<u32>,
}

fn whole_seconds(text: &str) -> Result<u32, &'static str> {
    let seconds = humantime::parse_duration(text).ok().and_then(|it| it.as_secs().try_into().ok());
    seconds.filter(|seconds| *seconds > 0).ok_or("expected a duration from 1s, such as 90m or 7d")
}

fn seconds(text: &str) -> Result<f64, &'static str> {
    let seconds = text.parse().ok().filter(|seconds| (0.0..=TIMEOUT_SECONDS_MAX).contains(seconds));
    let rounded = seconds.map(|seconds: f64| (seconds * 1000.0).ceil() / 1000.0);
    rounded.ok_or("expected a number of seconds from 0 to 4000000")
}

impl SettingArgs {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Refuses flags of which one would be ignored.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let describes_feed = self.change_feed_tables.is_some()
            || self.change_feed_max_age.or(self.change_feed_max_size).is_some();
        if describes_feed && self.change_feed == Some(Switch::Off) {
            let problem = "--change-feed off cannot be used with the feed's tables or limits";
            return Err(Failure::Usage(problem.to_owned()));
        }
        Ok(())
    }

    /// `settings` with those of these flags that do not depend on the database's present ones.
    pub(super) fn added_to(&self, mut settings: SettingsJson) -> SettingsJson {
        settings
            .set("concurrentTransactions", self.concurrent_transactions.map(|it| it == Switch::On));
        settings.set("maxSize", self.max_size);
        settings.set("statementTimeout", self.statement_timeout);
        settings
    }

    /// The settings that these flags replace. Any of the feed's limits or tables turns it on.
    fn changes(&self, client: &Client, name: &str) -> Result<SettingsJson, Failure> {
        let (mut settings, mut feed) =
            (self.added_to(SettingsJson::default()), SettingsJson::default());
        let tables = self.change_feed_tables.clone();
        feed.set("tables", tables.map(|tables| if tables == ["*"] { Vec::new() } else { tables }));
        feed.set("maxAge", self.change_feed_max_age);
        feed.set("maxSize", self.change_feed_max_size);
        if self.change_feed == Some(Switch::Off) {
            settings.set("changeFeed", Some(false));
        } else if self.change_feed.is_some() || feed != SettingsJson::default() {
            let current = client.get::<DatabaseView>(&format!("/db/{name}"))?.settings;
            let current = current.and_then(|it| it.get("changeFeed").cloned());
            let mut merged = current.filter(Value::is_object).unwrap_or_else(|| json!({}));
            feed.iter().for_each(|(key, value)| merged[key] = value.clone());
            settings.set("changeFeed", Some(merged));
        }
        Ok(settings)
    }

    /// Changes the settings of a database that has just been created.
    pub(super) fn apply(&self, client: &Client, name: &str) -> Result<(), Failure> {
        let settings = self.changes(client, name)?;
        // The flags may shorten or turn off a feed that the defaults have begun.
        let client = &client.with_own_connections().confirming([Hazard::DropsData]);
        configure(client, name, &ConfigureRequest { settings, ..Default::default() }).map(drop)
    }
}

fn show(client: &Client, name: &str, json: bool) -> Result<(), Failure> {
    let view: DatabaseView = client.get(&format!("/db/{name}"))?;
    if json {
        return print_json(&view);
    }
    print_json(&view.settings)?;
    // Use standard error, so that the JSON can be redirected to a file.
    eprint!("{}", format_databases(&[view]));
    Ok(())
}

/// Sends a dry run, prints its warnings and returns its plan.
pub(super) fn preview(
    client: &Client,
    method: Method,
    path: &str,
    request: &impl Serialize,
) -> Result<ChangePlan, Failure> {
    let change: Change = client.change(method, path, request)?;
    print_warnings(&change.warnings);
    change.plan.ok_or_else(|| Failure::refused("the node did not return a plan"))
}

pub(super) fn format_plan(name: &str, plan: &ChangePlan) -> String {
    let mut text = String::new();
    if plan.moves.is_empty() {
        return format!("{name} already has this configuration: nothing would change\n");
    }
    for (heading, lines) in
        [("settings:", &plan.moves.settings), ("shard changes:", &plan.moves.shards)]
    {
        if !lines.is_empty() {
            text += &format!("{heading}\n");
        }
        lines.iter().for_each(|line| text += &format!("  {line}\n"));
    }
    for line in plan.consequences.iter().map(|it| &it.message).chain(&plan.lost) {
        text += &format!("!!! {line}.\n");
    }
    if !plan.lost.is_empty() {
        text += "This data will no longer be accessible. Each server moves the files to \
             backup/databases in its data directory; delete them there to free the disk space.\n";
    }
    text
}
