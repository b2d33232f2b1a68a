//! Converts a recording to columns of numbers, which are compact in JSON and fast for the viewer to
//! load. Enums are stored as their discriminants, so the viewer's scripts depend on the order of
//! their variants.

use std::collections::BTreeMap;

use quorate_node::LogId;
use serde::Serialize;

use super::event::Lane;
use super::recording::{Delivery, DeliveryOutcome, Recording, SentMessage, TransitFault};

/// The column value for "none".
const NONE: i64 = -1;

/// The number of lanes of each kind, which determines each lane's row on the page.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lanes {
    pub(super) hosts: usize,
    pub(super) clients: usize,
    pub(super) failover: usize,
}

impl Lanes {
    pub(super) fn row(self, lane: Lane) -> i64 {
        let position = match lane {
            Lane::World => 0,
            Lane::Operators => 1,
            Lane::Host(host) => 2 + host,
            Lane::DirectClient(client) => 2 + self.hosts + client,
            Lane::Failover(client) => 2 + self.hosts + self.clients + client,
        };
        number(position)
    }
}

/// Instantaneous events. In all tables, `t` is the time in microseconds since the previous row.
#[derive(Default, Serialize)]
struct Points {
    t: Vec<i64>,
    lane: Vec<i64>,
    kind: Vec<i64>,
    shard: Vec<i64>,
    span: Vec<i64>,
    text: Vec<i64>,
}

/// Messages, with one row per receiver. `d` is the transit time.
#[derive(Default, Serialize)]
struct Messages {
    t: Vec<i64>,
    d: Vec<i64>,
    from: Vec<i64>,
    to: Vec<i64>,
    kind: Vec<i64>,
    fate: Vec<i64>,
    way: Vec<i64>,
    shard: Vec<i64>,
    term: Vec<i64>,
    index: Vec<i64>,
    commit: Vec<i64>,
    count: Vec<i64>,
    bytes: Vec<i64>,
    text: Vec<i64>,
}

/// Faults and requests that have a duration. `d` is −1 if the span has not ended, and `outcome` is
/// −1 for a fault.
#[derive(Default, Serialize)]
struct Spans {
    t: Vec<i64>,
    d: Vec<i64>,
    lane: Vec<i64>,
    label: Vec<i64>,
    outcome: Vec<i64>,
    shard: Vec<i64>,
    host: Vec<i64>,
}

/// Changes of each host's state in each log. `role` is −1 if the host no longer runs the log.
#[derive(Default, Serialize)]
struct States {
    t: Vec<i64>,
    lane: Vec<i64>,
    shard: Vec<i64>,
    role: Vec<i64>,
    term: Vec<i64>,
    version: Vec<i64>,
    owns: Vec<i64>,
}

/// Changes of each host's process state.
#[derive(Default, Serialize)]
struct ProcessStates {
    t: Vec<i64>,
    lane: Vec<i64>,
    life: Vec<i64>,
}

/// All columns of a recording.
#[derive(Serialize)]
pub(super) struct Columns<'a> {
    texts: &'a [String],
    points: Points,
    messages: Messages,
    spans: Spans,
    states: States,
    lives: ProcessStates,
}

/// The display names of all logs. In key order, the configuration log comes first, followed by the
/// shards.
pub(super) fn shards(recording: &Recording) -> BTreeMap<LogId, String> {
    let mut all = recording.shards.clone();
    let states = recording.states.iter().map(|(_, track, _)| track.log);
    let points = recording.points.iter().filter_map(|point| point.log);
    let sent = recording.sent.iter().filter_map(|sent| sent.info.log);
    for log in states.chain(points).chain(sent) {
        all.entry(log).or_insert_with(|| format!("log {}", log.0));
    }
    all.insert(LogId::CONFIGURATION, "cluster".to_owned());
    all
}

impl<'a> Columns<'a> {
    pub(super) fn of(recording: &'a Recording, lanes: Lanes) -> Self {
        let shards: Vec<LogId> = shards(recording).into_keys().collect();
        let shard = |log: Option<LogId>| {
            log.and_then(|log| shards.binary_search(&log).ok()).map_or(NONE, number)
        };
        Self {
            texts: recording.texts.all(),
            points: points(recording, lanes, &shard),
            messages: messages(recording, lanes, &shard),
            spans: spans(recording, lanes, &shard),
            states: states(recording, lanes, &shard),
            lives: lives(recording, lanes),
        }
    }
}

fn points(recording: &Recording, lanes: Lanes, shard: &impl Fn(Option<LogId>) -> i64) -> Points {
    let (mut columns, mut last) = (Points::default(), 0);
    for point in &recording.points {
        columns.t.push(delta(&mut last, point.at));
        columns.lane.push(lanes.row(point.lane));
        columns.kind.push(point.kind as i64);
        columns.shard.push(shard(point.log));
        columns.span.push(point.span.map_or(NONE, number));
        columns.text.push(point.text.into());
    }
    columns
}

fn messages(
    recording: &Recording,
    lanes: Lanes,
    shard: &impl Fn(Option<LogId>) -> i64,
) -> Messages {
    let mut deliveries: Vec<&Delivery> = recording.deliveries.iter().collect();
    deliveries.sort_by_key(|delivery| delivery.message);
    let mut deliveries = deliveries.into_iter().peekable();
    let (mut columns, mut last) = (Messages::default(), 0);
    for (index, sent) in recording.sent.iter().enumerate() {
        let mut missing = receivers(sent, lanes.hosts);
        while let Some(delivery) = deliveries.next_if(|delivery| delivery.message as usize == index)
        {
            missing.retain(|to| *to != delivery.to);
            columns.add((sent, delivery), &mut last, lanes, shard);
        }
        for to in missing {
            let blocked = matches!(to, Lane::Host(host) if sent.blocked & (1 << host) != 0);
            let outcome = match (blocked, sent.to) {
                (true, _) => DeliveryOutcome::Partitioned,
                (false, None) => DeliveryOutcome::Lost,
                (false, Some(_)) => DeliveryOutcome::LinkClosed,
            };
            let delivery =
                Delivery { message: 0, to, at: sent.at, outcome, fault: TransitFault::Intact };
            columns.add((sent, &delivery), &mut last, lanes, shard);
        }
    }
    columns
}

fn receivers(sent: &SentMessage, hosts: usize) -> Vec<Lane> {
    match sent.to {
        Some(to) => vec![to],
        None => (0..hosts).map(Lane::Host).collect(),
    }
}

impl Messages {
    fn add(
        &mut self,
        (sent, delivery): (&SentMessage, &Delivery),
        last: &mut u64,
        lanes: Lanes,
        shard: &impl Fn(Option<LogId>) -> i64,
    ) {
        let info = &sent.info;
        self.t.push(delta(last, sent.at));
        self.d.push(micros(delivery.at) - micros(sent.at));
        self.from.push(lanes.row(sent.from));
        self.to.push(lanes.row(delivery.to));
        self.kind.push(info.kind.into());
        self.fate.push(delivery.outcome as i64);
        self.way.push(delivery.fault as i64);
        self.shard.push(shard(info.log));
        self.term.push(info.term.map_or(NONE, |term| number(term.0)));
        self.index.push(info.index.map_or(NONE, |index| number(index.0)));
        self.commit.push(info.commit.map_or(NONE, |index| number(index.0)));
        self.count.push(info.count.map_or(NONE, number));
        self.bytes.push(number(sent.bytes));
        self.text.push(sent.text.into());
    }
}

fn spans(recording: &Recording, lanes: Lanes, shard: &impl Fn(Option<LogId>) -> i64) -> Spans {
    let (mut columns, mut last) = (Spans::default(), 0);
    for span in &recording.spans {
        columns.t.push(delta(&mut last, span.from));
        columns.d.push(span.to.map_or(NONE, |to| micros(to) - micros(span.from)));
        columns.lane.push(lanes.row(span.lane));
        columns.label.push(span.label.into());
        columns.outcome.push(span.outcome.map_or(NONE, |outcome| outcome as i64));
        columns.shard.push(shard(span.log));
        columns.host.push(span.host.map_or(NONE, |host| lanes.row(Lane::Host(host))));
    }
    columns
}

fn states(recording: &Recording, lanes: Lanes, shard: &impl Fn(Option<LogId>) -> i64) -> States {
    let (mut columns, mut last) = (States::default(), 0);
    for (at, track, state) in &recording.states {
        columns.t.push(delta(&mut last, *at));
        columns.lane.push(lanes.row(Lane::Host(track.host)));
        columns.shard.push(shard(Some(track.log)));
        columns.role.push(state.map_or(NONE, |state| state.role.into()));
        columns.term.push(state.map_or(NONE, |state| number(state.term.0)));
        columns.version.push(state.map_or(NONE, |state| number(state.version)));
        columns.owns.push(state.is_some_and(|state| state.owns).into());
    }
    columns
}

fn lives(recording: &Recording, lanes: Lanes) -> ProcessStates {
    let (mut columns, mut last) = (ProcessStates::default(), 0);
    for (at, host, life) in &recording.process_states {
        columns.t.push(delta(&mut last, *at));
        columns.lane.push(lanes.row(Lane::Host(*host)));
        columns.life.push(*life as i64);
    }
    columns
}

/// Converts simulated nanoseconds to microseconds.
pub(super) fn micros(at: u64) -> i64 {
    number(at / 1_000)
}

fn delta(last: &mut u64, at: u64) -> i64 {
    let passed = micros(at) - micros(*last);
    *last = at;
    passed
}

fn number(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}
