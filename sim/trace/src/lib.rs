//! Shows people what happens in a simulated run, and does not know how the run is executed.
//!
//! Trace lines can be disabled, printed as they occur, or kept in a ring buffer for failure reports.
//! Independently, the run can be recorded for the HTML [`view`], and narrated as a [`story`].
#![forbid(unsafe_code)]

pub mod story;
pub mod view;

use std::collections::VecDeque;
use std::fmt;
use std::io::Write as _;
use std::net::SocketAddr;

use bytes::Bytes;
use quorate_node::marks::{self, Mark};
use quorate_node::wire::Packet;
use quorate_node::{Node, wire};
use quorate_sim_checks::outcome;
use quorate_sim_plan as plan;

use crate::plan::Plan;
use crate::story::{Narrator, Story};
use crate::view::{DeliveryOutcome, Lane, MessageId, MessageInfo, Recording, TraceEvent};

/// The destination of trace lines.
#[derive(Debug, Default)]
enum Lines {
    /// Lines are not even formatted.
    #[default]
    Off,
    /// Lines are printed to standard output.
    Print {
        /// Whether heartbeats are included.
        heartbeats: bool,
    },
    /// Only the most recent lines are kept.
    Keep { lines: VecDeque<String>, max: usize },
}

/// The trace output of a run. Disabled by default.
#[derive(Debug, Default)]
pub struct Trace {
    lines: Lines,
    recording: Option<Box<Recording>>,
    narrator: Option<Box<Narrator>>,
    marks: Option<MarkTimes>,
}

/// The coverage marks that a run has reached, each with the time, and those that it has not.
#[derive(Debug)]
struct MarkTimes {
    reached: Vec<(&'static str, u64)>,
    awaited: Vec<(Mark, &'static str)>,
}

impl Trace {
    /// Prints every line, optionally including heartbeats.
    pub fn print(heartbeats: bool) -> Self {
        Self { lines: Lines::Print { heartbeats }, ..Self::default() }
    }

    /// Keeps the last `max` lines.
    pub fn keep(max: usize) -> Self {
        Self { lines: Lines::Keep { lines: VecDeque::new(), max }, ..Self::default() }
    }

    /// Only notes when each coverage mark is first reached.
    pub fn marks() -> Self {
        let marks = MarkTimes { reached: Vec::new(), awaited: Mark::ALL.to_vec() };
        Self { marks: Some(marks), ..Self::default() }
    }

    /// Notes the marks that the last event has reached for the first time.
    #[inline]
    pub fn record_marks(&mut self, now: u64) {
        if let Some(MarkTimes { reached, awaited }) = &mut self.marks {
            let new = awaited.extract_if(.., |(mark, _)| marks::reached(*mark) > 0);
            reached.extend(new.map(|(_, name)| (name, now)));
        }
    }

    /// The marks in the order in which they were first reached, with the times in nanoseconds.
    pub fn first_reached(&self) -> &[(&'static str, u64)] {
        self.marks.as_ref().map_or(&[], |marks| &marks.reached)
    }

    /// Additionally records the run for the HTML viewer.
    #[must_use]
    pub fn recording(self) -> Self {
        Self { recording: Some(Box::default()), ..self }
    }

    /// Additionally tells the story of the run of `plan`.
    #[must_use]
    pub fn narrating(self, plan: &Plan) -> Self {
        Self { narrator: Some(Box::new(Narrator::new(plan))), ..self }
    }

    /// Lets the narrator, if there is one, observe an event that is about to be traced.
    #[inline]
    pub fn narrate(&mut self, now: u64, observe: impl FnOnce(&mut Narrator)) {
        if let Some(narrator) = &mut self.narrator {
            let point = self.recording.as_deref().map_or(0, Recording::next_point);
            observe(narrator.at(now, point));
        }
    }

    /// Ends the narration and returns the story, which is empty if there was no narrator.
    pub fn take_story(&mut self) -> Story {
        self.narrator.take().map(|narrator| narrator.finish()).unwrap_or_default()
    }

    /// Whether lines, a recording or a narrator are enabled.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.recording.is_some() || self.narrator.is_some() || !matches!(self.lines, Lines::Off)
    }

    /// Whether the run is recorded for the HTML viewer.
    pub fn is_recording(&self) -> bool {
        self.recording.is_some()
    }

    /// Traces an event with its text. Cold because tracing is usually off.
    #[cold]
    pub fn record(&mut self, now: u64, event: TraceEvent<'_>, text: fmt::Arguments<'_>) {
        self.narrate(now, |narrator| narrator.on_trace_event(event));
        if let Some(recording) = &mut self.recording {
            recording.record(now, event, text);
        }
        self.line(now, text);
    }

    /// Traces a packet between hosts. `blocked` says whether a partition currently blocks it.
    #[cold]
    pub fn record_packet(
        &mut self,
        now: u64,
        (from, to): (usize, usize),
        blocked: bool,
        (packet, bytes): (&Packet, usize),
    ) -> Option<MessageId> {
        let info = MessageInfo::from(packet);
        if !info.is_routine() || matches!(self.lines, Lines::Print { heartbeats: true }) {
            self.line(now, format_args!("host {from} -> {to} {packet:?}"));
        }
        let ends = (Lane::Host(from), Some(Lane::Host(to)));
        let blocked = if blocked { 1 << to } else { 0 };
        let recording = self.recording.as_mut()?;
        recording.record_send(now, ends, blocked, (info, bytes), format_args!("{packet:?}"))
    }

    /// Records a multicast announcement. `blocked` is the bit mask of hosts that a partition keeps
    /// it from.
    pub fn record_announcement(
        &mut self,
        now: u64,
        host: usize,
        blocked: u32,
        bytes: &Bytes,
    ) -> Option<MessageId> {
        let recording = self.recording.as_mut()?;
        let info_and_size = (MessageInfo::announcement(), bytes.len());
        let announcement = wire::decode_announce(bytes).ok();
        let ends = (Lane::Host(host), None);
        recording.record_send(now, ends, blocked, info_and_size, format_args!("{announcement:?}"))
    }

    /// Records a dial from one host to another.
    pub fn record_dial(
        &mut self,
        now: u64,
        ends: (Lane, Option<Lane>),
        addr: SocketAddr,
    ) -> Option<MessageId> {
        let recording = self.recording.as_mut()?;
        ends.1?;
        recording.record_send(now, ends, 0, (MessageInfo::dial(), 0), format_args!("dials {addr}"))
    }

    /// Records a message between a client and a host.
    pub fn record_client_message<'a, M>(
        &mut self,
        now: u64,
        ends: (Lane, Lane),
        message: &'a M,
    ) -> Option<MessageId>
    where
        M: fmt::Debug,
        MessageInfo: From<&'a M>,
    {
        let recording = self.recording.as_mut()?;
        let ends = (ends.0, Some(ends.1));
        recording.record_send(now, ends, 0, (message.into(), 0), format_args!("{message:?}"))
    }

    /// Records how the delivery of a message ended.
    #[inline]
    pub fn record_delivery(
        &mut self,
        now: u64,
        trace_id: Option<MessageId>,
        to: Lane,
        outcome: DeliveryOutcome,
    ) {
        if let (Some(recording), Some(trace_id)) = (&mut self.recording, trace_id) {
            recording.record_delivery(now, trace_id, to, outcome);
        }
    }

    /// Records any change in the Raft roles and copy statuses of a host's node.
    #[inline]
    pub fn record_node_state(&mut self, now: u64, host: usize, node: Option<&Node>) {
        if let (Some(recording), Some(node)) = (&mut self.recording, node) {
            recording.record_node_state(now, host, node);
        }
        self.narrate(now, |narrator| {
            node.into_iter().for_each(|it| narrator.on_node_state(host, it))
        });
    }

    fn line(&mut self, now: u64, text: fmt::Arguments<'_>) {
        let stamp = |text| format!("{:>7}.{:06} {text}", now / 1_000_000, now % 1_000_000);
        match &mut self.lines {
            Lines::Off => {}
            Lines::Print { .. } => {
                // Finish the run so that its files are removed. The final output reports the error.
                if writeln!(std::io::stdout(), "{}", stamp(text)).is_err() {
                    self.lines = Lines::Off;
                }
            }
            Lines::Keep { lines, max } => {
                if lines.len() >= *max {
                    lines.pop_front();
                }
                lines.push_back(stamp(text));
            }
        }
    }

    /// Returns the kept lines and the recording.
    pub fn into_parts(self) -> (Vec<String>, Option<Box<Recording>>) {
        let lines = match self.lines {
            Lines::Keep { lines, .. } => lines.into(),
            Lines::Off | Lines::Print { .. } => Vec::new(),
        };
        (lines, self.recording)
    }
}
