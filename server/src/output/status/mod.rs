//! Renders `quorate status` as text: a summary, the server table, and a list of problems.

mod backup;
mod grid;
mod sections;
#[cfg(test)]
mod tests;

use std::fmt::Write;

use comfy_table::{Attribute, Cell, Color, Table};
use quorate_node::configuration::{Registration, Role};
use quorate_service::api::problems::all_problems;
use quorate_service::api::summary::Summary;
use quorate_service::api::view::{LogView, ServerHealth, ServerView, StatusView};

pub(crate) use self::sections::Screen;

/// The header names at most this many databases.
const DATABASES_NAMED: usize = 20;

/// The optional parts of the text.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parts {
    pub(crate) servers: bool,
    /// Ids, terms and log positions, which only diagnosis needs.
    pub(crate) internals: bool,
}

/// Renders the full status, including any cluster statistics in `view`.
pub(crate) fn render(view: &StatusView, parts: Parts, screen: Screen) -> String {
    let mut text = format!("{}\n\n", Summary::of(view));
    write_header(&mut text, view, parts.internals);
    if parts.servers && !view.servers.is_empty() {
        let _ = write!(text, "\n{}\n", servers(view, parts.internals, screen.colors).trim_fmt());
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

fn write_header(text: &mut String, view: &StatusView, with_internals: bool) {
    let StatusView { group, version, name, state, log: LogView { term, last, commit }, .. } = view;
    let _ = writeln!(text, "node {name} ({state}), group {group}, quorum {}", quorum(view));
    if with_internals {
        let (cluster, node) = (view.cluster.as_deref().map_or("none", short), short(&view.node));
        let start = view.start.map_or_else(String::new, |n| format!(", incarnation {n}"));
        let _ = writeln!(text, "cluster {cluster}, configuration {version}");
        let _ = writeln!(text, "node id {node}{start}, log {commit}/{last} in term {term}");
    }
    if !view.databases.is_empty() {
        let (named, others) = view.databases.split_at(view.databases.len().min(DATABASES_NAMED));
        let more = match others.len() {
            0 => String::new(),
            count => format!(" and {count} more; see `quorate db list`"),
        };
        let _ = writeln!(text, "databases: {}{more}", named.join(", "));
    }
    // With a copy of everything on every server, the counts say nothing.
    if view.servers.iter().any(|server| server.copies != view.servers[0].copies) {
        let counts = view.servers.iter().map(|server| format!("{} {}", server.name, server.copies));
        let _ = writeln!(text, "copies: {}", Vec::from_iter(counts).join(", "));
    }
    if view.moving > 0 {
        let _ = writeln!(text, "shards moving: {}", view.moving);
    }
    match &view.backup {
        Some(backup) => text.push_str(&backup::summary(backup)),
        None if view.databases.is_empty() => {}
        None => text.push_str("backup: none; start every node with --backup-to URL\n"),
    }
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
    if !view.preferred_tie_breakers.is_empty() {
        let _ = write!(text, ", preferring {}", view.preferred_tie_breakers.join(" then "));
    }
    if q.joint {
        text.push_str(", voters changing");
    }
    if view.no_quorum.is_some() {
        text.push_str(", LOST");
    }
    text
}

/// A column's title, whether it is shown, and its cell for a server.
type Column<'a> = (&'a str, bool, &'a dyn Fn(&ServerView) -> Cell);

pub(crate) fn servers(view: &StatusView, with_internals: bool, colors: bool) -> Table {
    let mut table = super::borderless_table();
    if !colors {
        table.force_no_tty();
    }
    let has_dynamic = view.servers.iter().any(|it| it.registration == Registration::Dynamic);
    let columns: [Column<'_>; 9] = [
        ("SERVER", true, &|it| Cell::new(&it.name)),
        ("ID", with_internals, &|it| Cell::new(short(&it.id))),
        ("ROLE", true, &|it| Cell::new(role(it))),
        ("REGISTRATION", with_internals || has_dynamic, &|it| Cell::new(registration(it))),
        ("STATUS", true, &|it| status(it, colors)),
        ("NODE ADDRESS", true, &|it| Cell::new(it.address)),
        ("HTTP", true, &|it| it.http.map_or_else(|| Cell::new("-"), Cell::new)),
        ("LAST SEEN", true, &|it| Cell::new(last_seen(it))),
        // With an odd number of voters, the tie-breaker decides nothing.
        ("", true, &|it| Cell::new(marks(it, with_internals || view.quorum.tie_breaker_counts))),
    ];
    let columns = Vec::from_iter(columns.iter().filter(|(_, is_shown, _)| *is_shown));
    table.set_header(columns.iter().map(|(title, ..)| bold(title, colors)));
    for server in &view.servers {
        table.add_row(columns.iter().map(|(.., cell)| cell(server)));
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
    // The unit changes at one second, at two minutes and at two hours.
    match server.heard_ms {
        None => "never".to_owned(),
        Some(ms) if ms < 1_000 => format!("{ms} ms ago"),
        Some(ms) if ms < 120_000 => format!("{} s ago", ms / 1_000),
        Some(ms) if ms < 7_200_000 => format!("{} min ago", ms / 60_000),
        Some(ms) => format!("{} h ago", ms / 3_600_000),
    }
}

fn marks(server: &ServerView, with_tie_breaker: bool) -> String {
    let marks = [
        server.coordinator.then_some("coordinator"),
        (with_tie_breaker && server.tie_breaker).then_some("tie-breaker"),
    ];
    let zone = server.zone.as_ref().map(|zone| format!("zone {zone}"));
    let arriving = (server.arriving > 0).then(|| format!("{} arriving", server.arriving));
    let draining = server.draining.map(|left| match left {
        0 => "drained".to_owned(),
        _ => format!("draining: {left} to move"),
    });
    let marks =
        marks.map(|mark| mark.map(str::to_owned)).into_iter().chain([zone, arriving, draining]);
    marks.flatten().collect::<Vec<_>>().join(", ")
}

/// The first eight digits of an ID.
fn short(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}
