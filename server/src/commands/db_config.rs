//! `quorate db config`: shows a database's configuration, or previews and applies a change.

use std::collections::BTreeSet;
use std::path::Path;

use super::committed_version;
use super::db::{format_databases, read_text_file};
use crate::api::databases::{ChangePlan, DatabaseRequest, DatabaseView, Preview};
use crate::api_client::Client;
use crate::cli::{Target, parse_database_name};
use crate::exit::Failure;
use crate::output::terminal::confirm;
use crate::output::{pretty_json, print};

/// The change requested by the flags of `quorate db config`.
pub(crate) struct ConfigChangeOptions<'a> {
    /// The new configuration.
    pub(crate) file: Option<&'a Path>,
    /// Shards to drop.
    pub(crate) drop: &'a [String],
    /// Preview only.
    pub(crate) dry_run: bool,
    /// Skip the confirmation prompt.
    pub(crate) yes: bool,
}

pub(crate) fn config(
    name: &str,
    change: &ConfigChangeOptions<'_>,
    json: bool,
    target: &Target,
) -> Result<(), Failure> {
    let (name, None) = parse_database_name(name)? else {
        let problem =
            format!("'{name}' names a shard, but the configuration applies to the whole database");
        return Err(Failure::Usage(problem));
    };
    let client = Client::find(target)?;
    if change.file.is_none() && change.drop.is_empty() {
        return show(&client, name, json);
    }
    let config = change.file.map(read_text_file).transpose()?;
    let drop: BTreeSet<String> = change.drop.iter().cloned().collect();
    let request = |shown| DatabaseRequest::Configure {
        name: name.to_owned(),
        config: config.clone(),
        drop: drop.clone(),
        shown,
    };
    let plan = preview(&client, &request(None))?;
    if json && change.dry_run {
        return print(&pretty_json(&plan)?);
    }
    print(&format_plan(name, &plan))?;
    if plan.moves.is_empty() || change.dry_run {
        return Ok(());
    }
    if !change.yes {
        confirm(
            "apply these changes?",
            "pass --yes to apply the changes, or --dry-run to preview them",
        )?;
    }
    let answer = client.post("/admin/db", &request(Some(plan.moves)))?;
    let version = committed_version(answer)?;
    println!("changes applied (configuration version {version})");
    Ok(())
}

fn show(client: &Client, name: &str, json: bool) -> Result<(), Failure> {
    let view: DatabaseView = client.get(&format!("/db/{name}"))?;
    if json {
        return print(&pretty_json(&view)?);
    }
    print(&pretty_json(&view.config)?)?;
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
