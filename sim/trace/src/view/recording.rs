//! The event-by-event recording of a run for the HTML viewer.

use std::collections::BTreeMap;
use std::fmt;
use std::fmt::Write as _;
use std::num::NonZeroU32;

use quorate_node::{LogId, NodeId};

use super::event::{EventKind, Lane, RequestOutcome, RequestRef, TraceEvent};
use super::message::MessageInfo;
use super::state::{LogState, Track};
use crate::plan::Action;

/// The maximum recorded length of a trace line, in bytes.
const TEXT_MAX: usize = 1_500;
/// The maximum recorded length of a routine message, such as a heartbeat.
const ROUTINE_TEXT_MAX: usize = 160;
/// The maximum length of a span's label.
const LABEL_MAX: usize = 48;

/// Identifies a recorded message while it is in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MessageId {
    number: NonZeroU32,
    fault: TransitFault,
}

impl MessageId {
    /// Returns the same id, tagged with a transit fault.
    #[must_use]
    pub fn with_fault(self, fault: TransitFault) -> Self {
        Self { fault, ..self }
    }
}

/// A fault that affects a message in transit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransitFault {
    /// No fault has affected the message.
    Intact,
    /// This delivery is a duplicate.
    Duplicated,
    /// The message is corrupted.
    Mangled,
    /// This delivery is an additional replay of an older message.
    Replayed,
}

/// How the delivery of a message ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeliveryOutcome {
    /// The message has reached its receiver.
    Arrived,
    /// It reached a paused process and was queued there.
    Queued,
    /// The receiver was down or not listening, or the link was broken.
    NoReceiver,
    /// It was lost in transit.
    Lost,
    /// A partition blocked it.
    Partitioned,
    /// Its link closed before it could be delivered.
    LinkClosed,
    /// It was still in flight when the run ended.
    InFlight,
}

/// The state of a host's process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ProcessState {
    Up,
    Paused,
    Killed,
    Ended,
}

/// An event without a duration, which the viewer shows as a point.
#[derive(Debug)]
pub(super) struct Point {
    pub(super) at: u64,
    pub(super) lane: Lane,
    pub(super) kind: EventKind,
    pub(super) log: Option<LogId>,
    /// The span that this event begins or ends.
    pub(super) span: Option<usize>,
    pub(super) text: u32,
}

/// A message as it was sent.
#[derive(Debug)]
pub(super) struct SentMessage {
    pub(super) at: u64,
    pub(super) from: Lane,
    /// The receiver, or `None` for a multicast.
    pub(super) to: Option<Lane>,
    /// A bit mask of the hosts that a partition keeps it from.
    pub(super) blocked: u32,
    pub(super) info: MessageInfo,
    pub(super) bytes: usize,
    pub(super) text: u32,
}

/// The delivery of a message to one receiver.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) message: u32,
    pub(super) to: Lane,
    pub(super) at: u64,
    pub(super) outcome: DeliveryOutcome,
    pub(super) fault: TransitFault,
}

/// A time interval: a fault, or a request until its reply.
#[derive(Debug)]
pub(super) struct Span {
    pub(super) lane: Lane,
    pub(super) from: u64,
    pub(super) to: Option<u64>,
    pub(super) label: u32,
    /// The request's outcome, or `None` for a fault.
    pub(super) outcome: Option<RequestOutcome>,
    pub(super) log: Option<LogId>,
    pub(super) host: Option<usize>,
    partition: Option<u32>,
}

/// A table that stores each string once, so that events can refer to it by number.
#[derive(Debug, Default)]
pub(super) struct StringTable {
    indexes: BTreeMap<String, u32>,
    all: Vec<String>,
}

impl StringTable {
    fn add(&mut self, text: String) -> u32 {
        if let Some(index) = self.indexes.get(&text) {
            return *index;
        }
        let index = u32::try_from(self.all.len()).unwrap_or(u32::MAX);
        self.all.push(text.clone());
        self.indexes.insert(text, index);
        index
    }

    pub(super) fn all(&self) -> &[String] {
        &self.all
    }
}

/// A writer that stops at a length limit, so that large payloads are never formatted in full.
struct TruncatingWriter {
    text: String,
    max: usize,
}

impl fmt::Write for TruncatingWriter {
    fn write_str(&mut self, part: &str) -> fmt::Result {
        let room = self.max.saturating_sub(self.text.len());
        if part.len() <= room {
            self.text.push_str(part);
            return Ok(());
        }
        let fits = part.floor_char_boundary(room);
        self.text.push_str(&part[..fits]);
        self.text.push('…');
        Err(fmt::Error)
    }
}

fn format_truncated(max: usize, text: fmt::Arguments<'_>) -> String {
    let mut line = TruncatingWriter { text: String::new(), max };
    // An error only means that the text was truncated.
    let _cut_off = line.write_fmt(text);
    line.text
}

/// The complete recording of a run.
#[derive(Debug, Default)]
pub struct Recording {
    pub(super) texts: StringTable,
    pub(super) points: Vec<Point>,
    pub(super) sent: Vec<SentMessage>,
    pub(super) deliveries: Vec<Delivery>,
    pub(super) spans: Vec<Span>,
    pub(super) process_states: Vec<(u64, usize, ProcessState)>,
    pub(super) nodes: BTreeMap<NodeId, usize>,
    pub(super) shards: BTreeMap<LogId, String>,
    pub(super) states: Vec<(u64, Track, Option<LogState>)>,
    pub(super) current_states: BTreeMap<Track, LogState>,
    pub(super) faults_ended_at: Option<u64>,
    open: BTreeMap<RequestRef, usize>,
}

impl Recording {
    /// The index that the next recorded event will have.
    pub(crate) fn next_point(&self) -> usize {
        self.points.len()
    }

    /// Records an event and its trace line.
    pub(crate) fn record(&mut self, now: u64, event: TraceEvent<'_>, line: fmt::Arguments<'_>) {
        let text = self.texts.add(format_truncated(TEXT_MAX, line));
        let mut point = |lane, kind, log, span| {
            self.points.push(Point { at: now, lane, kind, log, span, text });
        };
        match event {
            TraceEvent::InLane(lane, kind) => point(lane, kind, None, None),
            TraceEvent::Log(host, kind, log) => point(Lane::Host(host), kind, Some(log), None),
            TraceEvent::Started(host, node) => {
                point(Lane::Host(host), EventKind::Process, None, None);
                self.nodes.insert(node, host);
                self.process_states.push((now, host, ProcessState::Up));
            }
            TraceEvent::Crashed(host)
            | TraceEvent::Stopped(host)
            | TraceEvent::Paused(host)
            | TraceEvent::Resumed(host) => {
                point(Lane::Host(host), EventKind::Process, None, None);
                let state = match event {
                    TraceEvent::Crashed(_) => ProcessState::Killed,
                    TraceEvent::Stopped(_) => ProcessState::Ended,
                    TraceEvent::Paused(_) => ProcessState::Paused,
                    _ => ProcessState::Up,
                };
                self.process_states.push((now, host, state));
                if matches!(event, TraceEvent::Crashed(_) | TraceEvent::Stopped(_)) {
                    self.clear_host(now, host);
                    self.close_requests_of(now, host);
                }
            }
            TraceEvent::Fault(action) => self.record_fault(now, action, text),
            TraceEvent::ClientFault(client, kind, lasts) => {
                let lane = Lane::Failover(client);
                let span = matches!(kind, "client-cut" | "client-mute" | "client-deaf");
                let span = span.then_some(self.spans.len());
                point(lane, EventKind::Faults, None, span);
                if span.is_some() {
                    self.add_fault_span(lane, now, lasts, format_args!("{kind}"), None);
                }
            }
            TraceEvent::Healed(partition) => {
                point(Lane::World, EventKind::Faults, None, None);
                let is_healed = |span: &&mut Span| span.partition == Some(partition);
                self.spans.iter_mut().filter(is_healed).for_each(|span| span.to = Some(now));
            }
            TraceEvent::FaultsEnded => {
                point(Lane::World, EventKind::Faults, None, None);
                self.faults_ended_at = Some(now);
                for span in self.spans.iter_mut().filter(|span| span.outcome.is_none()) {
                    span.to = span.to.map(|to| to.min(now));
                }
            }
            TraceEvent::Request { id, lane, host, log, description } => {
                point(lane, EventKind::of_lane(lane), log, Some(self.spans.len()));
                if let Some(host) = host {
                    point(Lane::Host(host), EventKind::of_lane(lane), log, Some(self.spans.len()));
                }
                let label =
                    self.texts.add(format_truncated(LABEL_MAX, format_args!("{description:?}")));
                self.open.insert(id, self.spans.len());
                let outcome = Some(RequestOutcome::Pending);
                let span =
                    Span { lane, from: now, to: None, label, outcome, log, host, partition: None };
                self.spans.push(span);
            }
            TraceEvent::Response(id, outcome) => {
                let Some(index) = self.open.remove(&id) else { return };
                let span = &mut self.spans[index];
                (span.to, span.outcome) = (Some(now), Some(outcome));
                let (lane, log) = (span.host.map_or(span.lane, Lane::Host), span.log);
                let kind = EventKind::of_lane(span.lane);
                self.points.push(Point { at: now, lane, kind, log, span: Some(index), text });
            }
        }
    }

    /// Ends the spans of all requests that were pending at a host whose process has stopped.
    fn close_requests_of(&mut self, now: u64, host: usize) {
        let Self { open, spans, .. } = self;
        open.retain(|_, index| {
            let span = &mut spans[*index];
            let is_lost = span.host == Some(host);
            if is_lost {
                span.to = Some(now);
            }
            !is_lost
        });
    }

    /// Records a sent message and returns its id.
    pub(crate) fn record_send(
        &mut self,
        now: u64,
        (from, to): (Lane, Option<Lane>),
        blocked: u32,
        (info, bytes): (MessageInfo, usize),
        line: fmt::Arguments<'_>,
    ) -> Option<MessageId> {
        let max = if info.is_routine() { ROUTINE_TEXT_MAX } else { TEXT_MAX };
        let text = self.texts.add(format_truncated(max, line));
        self.sent.push(SentMessage { at: now, from, to, blocked, info, bytes, text });
        let number = u32::try_from(self.sent.len()).ok().and_then(NonZeroU32::new)?;
        Some(MessageId { number, fault: TransitFault::Intact })
    }

    /// Records how the delivery of a message to one receiver ended.
    pub(crate) fn record_delivery(
        &mut self,
        now: u64,
        trace_id: MessageId,
        to: Lane,
        outcome: DeliveryOutcome,
    ) {
        let message = trace_id.number.get() - 1;
        self.deliveries.push(Delivery { message, to, at: now, outcome, fault: trace_id.fault });
    }

    fn record_fault(&mut self, now: u64, action: &Action, text: u32) {
        let hosts = action.hosts();
        let first = self.spans.len();
        match action {
            Action::Partition { id, from, to, both, datagrams, streams, lasts } => {
                let (from, to) = (*from, *to);
                let traffic = match (datagrams, streams) {
                    (true, true) => "",
                    (true, false) => " datagrams",
                    _ => " streams",
                };
                for host in hosts_in(hosts) {
                    let has = |set: u32| set & (1 << host) != 0;
                    let towards = |yes: bool, set: u32| if yes { set & !(1 << host) } else { 0 };
                    let outbound = towards(has(from), to) | towards(*both && has(to), from);
                    let inbound = towards(has(to), from) | towards(*both && has(from), to);
                    for (arrow, set) in [
                        ("⇄", outbound & inbound),
                        ("→", outbound & !inbound),
                        ("←", inbound & !outbound),
                    ] {
                        if set != 0 {
                            let peers: Vec<String> = hosts_in(set).map(|h| h.to_string()).collect();
                            let label =
                                format_args!("partition{traffic} {arrow} {}", peers.join(" "));
                            self.add_fault_span(Lane::Host(host), now, *lasts, label, Some(*id));
                        }
                    }
                }
            }
            Action::SlowDisk { host, extra, lasts } => {
                let label = format_args!("slow disk +{} ms", extra / 1_000_000);
                self.add_fault_span(Lane::Host(*host), now, *lasts, label, None);
            }
            Action::SlowLinks { host, extra, lasts } => {
                let label = format_args!("slow links +{} ms", extra / 1_000_000);
                self.add_fault_span(Lane::Host(*host), now, *lasts, label, None);
            }
            Action::NarrowLinks { host, lasts, .. } => {
                self.add_fault_span(
                    Lane::Host(*host),
                    now,
                    *lasts,
                    format_args!("narrow links"),
                    None,
                );
            }
            Action::DropLargePackets { host, lasts, .. } => {
                self.add_fault_span(
                    Lane::Host(*host),
                    now,
                    *lasts,
                    format_args!("wrong MTU"),
                    None,
                );
            }
            Action::SlowEngines { host, extra, lasts } => {
                let label = format_args!("slow engines +{} ms", extra / 1_000_000);
                self.add_fault_span(Lane::Host(*host), now, *lasts, label, None);
            }
            Action::HangEngines { host, lasts } => {
                let label = format_args!("engines hung");
                self.add_fault_span(Lane::Host(*host), now, *lasts, label, None);
            }
            Action::HangReads { host, lasts } => {
                let label = format_args!("reads hung");
                self.add_fault_span(Lane::Host(*host), now, *lasts, label, None);
            }
            Action::FillDisk { host, lasts } | Action::TakeSpace { host, lasts, .. } => {
                let label = format_args!("disk full");
                self.add_fault_span(Lane::Host(*host), now, *lasts, label, None);
            }
            _ => {}
        }
        for host in hosts_in(hosts) {
            let lane = Lane::Host(host);
            let span = (first..self.spans.len()).find(|index| self.spans[*index].lane == lane);
            let kind = EventKind::Faults;
            self.points.push(Point { at: now, lane, kind, log: None, span, text });
        }
    }

    fn add_fault_span(
        &mut self,
        lane: Lane,
        from: u64,
        lasts: u64,
        label: fmt::Arguments<'_>,
        partition: Option<u32>,
    ) {
        let label = self.texts.add(format_truncated(LABEL_MAX, label));
        let to = Some(from + lasts);
        self.spans.push(Span {
            lane,
            from,
            to,
            label,
            outcome: None,
            log: None,
            host: None,
            partition,
        });
    }
}

fn hosts_in(hosts: u32) -> impl Iterator<Item = usize> {
    (0..32).filter(move |host| hosts & (1 << host) != 0)
}
