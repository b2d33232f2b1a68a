//! Failover clients. Each is a simulated process with core's client state machine, its own clock,
//! connections to the hosts' client ports, and an application that makes requests.
//!
//! All randomness here comes from a dedicated stream, so runs without failover clients are
//! unaffected by this module.

mod app;
mod faults;
mod judge;
mod server;
mod steps;
mod wire;

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::client::{
    Client, ClientConfig, ConnectionId, Event, Input, Output, TicketId, ToClient, ToServer,
};
use quorate_core::shard::{SessionId, ShardId, SqlKind};
use quorate_core::{ClusterId, LogId};

pub(super) use judge::HeldUp;
pub(super) use server::is_of_a_client;
use wire::Line;
pub(super) use wire::client_address;

use super::{What, World};
use crate::checks::Meant;
use crate::checks::guarantees::{Guarantees, LayoutsSeen};
use crate::checks::histories::Histories;
use crate::clock::Clock;
use crate::counts::Count;
use crate::network::{HOSTS_MAX, MS};
use crate::outcome::{Verdict, Violation};
use crate::plan::{AppPlan, FailoverPlan, Plan};
use crate::random::{Dice, Stream};
use crate::trace::tell;
use crate::view::{Kind, Lane, Mark, Told};

/// An event of a failover client or one of its connections. Connections are identified by a
/// run-wide number.
#[derive(Clone, Debug)]
pub enum Happening {
    /// A client's process starts.
    Start(usize),
    /// An application may make its next request.
    Turn(usize),
    /// A client's timer fires.
    Timer {
        /// The client's index.
        app: usize,
        /// The event is ignored unless this is still the client's latest timer.
        generation: u64,
    },
    /// A client's dial reaches its host.
    Knock(u64),
    /// A message arrives at a host.
    AtHost(u64, Box<ToServer>, Option<Mark>),
    /// A message arrives at a client.
    AtClient {
        /// The connection's run-wide number.
        line: u64,
        /// The client's index.
        app: usize,
        /// The client's id for the connection.
        id: ConnectionId,
        /// The message.
        message: Box<ToClient>,
        /// The id in the recording, if the run is recorded.
        mark: Option<Mark>,
    },
    /// A client notices that a connection has closed.
    Gone(u64),
    /// A host notices that a connection has closed.
    HungUp(u64),
    /// The messages that a partition blocked are retried, towards the host (true) or the client
    /// (false).
    Again(u64, bool),
    /// The next client fault is injected.
    Fault,
    /// The client partition with this id heals.
    Heal(u64),
}

/// Identifies a request in a session by shard, session and sequence number.
type Name = (ClusterId, LogId, SessionId, u64);

/// An application process with its failover client.
#[derive(Debug)]
struct App {
    plan: AppPlan,
    machine: Option<Client>,
    clock: Clock,
    /// The simulated time of the last clock fault.
    jumped: u64,
    /// The generation of the current timer.
    generation: u64,
    /// When the current timer fires, in simulated time.
    due: Option<u64>,
    /// The application's pending requests.
    open: BTreeMap<TicketId, app::Asking>,
    /// The connections that the client considers open.
    lines: BTreeMap<ConnectionId, u64>,
    /// Connections reported to the client as closed. No more messages are delivered on them.
    told_gone: BTreeSet<ConnectionId>,
    /// For each session request sent, its operation id and the connection that it was first sent
    /// on.
    named: BTreeMap<Name, (u64, ConnectionId)>,
    /// Whether the client has requested a session before.
    had_session: bool,
    /// Whether the application has to create its table next.
    lacks_table: bool,
    /// The register that it last read, and the value.
    read: Option<(i64, i64)>,
    /// The server that the client used most recently.
    used: Option<quorate_core::NodeId>,
    layouts: LayoutsSeen,
    guarantees: Guarantees,
    /// The number of consecutive failed requests in the fault-free phase.
    in_vain: u32,
    /// `Ok` once a write has succeeded in the fault-free phase, otherwise the last error.
    at_rest: Result<(), String>,
}

/// All failover clients of a run, with their connections.
#[derive(Debug)]
pub struct Failover {
    plan: FailoverPlan,
    dice: Dice,
    apps: Vec<App>,
    lines: BTreeMap<u64, Line>,
    last: u64,
    ends: Vec<server::HostEnd>,
    /// Client requests that are pending at nodes, by command id.
    asked: BTreeMap<u64, server::Asked>,
    /// The base delay between each client and each host.
    base: Vec<[u64; HOSTS_MAX]>,
    cuts: Vec<faults::ClientCut>,
    /// The register in use, by database and shard.
    registers: BTreeMap<(u8, &'static str), i64>,
    /// The register histories for the linearizability check.
    pub(super) histories: Histories,
    /// Keys whose insertion definitely failed.
    refused: BTreeSet<i64>,
    /// The shard that sent the reply currently being delivered to a client.
    told_by: Option<ShardId>,
}

impl Failover {
    /// Creates the failover clients of a plan, if it has any.
    #[must_use]
    pub fn of(plan: &Plan) -> Option<Self> {
        let drawn = plan.failover.clone()?;
        let mut dice = Dice::new(plan.seed ^ 0xc11e, Stream::Failover);
        let mut base = Vec::new();
        let mut apps = Vec::new();
        for app in &drawn.apps {
            let mut delays = [0; HOSTS_MAX];
            for delay in &mut delays {
                let (low, high) = (plan.network.delay_min_us, plan.network.delay_max_us);
                *delay = dice.between(low, high) * 1_000;
            }
            base.push(delays);
            apps.push(App {
                plan: app.clone(),
                machine: None,
                clock: Clock::new(dice.below(1 << 50), app.drift_ppm),
                generation: 0,
                jumped: 0,
                due: None,
                open: BTreeMap::new(),
                lines: BTreeMap::new(),
                told_gone: BTreeSet::new(),
                named: BTreeMap::new(),
                had_session: false,
                lacks_table: true,
                read: None,
                used: None,
                layouts: LayoutsSeen::default(),
                guarantees: Guarantees::default(),
                in_vain: 0,
                at_rest: match app.stranger {
                    true => Ok(()),
                    false => Err("no request has completed yet".to_owned()),
                },
            });
        }
        let hosts = plan.hosts.len();
        Some(Self {
            plan: drawn,
            dice,
            apps,
            lines: BTreeMap::new(),
            last: 0,
            ends: (0..hosts).map(|_| server::HostEnd::default()).collect(),
            asked: BTreeMap::new(),
            base,
            cuts: Vec::new(),
            registers: BTreeMap::new(),
            histories: Histories::default(),
            refused: BTreeSet::new(),
            told_by: None,
        })
    }

    /// The hash of all random draws so far.
    pub(super) fn draws(&self) -> u64 {
        self.dice.hash()
    }

    fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Returns a unique key or value, disjoint from those of direct clients.
    fn unique(&mut self) -> i64 {
        (1 << 40) + i64::try_from(self.next()).unwrap_or(i64::MAX >> 2)
    }
}

impl World {
    /// Schedules the start of each client and the first client fault.
    pub(super) fn begin_failover(&mut self) {
        let Some(failover) = &mut self.failover else { return };
        let starts: Vec<u64> = failover.apps.iter().map(|app| app.plan.start_at).collect();
        let fault = (failover.plan.fault_every_ms > 0)
            .then(|| 1 + failover.dice.tailed(failover.plan.fault_every_ms * MS));
        for (app, at) in starts.into_iter().enumerate() {
            self.queue.push(at, What::Failover(Happening::Start(app)));
        }
        if let Some(at) = fault {
            self.queue.push(at, What::Failover(Happening::Fault));
        }
    }

    pub(super) fn failover(&mut self, happening: Happening) -> Verdict {
        match happening {
            Happening::Start(app) => self.start_app(app),
            Happening::Turn(app) => self.turn(app),
            Happening::Timer { app, generation } => {
                let Some(held) = self.failover.as_mut().and_then(|f| f.apps.get_mut(app)) else {
                    return Ok(());
                };
                if held.generation != generation {
                    return Ok(());
                }
                held.due = None;
                self.tell_client(app, Input::Timer)
            }
            Happening::Knock(line) => self.knock_of_client(line),
            Happening::AtHost(line, message, mark) => self.at_host(line, *message, mark),
            Happening::AtClient { line, app, id, message, mark } => {
                self.at_client(line, (app, id), (*message, mark))
            }
            Happening::Gone(line) => self.line_gone(line),
            Happening::HungUp(line) => {
                self.hung_up(line);
                Ok(())
            }
            Happening::Again(line, to_host) => {
                self.try_line_again(line, to_host);
                Ok(())
            }
            Happening::Fault => {
                self.client_fault();
                Ok(())
            }
            Happening::Heal(cut) => {
                if let Some(failover) = &mut self.failover {
                    failover.cuts.retain(|held| held.number != cut);
                }
                Ok(())
            }
        }
    }

    fn start_app(&mut self, which: usize) -> Verdict {
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let mut seed = [0; 32];
        for word in seed.chunks_mut(8) {
            word.copy_from_slice(&failover.dice.bits().to_le_bytes());
        }
        let app = &mut failover.apps[which];
        let plan = &app.plan;
        let seeds = plan.seeds.iter().map(|host| wire::client_address(*host)).collect();
        let config = ClientConfig {
            strategy: plan.strategy,
            data_center: plan.data_center.map(str::to_owned),
            requests_max: plan.requests_max,
            ping: plan.ping,
            silence: plan.silence,
            stagger: plan.silence / 5,
            retry_max: plan.retry_max,
            ..ClientConfig::new(seeds)
        };
        app.machine = Some(Client::new(config, seed, app.clock.local(self.now)));
        let first = failover.dice.tailed(failover.apps[which].plan.every_ms * MS);
        tell!(self, Told::In(Lane::Failover(which), Kind::Clients), "client {which} starts");
        self.queue.push(self.now + first, What::Failover(Happening::Turn(which)));
        self.settle_client(which)
    }

    /// Delivers an input to a client's state machine and executes its outputs.
    fn tell_client(&mut self, which: usize, input: Input) -> Verdict {
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let app = &mut failover.apps[which];
        let local = app.clock.local(self.now);
        let Some(machine) = app.machine.as_mut() else { return Ok(()) };
        machine.handle(local, input);
        self.print.word(0x700 + which as u64);
        self.settle_client(which)
    }

    fn settle_client(&mut self, which: usize) -> Verdict {
        let mut outputs = 0;
        loop {
            let machine = self.failover.as_mut().and_then(|f| f.apps[which].machine.as_mut());
            let Some(output) = machine.and_then(Client::poll_output) else { break };
            outputs += 1;
            self.carry_out_of_client(which, output)?;
        }
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let bound = 4 * failover.apps[which].plan.requests_max + 64;
        if outputs > bound {
            let detail = format!("client {which} produces {outputs} outputs for one input");
            return Err(Violation::new("queue-unbounded", detail));
        }
        self.client_is_bounded(which)?;
        self.set_client_timer(which);
        Ok(())
    }

    fn set_client_timer(&mut self, which: usize) {
        let Some(failover) = &mut self.failover else { return };
        let app = &mut failover.apps[which];
        let due = app.machine.as_ref().and_then(Client::next_timeout);
        let due = due.map(|local| app.clock.world(local).max(self.now));
        let late = |at: u64| at.saturating_add(self.plan.clocks.lateness(at));
        let due = due.filter(|at| *at < u64::MAX / 2).map(late);
        if due == app.due {
            return;
        }
        app.due = due;
        app.generation += 1;
        if let Some(at) = due {
            let generation = app.generation;
            self.queue.push(at, What::Failover(Happening::Timer { app: which, generation }));
        }
    }

    /// Checks that a client's internal queues are bounded and that it tracks exactly the
    /// application's pending requests.
    fn client_is_bounded(&self, which: usize) -> Verdict {
        let Some(failover) = &self.failover else { return Ok(()) };
        let app = &failover.apps[which];
        let Some(machine) = &app.machine else { return Ok(()) };
        let held = machine.held();
        let most = app.plan.requests_max;
        let bounds = [
            ("requests", held.requests, most),
            ("requests in flight", held.flights, most + 8),
            ("queued requests", held.ready, most),
            ("connections", held.connections, HOSTS_MAX + 8),
            ("known addresses", held.addresses, 3 * HOSTS_MAX),
            ("sessions", held.sessions, 3 * most + 8),
        ];
        match bounds.iter().find(|(_, length, bound)| length > bound) {
            None if app.open.len() == held.requests => Ok(()),
            None => {
                let detail = format!(
                    "client {which} tracks {} requests, but its application is waiting for {}",
                    held.requests,
                    app.open.len()
                );
                Err(Violation::new("request-unanswered", detail))
            }
            Some((what, length, bound)) => {
                let detail =
                    format!("client {which} has {length} {what}, but the limit is {bound}");
                Err(Violation::new("queue-unbounded", detail))
            }
        }
    }

    fn carry_out_of_client(&mut self, which: usize, output: Output) -> Verdict {
        match output {
            Output::Dial(id, address) => {
                tell!(
                    self,
                    Told::In(Lane::Failover(which), Kind::Clients),
                    "client {which} dials {address} as connection {}",
                    id.0
                );
                self.dial_of_client(which, id, address);
                Ok(())
            }
            Output::Send(id, message) => {
                self.note_sent(which, id, &message)?;
                self.send_to_host(which, id, message);
                Ok(())
            }
            Output::Close(id) => {
                tell!(
                    self,
                    Told::In(Lane::Failover(which), Kind::Clients),
                    "client {which} closes connection {}",
                    id.0
                );
                self.close_of_client(which, id);
                Ok(())
            }
            Output::Answer(ticket, answer) => self.app_answered(which, ticket, &answer),
            Output::Event(Event::Using(node)) => {
                tell!(
                    self,
                    Told::In(Lane::Failover(which), Kind::Clients),
                    "client {which} uses {node:?}"
                );
                let Some(failover) = &mut self.failover else { return Ok(()) };
                let app = &mut failover.apps[which];
                if node.is_some() && app.used.is_some() && app.used != node {
                    self.counts.add(Count::ClientSwitches);
                }
                app.used = node.or(app.used);
                Ok(())
            }
            Output::Event(Event::Refused { reason, .. }) => {
                let Some(failover) = &self.failover else { return Ok(()) };
                if failover.apps[which].plan.stranger {
                    self.counts.add(Count::StrangersRefused);
                    return Ok(());
                }
                let detail = format!("client {which} has a valid user but was refused: {reason}");
                Err(Violation::new("client-refused", detail))
            }
            Output::Event(Event::Copies(copies)) => {
                tell!(
                    self,
                    Told::In(Lane::Failover(which), Kind::Clients),
                    "client {which} learns copy statuses {copies:?}"
                );
                self.counts.add(Count::ClientCopies);
                Ok(())
            }
            Output::Event(Event::Layout(layout)) => {
                tell!(
                    self,
                    Told::In(Lane::Failover(which), Kind::Clients),
                    "client {which} learns layout version {} of {:?}",
                    layout.version,
                    layout.cluster
                );
                self.counts.add(Count::ClientLayouts);
                let Some(failover) = &mut self.failover else { return Ok(()) };
                failover.apps[which].layouts.sees(&layout)?;
                self.checks.layout_is_true(&layout)
            }
        }
    }

    /// Checks and records a session request that a client sends, for the exactly-once checks.
    fn note_sent(&mut self, which: usize, id: ConnectionId, message: &ToServer) -> Verdict {
        let ToServer::Sql { id: number, kind, transaction, .. } = message else { return Ok(()) };
        tell!(
            self,
            Told::In(Lane::Failover(which), Kind::Clients),
            "client {which} sends {number} on connection {}: {kind:?} {transaction:?}",
            id.0
        );
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let app = &mut failover.apps[which];
        let once = match kind {
            SqlKind::Once(once) | SqlKind::Finish(_, Some(once)) => once,
            SqlKind::OpenSession => {
                if std::mem::replace(&mut app.had_session, true) {
                    self.counts.add(Count::ClientSessionsAgain);
                }
                return Ok(());
            }
            _ => return Ok(()),
        };
        let asking = app.open.values_mut().find(|asking| match (kind, &asking.steps) {
            (SqlKind::Finish(of, _), Some(steps)) => steps.transaction == Some(*of),
            (SqlKind::Finish(..), None) | (_, Some(_)) => false,
            (_, None) => asking.statements == transaction.statements,
        });
        let Some(asking) = asking else {
            let detail = format!(
                "client {which} sends {message:?}, which matches no pending application request"
            );
            return Err(Violation::new("sent-without-request", detail));
        };
        let name = (once.cluster, once.log, once.session, once.sequence);
        let first = app.named.entry(name).or_insert((asking.operation, id));
        if first.0 != asking.operation {
            let detail =
                format!("client {which} reuses {name:?} for a different request: {message:?}");
            return Err(Violation::new("sequence-used-twice", detail));
        }
        if first.1 != id {
            self.counts.add(Count::ClientReplays);
        }
        let meant = Meant { operation: asking.operation, adds: asking.adds };
        let ledger = self.checks.ledger_of(once.cluster, once.log);
        ledger.content.sessions.sends(
            (once.session.key(), once.sequence),
            meant,
            once.acknowledged,
        );
        Ok(())
    }
}
