//! Renders `quorate status` as text: a summary, the server table, and a list of problems.

mod backup;
mod grid;
mod sections;
#[cfg(test)]
mod tests;

use std::fmt::Write;

use comfy_table::{Attribute, Cell, Color, ContentArrangement, Table, presets};
use indicatif::HumanBytes;
use quorate_core::State;
use quorate_core::configuration::{Registration, Role};
use quorate_core::node::{BootstrapBlocker, SeedSourceState};

pub(crate) use self::sections::Screen;
use crate::api::copy_status::CopyStatusView;
use crate::api::view::{LogView, ServerHealth, ServerView, StatusView, UnservedShard};

/// Maximum number of refused peer addresses shown.
const REFUSED_SHOWN: usize = 8;

/// Renders the full status, including any cluster statistics in `view`.
pub(crate) fn render(view: &StatusView, with_servers: bool, screen: Screen) -> String {
    let mut text = String::new();
    write_summary(&mut text, view);
    if with_servers && !view.servers.is_empty() {
        let _ = write!(text, "\n{}\n", servers(view, screen.colors).trim_fmt());
    }
    sections::shards(&mut text, view, screen);
    sections::latency(&mut text, view, screen);
    sections::messages(&mut text, view, screen);
    let problems = all_problems(view);
    if !problems.is_empty() {
        text.push('\n');
        for reason in problems {
            let _ = writeln!(text, "! {reason}");
        }
    }
    text
}

/// The problems of the node and of the cluster statistics in `view`, with advice for each.
pub(crate) fn all_problems(view: &StatusView) -> Vec<String> {
    let backup = view.backup.as_ref().map(backup::problems).unwrap_or_default();
    [problems(view), sections::problems(view), backup].concat()
}

fn write_summary(text: &mut String, view: &StatusView) {
    let cluster = match &view.cluster {
        Some(cluster) => format!("cluster {}", short(cluster)),
        None => "not in a cluster yet".to_owned(),
    };
    let StatusView { group, version, name, state, log: LogView { term, last, commit }, .. } = view;
    let (quorum, node) = (quorum(view), short(&view.node));
    let _ = writeln!(text, "group {group}  {cluster}  configuration {version}  quorum {quorum}");
    let start = view.start.map_or_else(String::new, |n| format!(", incarnation {n}"));
    let _ =
        writeln!(text, "node {name} ({node}), {state}{start}, log {commit}/{last} in term {term}");
    if !view.databases.is_empty() {
        let _ = writeln!(text, "databases: {}", view.databases.join(", "));
    }
    text.extend(view.backup.as_ref().map(backup::summary));
}

fn quorum(view: &StatusView) -> String {
    let q = &view.quorum;
    if q.voters == 0 {
        return "unknown".to_owned();
    }
    let mut text = format!("{} of {}", q.needed, q.voters);
    if q.tie_breaker_counts {
        let _ = write!(text, " (or {} with the tie-breaker)", q.voters / 2);
    }
    if q.joint {
        text.push_str(", voters changing");
    }
    if view.no_quorum.is_some() {
        text.push_str(", LOST");
    }
    text
}

fn servers(view: &StatusView, colors: bool) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Dynamic);
    if !colors {
        table.force_no_tty();
    }
    let columns =
        ["SERVER", "ID", "ROLE", "REGISTRATION", "STATUS", "NODE ADDRESS", "HTTP", "LAST SEEN", ""];
    table.set_header(columns.map(|c| bold(c, colors)));
    for server in &view.servers {
        let http = server.http.map_or_else(|| "-".to_owned(), |a| a.to_string());
        table.add_row(vec![
            Cell::new(&server.name),
            Cell::new(short(&server.id)),
            Cell::new(role(server)),
            Cell::new(registration(server)),
            status(server, colors),
            Cell::new(server.address),
            Cell::new(http),
            Cell::new(last_seen(server)),
            Cell::new(marks(server)),
        ]);
    }
    table
}

fn bold(text: &str, colors: bool) -> Cell {
    if colors { Cell::new(text).add_attribute(Attribute::Bold) } else { Cell::new(text) }
}

fn role(server: &ServerView) -> &'static str {
    match (server.role, server.voter) {
        (Role::Master, true) => "master",
        (Role::Master, false) => "master (not yet voting)",
        (Role::Replica, false) => "replica",
        (Role::Replica, true) => "replica (still voting)",
    }
}

fn registration(server: &ServerView) -> &'static str {
    match server.registration {
        Registration::Static => "static",
        Registration::Dynamic => "dynamic",
    }
}

fn status(server: &ServerView, colors: bool) -> Cell {
    let (text, color) = match server.status {
        ServerHealth::Online => ("ONLINE", Color::Green),
        ServerHealth::Away => ("AWAY", Color::Yellow),
        ServerHealth::Unreachable => ("UNREACHABLE", Color::Red),
    };
    if colors { Cell::new(text).fg(color) } else { Cell::new(text) }
}

/// Formats the time since the last contact with a server.
fn last_seen(server: &ServerView) -> String {
    if server.answering {
        return "(self)".to_owned();
    }
    match server.heard_ms {
        None => "never".to_owned(),
        Some(ms) if ms < 1_000 => format!("{ms} ms ago"),
        Some(ms) if ms < 120_000 => format!("{} s ago", ms / 1_000),
        Some(ms) if ms < 7_200_000 => format!("{} min ago", ms / 60_000),
        Some(ms) => format!("{} h ago", ms / 3_600_000),
    }
}

fn marks(server: &ServerView) -> String {
    let marks = [
        server.coordinator.then_some("coordinator"),
        server.tie_breaker.then_some("tie-breaker"),
        server.older_release.then_some("older release"),
    ];
    marks.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// The current problems with advice for each, most urgent first.
fn problems(view: &StatusView) -> Vec<String> {
    let mut problems = Vec::new();
    if view.damaged {
        problems.push(
            "DAMAGED: part of this node's log is unreadable, so it does not vote. Restart it with \
             `quorate start --new-identity` to copy everything from the other servers. If no \
             other server has its databases, use `quorate recover` instead, which keeps the \
             readable data (see `quorate recover --help`)."
                .to_owned(),
        );
    }
    if !view.needed_by.is_empty() {
        problems.push(format!(
            "REMOVED: an operator removed this server from the cluster. It keeps voting for {}, \
             which would otherwise lose quorum, and stops by itself when other servers are back. \
             The server list is the last one it received.",
            view.needed_by.join(", ")
        ));
    }
    let local = view.data_dir.as_deref().map(|data| (view.name.as_str(), data));
    if let Some(mut no_quorum) = view.no_quorum.clone() {
        let advice = no_quorum.advice.take().map(|advice| format!(" {}.", advice.render(local)));
        problems.push(format!(
            "NoQuorum: {no_quorum}. Nothing can be changed.{}",
            advice.unwrap_or_default()
        ));
    }
    if let Some(advice) = &view.join_advice {
        problems
            .push(format!("NoQuorum: this node cannot join a cluster without a quorum. {advice}."));
    }
    for other in &view.split_with {
        let clash = view.clashes.iter().find(|(cluster, _)| cluster == other);
        let why = clash.map_or("both have several servers and hold databases", |(_, why)| why);
        let (other, data) = (short(other), view.data_dir.as_deref().unwrap_or("DIR"));
        problems.push(format!(
            "SPLIT: cluster {other} has the same group name but was not merged automatically: \
             {why}. Both keep serving. To dissolve this cluster, archiving its conflicting \
             databases and importing the rest, run `quorate merge --into {other} --data {data}`. \
             To keep this cluster's databases instead, see `quorate status` on the other cluster."
        ));
    }
    problems.extend(discovery_problems(view));
    if let Some(refused) = &view.join_refused
        && view.join_advice.is_none()
    {
        problems.push(format!("JOIN REFUSED: {refused}. The node keeps trying."));
    }
    if !view.refused.is_empty() {
        let mut peers: Vec<String> =
            view.refused.iter().take(REFUSED_SHOWN).map(ToString::to_string).collect();
        if view.refused.len() > REFUSED_SHOWN {
            peers.push(format!("and {} more", view.refused.len() - REFUSED_SHOWN));
        }
        problems.push(format!(
            "REFUSED: the group, the password or the encryption settings of this node differ from \
             those of {}. The node keeps trying.",
            peers.join(", ")
        ));
    }
    if let Some(expect) = view.expect.filter(|e| e.missing > 0) {
        let (missing, expected) = (expect.missing, expect.expected);
        problems.push(format!(
            "EXPECT: {missing} of the {expected} expected servers have never joined; no database \
             can be created until they do."
        ));
    }
    if view.state == State::Returning && view.no_quorum.is_none() {
        problems.push(
            "RETURNING: this node has restarted and is waiting for another member to accept it \
             back."
                .to_owned(),
        );
    }
    let away = view.servers.iter().filter(|server| server.status == ServerHealth::Away);
    let away: Vec<&str> = away.map(|server| server.name.as_str()).collect();
    if !away.is_empty() {
        problems.push(format!(
            "AWAY: {}. Still counted towards the quorum; use `quorate server remove NAME` if gone \
             permanently.",
            away.join(", ")
        ));
    }
    if view.gathered.shards.is_none() {
        let line = |entry: &UnservedShard| {
            format!("UNSERVED: {}/{}: {}.", entry.database, entry.shard, entry.why)
        };
        problems.extend(view.unserved.iter().map(line));
    }
    problems.extend(view.stuck.iter().map(|stuck| format!("STUCK: {stuck}.")));
    problems.extend(view.copies.iter().filter_map(copy_problem));
    problems.extend(view.warnings.iter().cloned());
    problems
}

/// One line for each discovery source that does not work, with the effect on this node.
fn discovery_problems(view: &StatusView) -> Vec<String> {
    let effect = match view.bootstrap_blocker {
        Some(_) => "The node keeps trying and will not bootstrap a cluster meanwhile.",
        None => "The node keeps trying; cluster membership is not affected.",
    };
    let problems = view.discovery.iter().filter_map(|source| match &source.state {
        SeedSourceState::Ok { .. } => None,
        SeedSourceState::Pending => Some(format!("{}: no response yet", source.name)),
        SeedSourceState::Failed { error } => Some(format!("{}: {error}", source.name)),
    });
    let unreachable = (view.bootstrap_blocker == Some(BootstrapBlocker::SeedsUnreachable)).then(|| {
        "none of the listed nodes is reachable; check their ports and the firewall, or list this \
         node too if it is the first of a new cluster".to_owned()
    });
    problems.chain(unreachable).map(|problem| format!("DISCOVERY: {problem}. {effect}")).collect()
}

/// The problem line for an incomplete copy.
fn copy_problem(view: &CopyStatusView) -> Option<String> {
    let CopyStatusView { database, shard, server, .. } = view;
    let prefix = format!("COPY: {database}/{shard} on {server}");
    match (&view.progress, &view.lacks) {
        (Some(progress), _) if progress.total == 0 => {
            Some(format!("{prefix} is waiting for {} to prepare a snapshot.", progress.donor))
        }
        (Some(progress), _) => {
            let bytes = |count| HumanBytes(count).to_string();
            let eta = progress.seconds_left.map(|s| format!(", {s} s left")).unwrap_or_default();
            let (done, total) = (bytes(progress.done), bytes(progress.total));
            let (donor, rate) = (&progress.donor, bytes(progress.rate));
            Some(format!("{prefix} is syncing from {donor}: {done} of {total} at {rate}/s{eta}."))
        }
        (None, Some(why)) => Some(format!(
            "{prefix} needs a full sync: {why}. It starts as soon as a donor is available."
        )),
        (None, None) => None,
    }
}

/// The first eight digits of an ID.
fn short(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}
