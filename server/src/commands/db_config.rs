//! `quorate db config`: shows a database's configuration, or previews and applies a change.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use quorate_core::feed::FeedSettings;

use super::commit_change;
use super::db::{Switch, format_databases, read_text_file};
use crate::api::databases::{ChangePlan, DatabaseRequest, DatabaseView, Placement, Preview};
use crate::api::db_config_json::FeedJson;
use crate::api_client::Client;
use crate::cli::{Target, parse_database_name};
use crate::exit::Failure;
use crate::output::terminal::confirm;
use crate::output::{print, print_json};

#[derive(Args, Debug)]
pub(crate) struct ConfigArgs {
    /// Database name
    name: String,
    /// New configuration, in OrientDB's JSON format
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
    let client = Client::find(&args.target)?;
    let config = match &args.file {
        Some(file) => Some(read_text_file(file)?),
        None if !(args.settings.is_empty() && args.placement.is_empty()) => {
            Some(args.settings.changed_config(&client, name, &args.placement)?)
        }
        None if args.drop.is_empty() => return show(&client, name, args.json),
        None => None,
    };
    let drop: BTreeSet<String> = args.drop.iter().cloned().collect();
    let request = |shown| DatabaseRequest::Configure {
        name: name.to_owned(),
        config: config.clone(),
        drop: drop.clone(),
        shown,
    };
    let plan = preview(&client, &request(None))?;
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
    let version = commit_change(&client, "/admin/db", &request(Some(plan.moves)))?;
    println!("changes applied (configuration version {version})");
    Ok(())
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
    let seconds = text.parse().ok().filter(|seconds| (0.0..=4e6).contains(seconds));
    let rounded = seconds.map(|seconds: f64| (seconds * 1000.0).ceil() / 1000.0);
    rounded.ok_or("expected a number of seconds from 0 to 4000000")
}

impl SettingArgs {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The feed's settings after these flags. Any of its limits or tables turns it on.
    fn changed_feed(&self, current: Option<FeedJson>) -> Option<FeedJson> {
        let (tables, max_age, max_size) =
            (&self.change_feed_tables, self.change_feed_max_age, self.change_feed_max_size);
        let is_on = current.is_some() || tables.is_some() || max_age.or(max_size).is_some();
        let feed = current.unwrap_or_else(|| FeedJson::of(&FeedSettings::default()));
        let tables = tables.clone().unwrap_or(feed.tables);
        self.change_feed.map_or(is_on, |switch| switch == Switch::On).then(|| FeedJson {
            tables: if tables == ["*"] { Vec::new() } else { tables },
            max_age: max_age.unwrap_or(feed.max_age),
            max_size: max_size.map_or(feed.max_size, u64::from),
        })
    }

    /// The database's current configuration as JSON, with these settings changed.
    fn changed_config(
        &self,
        client: &Client,
        name: &str,
        placement: &Placement,
    ) -> Result<String, Failure> {
        let config = client.get::<DatabaseView>(&format!("/db/{name}"))?.config;
        let mut config = config.ok_or_else(|| {
            Failure::Refused(format!("database {name} is still being imported; try again later"))
        })?;
        if let Some(switch) = self.concurrent_transactions {
            config.concurrent_transactions = switch == Switch::On;
        }
        placement.apply_to(&mut config.copies, &mut config.zone);
        config.max_size = self.max_size.or(config.max_size);
        config.statement_timeout = self.statement_timeout.or(config.statement_timeout);
        config.change_feed = self.changed_feed(config.change_feed.take());
        Ok(serde_json::json!(config).to_string())
    }

    /// Changes the settings of a database that has just been created.
    pub(super) fn apply(&self, client: &Client, name: &str) -> Result<(), Failure> {
        let config = Some(self.changed_config(client, name, &Placement::default())?);
        let (name, drop) = (name.to_owned(), BTreeSet::new());
        let request = DatabaseRequest::Configure { name, config, drop, shown: None };
        commit_change(client, "/admin/db", &request).map(|_| ())
    }
}

fn show(client: &Client, name: &str, json: bool) -> Result<(), Failure> {
    let view: DatabaseView = client.get(&format!("/db/{name}"))?;
    if json {
        return print_json(&view);
    }
    print_json(&view.config)?;
    // Use standard error, so that the JSON can be redirected to a file.
    eprint!("{}", format_databases(&[view]));
    Ok(())
}

/// Previews the effect of `request` without applying it.
pub(super) fn preview(client: &Client, request: &DatabaseRequest) -> Result<ChangePlan, Failure> {
    match client.post("/admin/db/preview", request)? {
        Preview::WouldDo(plan) => Ok(plan),
        Preview::Refused { errors } => Err(Failure::Refused(errors.join("\n"))),
    }
}

pub(super) fn format_plan(name: &str, plan: &ChangePlan) -> String {
    let mut text = String::new();
    for note in &plan.notes {
        text += &format!("note: {note}\n");
    }
    if plan.moves.is_empty() {
        return text + &format!("{name} already has this configuration: nothing would change\n");
    }
    for (heading, lines) in
        [("settings:", &plan.moves.settings), ("shard changes:", &plan.moves.shards)]
    {
        if !lines.is_empty() {
            text += &format!("{heading}\n");
        }
        lines.iter().for_each(|line| text += &format!("  {line}\n"));
    }
    for line in &plan.lost {
        text += &format!("!!! {line}.\n");
    }
    if !plan.lost.is_empty() {
        text += "This data will no longer be accessible. Each server moves the files to \
             backup/databases in its data directory; delete them there to free the disk space.\n";
    }
    text
}
