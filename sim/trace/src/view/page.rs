//! Renders a recording as a single self-contained HTML file.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Recording;
use super::columns::{Columns, Lanes, micros, shards};
use super::event::EventKind;
use super::message::{CLASSES, KINDS};
use super::outline::Outline;
use super::state::LogState;
use crate::outcome::{Report, Violation};
use crate::plan::words::Words;
use crate::plan::{Plan, Scenario};
use crate::story::Story;

const PAGE: &str = include_str!("page.html");
const STYLE: &str = include_str!("page.css");
/// The viewer's scripts, concatenated in this order.
const SCRIPTS: [&str; 9] = [
    include_str!("run.js"),
    include_str!("scene.js"),
    include_str!("colors.js"),
    include_str!("lines.js"),
    include_str!("draw.js"),
    include_str!("detail.js"),
    include_str!("outline.js"),
    include_str!("controls.js"),
    include_str!("page.js"),
];

/// The label and tooltip of a lane.
#[derive(Serialize)]
struct LaneHeader {
    kind: &'static str,
    name: String,
    /// The name that the story uses, which for a host is that of its server.
    server: String,
    /// A host's group, if the run has several.
    group: Option<String>,
    title: String,
}

/// The data embedded in the page as JSON.
#[derive(Serialize)]
struct PageData<'a> {
    seed: u64,
    command: &'a str,
    hash: String,
    events: u64,
    simulated_ms: u64,
    converged_ms: Option<u64>,
    /// Why the run did not end healthy, if it is clean.
    exceeded_by: Option<&'a str>,
    counts: BTreeMap<&'a str, u64>,
    violation: Option<&'a Violation>,
    violated_at: i64,
    peace: Option<i64>,
    plan: String,
    lanes: Vec<LaneHeader>,
    shards: Vec<String>,
    nodes: BTreeMap<String, usize>,
    kinds: Vec<&'static str>,
    classes: [&'static str; CLASSES.len()],
    messages: &'static [(&'static str, u8)],
    roles: [&'static str; LogState::ROLES.len()],
    copies: [&'static str; LogState::COPIES.len()],
    columns: Columns<'a>,
    outline: Outline<'a>,
}

/// Renders a recorded run as HTML. `command` is the command line that replays it.
pub fn page(
    (plan, scenario): (&Plan, Option<Scenario>),
    report: &Report,
    (recording, story): (&Recording, &Story),
    command: &str,
) -> String {
    let (clients, failover) = (plan.clients().len(), plan.apps().len());
    let lanes = Lanes { hosts: plan.hosts.len(), clients, failover };
    let happened = report.counts.iter().filter(|(_, count)| **count > 0);
    let data = PageData {
        seed: report.seed,
        command,
        hash: format!("{:016x}", report.hash),
        events: report.events,
        simulated_ms: report.simulated_ms,
        converged_ms: report.converged_ms,
        exceeded_by: if report.is_healthy { None } else { report.budget_exceeded_by.as_deref() },
        counts: happened.map(|(name, count)| (name.as_str(), *count)).collect(),
        violation: report.violation.as_ref(),
        violated_at: micros(report.violated_at),
        peace: recording.faults_ended_at.map(micros),
        plan: plan.to_string(),
        lanes: lane_headers(plan, lanes, scenario.is_some()),
        shards: shards(recording).into_values().collect(),
        nodes: recording.nodes.iter().map(|(node, host)| (node.short(), *host)).collect(),
        kinds: EventKind::ALL.iter().map(|(_, name)| *name).collect(),
        classes: CLASSES,
        messages: &KINDS,
        roles: LogState::ROLES,
        copies: LogState::COPIES,
        columns: Columns::of(recording, lanes),
        outline: Outline::of(story, scenario, lanes),
    };
    // Serialization cannot fail: the data has only numbers, strings and maps with string keys.
    let data = serde_json::to_string(&data).unwrap_or_default();
    // Escape `<` so that the data cannot close its script element.
    let data = data.replace('<', "\\u003c");
    let title = scenario.map_or_else(|| format!("seed {}", report.seed), Scenario::name);
    [("TITLE", title.as_str()), ("STYLE", STYLE), ("SCRIPT", &SCRIPTS.concat()), ("DATA", &data)]
        .into_iter()
        .fold(PAGE.to_owned(), |page, (name, part)| page.replacen(&format!("@{name}@"), part, 1))
}

/// The page of a seed calls hosts by number, as its trace does. That of a scenario shows no trace, and calls
/// them as its story does.
fn lane_headers(plan: &Plan, lanes: Lanes, is_scenario: bool) -> Vec<LaneHeader> {
    let head = |kind, name: String, title: String| LaneHeader {
        kind,
        server: name.clone(),
        group: None,
        name,
        title,
    };
    let fixed = [
        ("world", "run-wide events: healed partitions, the end of faults and violations"),
        ("operators", "operator requests and the final probe writes"),
    ];
    let mut lane_headers =
        Vec::from(fixed.map(|(kind, title)| head(kind, kind.to_owned(), title.to_owned())));
    let hosts = plan.hosts.iter().enumerate();
    lane_headers.extend(hosts.map(|(i, host)| LaneHeader {
        server: Words(&plan.hosts).host(i),
        group: Words(&plan.hosts).group(i),
        ..head("host", format!("host {i}"), host.to_string())
    }));
    lane_headers.extend(plan.clients().iter().enumerate().map(|(index, client)| {
        let title = format!("{:?} in db{}/{}", client.workload, client.database, client.shard);
        head("client", format!("direct {index}"), title)
    }));
    lane_headers.extend(plan.apps().iter().enumerate().map(|(index, app)| {
        let title = format!("{:?} in db{}/{}", app.workload, app.database, app.shard);
        head("failover", format!("client {index}"), title)
    }));
    if is_scenario {
        for lane in lane_headers.iter_mut().skip(fixed.len()) {
            (lane.name, lane.title) = (lane.server.clone(), lane.server.clone());
        }
    }
    debug_assert_eq!(lane_headers.len(), 2 + lanes.hosts + lanes.clients + lanes.failover);
    lane_headers
}
