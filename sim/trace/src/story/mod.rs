//! The story of a run: the events of the cluster's lifecycle as sentences.
//!
//! A [`Narrator`] observes the faults, and what nodes and clients report. Several nodes report most
//! changes, so it tells each change once, when it first sees it. It consumes no randomness and
//! changes nothing in the world.

mod clients;
mod servers;

use std::fmt;

use serde::Serialize;

use self::clients::Clients;
use self::servers::Servers;
use crate::plan::clock::MS;
use crate::plan::words::{Words, list};
use crate::plan::{Action, Chapter, HostPlan, Plan};
use crate::view::{Lane, TraceEvent};

/// Several hosts or clients that do the same within this time share one sentence.
const SAME_MOMENT: u64 = 100 * MS;

/// The subject area of a sentence, which determines its colour on the page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Topic {
    /// An injected fault, or its end.
    Fault,
    /// An operator's command.
    Operator,
    /// A server that joins, leaves or changes its status.
    Membership,
    /// A new coordinator or owner.
    Election,
    /// A copy that is synced or changes its status.
    Copy,
    /// A client's request or connection.
    Client,
}

/// One event of the story.
#[derive(Clone, Debug)]
pub struct Sentence {
    /// The simulated time in nanoseconds.
    pub at: u64,
    /// The subject by which a reader can filter it.
    pub topic: Topic,
    /// The hosts or clients that it is about.
    pub lanes: Vec<Lane>,
    /// The text, without a full stop.
    pub text: String,
    /// The index in the recording of the first event that was traced from then on.
    pub point: usize,
    /// The text without its subjects, if further subjects may be added.
    predicate: Option<String>,
}

/// The output of a [`Narrator`].
#[derive(Clone, Debug, Default)]
pub struct Story {
    /// The events in time order.
    pub sentences: Vec<Sentence>,
    /// The final state of each cluster, and the outcome of the clients' requests.
    pub ending: Vec<String>,
    /// When each failover client changed its server: the time, the client and the new host.
    pub connections: Vec<(u64, usize, Option<usize>)>,
}

impl Story {
    /// The story as text, with a heading at the start of each chapter.
    pub fn in_chapters(&self, chapters: &[Chapter]) -> impl fmt::Display {
        fmt::from_fn(move |f| {
            let mut chapters = chapters.iter().peekable();
            for Sentence { at, text, .. } in &self.sentences {
                while let Some(chapter) = chapters.next_if(|chapter| chapter.at <= *at) {
                    writeln!(f, "\n{}", chapter.title)?;
                }
                writeln!(f, "{:>4}.{:03} s  {text}", at / MS / 1_000, at / MS % 1_000)?;
            }
            writeln!(f, "\nAt the end")?;
            self.ending.iter().try_for_each(|line| writeln!(f, "  {line}"))
        })
    }
}

/// The subjects of a sentence, which display as a list of names.
struct Subjects(Vec<String>);

impl Subjects {
    /// The form of a word that agrees with the number of subjects.
    fn pick(&self, singular: &'static str, plural: &'static str) -> &'static str {
        if self.0.len() == 1 { singular } else { plural }
    }
}

impl fmt::Display for Subjects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers = self.0.iter().map(|name| name.strip_prefix("client ").map(str::to_owned));
        match numbers.collect::<Option<Vec<_>>>() {
            Some(numbers) if numbers.len() > 1 => write!(f, "clients {}", list(numbers)),
            _ => f.write_str(&list(self.0.iter().cloned())),
        }
    }
}

/// Collects the sentences of a story while the run proceeds.
#[derive(Debug)]
struct Writer {
    hosts: Vec<HostPlan>,
    story: Story,
    /// The time and the position in the recording of the event that is being observed.
    now: u64,
    point: usize,
}

impl Writer {
    fn name(&self, lane: Lane) -> String {
        match lane {
            Lane::Host(host) => Words(&self.hosts).host(host),
            Lane::Failover(client) => format!("client {client}"),
            Lane::World | Lane::Operators | Lane::DirectClient(_) => "a server".to_owned(),
        }
    }

    fn tell(&mut self, topic: Topic, lanes: Vec<Lane>, text: String) {
        let (at, point) = (self.now, self.point);
        self.story.sentences.push(Sentence { at, topic, lanes, text, point, predicate: None });
    }

    /// Tells a sentence about `lane`, or adds that subject to the same sentence about others.
    fn tell_jointly(&mut self, topic: Topic, lane: Lane, text: impl Fn(&Subjects) -> String) {
        let predicate = Some(text(&Subjects(Vec::new())));
        let sentences = self.story.sentences.iter().enumerate().rev();
        let same = sentences
            .take_while(|(_, told)| self.now - told.at <= SAME_MOMENT)
            // The sentences about one subject must stay in order.
            .take_while(|(_, told)| !told.lanes.contains(&lane))
            .find(|(_, told)| told.predicate == predicate)
            .map(|(index, _)| index);
        let index = same.unwrap_or(self.story.sentences.len());
        if same.is_none() {
            self.tell(topic, Vec::new(), String::new());
        }
        let mut lanes = [&self.story.sentences[index].lanes[..], &[lane]].concat();
        lanes.sort();
        let text = text(&Subjects(lanes.iter().map(|lane| self.name(*lane)).collect()));
        let told = &mut self.story.sentences[index];
        (told.lanes, told.text, told.predicate) = (lanes, text, predicate);
    }
}

/// Turns the events of a run into a [`Story`].
#[derive(Debug)]
pub struct Narrator {
    writer: Writer,
    servers: Servers,
    clients: Clients,
    /// The time and the host mask of the last scheduled crash, whose sentence covers its victims.
    announced_crash: (u64, u32),
}

impl Narrator {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            writer: Writer { hosts: plan.hosts.clone(), story: Story::default(), now: 0, point: 0 },
            servers: Servers::default(),
            clients: Clients::default(),
            announced_crash: (0, 0),
        }
    }

    /// Sets the time and the position in the recording for the next observation.
    pub(crate) fn at(&mut self, now: u64, point: usize) -> &mut Self {
        (self.writer.now, self.writer.point) = (now, point);
        self
    }

    /// Observes an event of the trace.
    pub(crate) fn on_trace_event(&mut self, event: TraceEvent<'_>) {
        let writer = &mut self.writer;
        match event {
            TraceEvent::Fault(action) => self.on_action(action),
            TraceEvent::Started(host, node) => self.servers.on_start(host, node),
            TraceEvent::Stopped(host) => self.servers.on_exit(host, writer.now),
            TraceEvent::Crashed(host) => {
                self.servers.on_exit(host, writer.now);
                let (at, victims) = self.announced_crash;
                if at != writer.now || victims & (1 << host) == 0 {
                    writer.tell_jointly(Topic::Fault, Lane::Host(host), |who| {
                        format!("{who} {}", who.pick("crashes", "crash"))
                    });
                }
            }
            TraceEvent::Request { id, .. } => self.clients.on_request(writer, id),
            TraceEvent::Response(id, outcome) => self.clients.on_response(writer, id, outcome),
            _ => {}
        }
    }

    /// Observes `recover --unsafe` on a host.
    pub fn on_unsafe_recovery(&mut self, host: usize) {
        let name = self.writer.name(Lane::Host(host));
        let text = format!("an operator runs `recover --unsafe` on {name} to restore the quorum");
        self.writer.tell(Topic::Operator, vec![Lane::Host(host)], text);
    }

    /// Observes the fault with which the run leaves its budget.
    pub fn on_budget_exceeded(&mut self, cause: &str) {
        let text = format!("the fault budget is exceeded by {cause}, so an outage may last");
        self.writer.tell(Topic::Fault, Vec::new(), text);
    }

    /// Observes a scheduled fault or operator request.
    pub fn on_action(&mut self, action: &Action) {
        let hosts = action.hosts();
        if matches!(action, Action::Crash { .. }) {
            self.announced_crash = (self.writer.now, hosts);
        }
        let is_request = matches!(action, Action::Request { .. });
        let topic = if is_request { Topic::Operator } else { Topic::Fault };
        let lanes = (0..self.writer.hosts.len()).filter(|host| hosts & (1 << host) != 0);
        let text = Words(&self.writer.hosts).action(action);
        self.writer.tell(topic, lanes.map(Lane::Host).collect(), text);
    }

    /// Adds the ending to the story and returns it.
    pub(crate) fn finish(self) -> Story {
        let mut ending = self.servers.ending(&self.writer);
        ending.extend(self.clients.ending());
        Story { ending, ..self.writer.story }
    }
}
