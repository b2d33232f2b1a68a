//! `quorate merge`: resolves a SPLIT by dissolving one cluster into the other.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use clap::Args;
use quorate_node::State;
use quorate_service::api::admin::{ArchiveView, Change, MergeRequest};
use quorate_service::api::confirmation::Hazard;
use quorate_service::api::view::{ServerHealth, StatusView};
use serde_json::{Map, Value};
use ureq::http::Method;

use super::commit_change;
use crate::api_client::Client;
use crate::args::Target;
use crate::exit::Failure;
use crate::output::print;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long status requests are retried. They fail while the node restarts with its new identity.
const RESTART_WAIT: Duration = Duration::from_secs(5);
/// Number of digits of a cluster ID that `quorate status` shows.
const SHORT_ID: usize = 8;

/// Arguments of `quorate merge`.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  quorate merge --into 1a2b3c4d --yes --data /srv/quorate

Run it once, on a master of the cluster to dissolve. All servers of that cluster join the other.
A database whose name exists in both clusters is replaced by the other cluster's and archived under
backup/databases on this server; the command to restore it is printed. All other databases are
imported. Users and tokens are not imported.")]
pub(crate) struct Merge {
    /// The id of the cluster that remains, as shown in the SPLIT message of `quorate status`
    #[arg(long, value_name = "CLUSTER")]
    into: String,
    /// Confirm that databases whose names exist in both clusters are archived and replaced
    #[arg(long)]
    yes: bool,
    /// How long to wait for the merge
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    timeout: u64,
    #[command(flatten)]
    target: Target,
}

/// Repeats the request until the node and its former peers have joined the other cluster.
pub(crate) fn run(args: &Merge) -> Result<(), Failure> {
    let client =
        Client::find(args.target.one_node()?)?.confirming(args.yes.then_some(Hazard::DropsData));
    let before: StatusView = client.get("/status")?;
    let request = MergeRequest { into: full_id(&args.into, &before)? };
    let old_archives: Vec<ArchiveView> = client.get("/admin/archives")?;
    let old_settings = Vec::from_iter(before.databases.iter().map(|it| settings_of(&client, it)));
    commit_change(&client, Method::POST, "/admin/merge", &request)?;
    let unknown = |why: String| {
        Failure::OutcomeUnknown(format!(
            "the merge is not confirmed: {why}. No data was deleted. Check `quorate status`, and \
             repeat this command if it still reports a SPLIT"
        ))
    };
    let status = || {
        let first_attempt = Instant::now();
        loop {
            match client.get::<StatusView>("/status") {
                Err(_) if first_attempt.elapsed() < RESTART_WAIT => {
                    std::thread::sleep(POLL_INTERVAL)
                }
                result => return result.map_err(|error| unknown(error.to_string())),
            }
        }
    };
    let new_archives = || -> Result<Vec<ArchiveView>, Failure> {
        let mut archives: Vec<ArchiveView> = client.get("/admin/archives")?;
        archives.retain(|archive| !old_archives.contains(archive));
        Ok(archives)
    };
    let started = Instant::now();
    let mut view = status()?;
    while let Some(pending) = pending_step(&before, &view, &request.into, new_archives)? {
        if started.elapsed().as_secs() >= args.timeout {
            return Err(unknown(format!("after {} s, {pending}", args.timeout)));
        }
        std::thread::sleep(POLL_INTERVAL);
        let renewal = (view.node == before.node)
            .then(|| client.change::<Change>(Method::POST, "/admin/merge", &request));
        view = status()?;
        // A node that has dissolved meanwhile has a new id, and its refusal is irrelevant.
        if let Some(Err(Failure::Refused(error))) = renewal
            && view.node == before.node
        {
            return Err(Failure::Refused(error));
        }
    }
    let mut report = format!(
        "merged into cluster {}, which now has {} servers\n",
        args.into,
        view.servers.len()
    );
    for ArchiveView { database, restore, .. } in new_archives()? {
        let _ = writeln!(
            report,
            "archived {database} on {}; to replace the cluster's content with the archive, run \
             there:\n  {restore}",
            view.name
        );
    }
    for (name, old) in before.databases.iter().zip(old_settings) {
        let Some((old, new)) = old.zip(settings_of(&client, name)) else { continue };
        for (key, was) in old {
            if let Some(now) = new.get(&key).filter(|now| **now != was) {
                let _ = writeln!(report, "{name}: {key} has changed from {was} to {now}");
            }
        }
    }
    report += &changes_of_servers(&before, &view);
    report += "only the users, tokens, keys, origins and tie-breakers of that cluster apply\n";
    print(&(report + "each server keeps the rest of its previous data under backup/clusters\n"))
}

/// The settings of a database, by their keys. `None` if it has been dropped meanwhile.
fn settings_of(client: &Client, database: &str) -> Option<Map<String, Value>> {
    let view: Value = client.get(&format!("/db/{database}")).ok()?;
    view["settings"].as_object().cloned()
}

/// One line for each role and registration that the other cluster has assigned differently.
fn changes_of_servers(before: &StatusView, after: &StatusView) -> String {
    let mut lines = String::new();
    for old in &before.servers {
        let Some(new) = after.servers.iter().find(|it| it.name == old.name) else { continue };
        let mut note = |what: &str, was: String, now: String| {
            if was != now {
                let _ = writeln!(lines, "{}: {what} has changed from {was} to {now}", old.name);
            }
        };
        note("role", format!("{:?}", old.role), format!("{:?}", new.role));
        note("registration", format!("{:?}", old.registration), format!("{:?}", new.registration));
    }
    lines
}

/// Expands the short id of a cluster that the node conflicts with.
fn full_id(prefix: &str, view: &StatusView) -> Result<String, Failure> {
    let matches =
        |id: &&String| prefix.len() >= SHORT_ID && id.starts_with(&prefix.to_ascii_lowercase());
    view.split_with.iter().find(matches).cloned().ok_or_else(|| {
        let problem = match view.cluster.as_ref().filter(matches) {
            Some(_) => "is already a member of",
            None => "reports no SPLIT with",
        };
        Failure::Refused(format!(
            "{} {problem} cluster {prefix}; nothing was changed. Run `quorate status` on the \
             cluster to dissolve to see the exact command",
            view.name
        ))
    })
}

/// Describes the step that the merge is waiting for, or returns `None` if it is complete.
fn pending_step(
    before: &StatusView,
    current: &StatusView,
    into: &str,
    new_archives: impl Fn() -> Result<Vec<ArchiveView>, Failure>,
) -> Result<Option<String>, Failure> {
    let has_joined = |name: &str| current.servers.iter().any(|server| server.name == name);
    if current.cluster.as_deref() != Some(into)
        || current.state != State::Member
        || !has_joined(&current.name)
    {
        return Ok(Some(format!("{} has not joined the other cluster", current.name)));
    }
    let mut peers = before.servers.iter().filter(|server| server.status == ServerHealth::Online);
    if let Some(peer) = peers.find(|peer| !has_joined(&peer.name)) {
        return Ok(Some(format!("{} has not joined the other cluster", peer.name)));
    }
    // A database that has replaced an archived one may be unavailable for reasons of its own. After a
    // recovery, it may even be waiting for that archive.
    let archives = new_archives()?;
    let is_imported = |name: &String| {
        before.databases.contains(name)
            && !archives.iter().any(|it| it.database.split('/').next() == Some(name))
    };
    let unserved = current.unserved.iter().find(|shard| is_imported(&shard.database));
    Ok(unserved.map(|shard| format!("{}/{} is not available yet", shard.database, shard.shard)))
}
