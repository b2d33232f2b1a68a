//! A deterministic network and disks for nodes that host nothing.

use std::collections::VecDeque;

use super::*;

/// The latency of the network, and by default of a disk.
pub(crate) const STEP: Duration = Duration::from_millis(1);
/// The limit on concurrent dials per machine, as with real sockets. Further dials fail immediately.
const DIALS_MAX: usize = 512;

/// A machine, whose disk survives restarts of its process.
pub(crate) struct Machine {
    pub node: Option<Cluster>,
    pub config: ClusterOptions,
    pub host: &'static dyn HostRules,
    pub disk: Recovered,
    pub password: &'static str,
    pub sync_latency: Duration,
    pub events: Vec<Event>,
    pub replies: BTreeMap<CommandId, Result<ConfigVersion, CommandError>>,
    pub stopped: Option<StopReason>,
    /// Batches that are not durable yet, each with the time at which it will be.
    pub unsynced: VecDeque<(Time, Vec<StorageOp>)>,
    /// The number of dials in flight.
    dialing: usize,
    starts: u8,
}

#[derive(Default)]
pub(crate) struct World {
    pub now: Time,
    pub machines: Vec<Machine>,
    /// Inputs by due time and sequence number, each for one start of one machine.
    queue: BTreeMap<(Time, u64), (usize, u8, Input)>,
    sequence: u64,
    links: BTreeMap<LinkId, (usize, usize)>,
    /// The links of nodes that have stopped by themselves, whose last packets still arrive.
    flushed: BTreeMap<LinkId, (usize, usize)>,
    /// One-way partitions: packets from the first machine to the second are dropped.
    pub blocked: BTreeSet<(usize, usize)>,
    /// The time that packets take from the first machine to the second, where that is not one step.
    pub delays: BTreeMap<(usize, usize), Duration>,
    /// Addresses that lead to a machine regardless of what it advertises.
    pub routes: BTreeMap<SocketAddr, usize>,
    /// How long a dial to an unused address takes to fail.
    pub dial_timeout: Duration,
    /// The total number of dials.
    pub dials: usize,
}

impl World {
    pub(crate) fn new() -> Self {
        Self { dial_timeout: STEP, ..Self::default() }
    }

    /// Adds a machine with an empty disk. Ids increase with the index, so the first machine
    /// bootstraps.
    pub(crate) fn add(&mut self, name: &str, defaults: Defaults) -> usize {
        let number = self.machines.len();
        let options = ClusterOptions::loopback("demo", 2434 + u16::try_from(number).unwrap());
        self.machines.push(Machine {
            node: None,
            config: ClusterOptions { name: Some(name.to_owned()), defaults, ..options },
            host: &Secret,
            disk: Recovered::fresh(NodeId((u128::try_from(number).unwrap() + 1) << 96)),
            password: "secret",
            sync_latency: STEP,
            events: Vec::new(),
            replies: BTreeMap::new(),
            stopped: None,
            unsynced: VecDeque::new(),
            dialing: 0,
            starts: 0,
        });
        number
    }

    pub(crate) fn start(&mut self, at: usize) {
        let (now, machine) = (self.now, &mut self[at]);
        (machine.starts, machine.dialing, machine.stopped) = (machine.starts + 1, 0, None);
        let mut seed = [machine.starts; 32];
        seed[0] = u8::try_from(at).unwrap();
        let (options, disk) = (machine.config.clone(), machine.disk.clone());
        machine.node.insert(Cluster::new(options, machine.host, disk, seed, now)).complete_turn();
        self.drain(at);
    }

    /// Kills the process and closes its links. All issued writes survive.
    pub(crate) fn kill(&mut self, at: usize) {
        self.crash(at, usize::MAX);
    }

    /// Kills the process. Only the first `keep` of its unsynced operations survive.
    pub(crate) fn crash(&mut self, at: usize, keep: usize) {
        let Machine { node, disk, unsynced, .. } = &mut self[at];
        unsynced.drain(..).flat_map(|(_, ops)| ops).take(keep).for_each(|op| disk.apply(&op));
        *node = None;
        for link in self.links_of(at).into_keys() {
            self.close(at, link);
        }
    }

    /// Ends the process without closing its links. The packets that it has sent still arrive.
    pub(crate) fn power_off(&mut self, at: usize) {
        self[at].node = None;
    }

    /// Drops all packets between two machines.
    pub(crate) fn cut(&mut self, a: usize, b: usize) {
        self.blocked.extend([(a, b), (b, a)]);
    }

    pub(crate) fn reconnect(&mut self, a: usize, b: usize) {
        self.blocked.retain(|pair| *pair != (a, b) && *pair != (b, a));
    }

    /// Drops all packets from `from` to `to`.
    pub(crate) fn block(&mut self, from: usize, to: usize) {
        self.blocked.insert((from, to));
    }

    pub(crate) fn heal(&mut self) {
        self.blocked.clear();
    }

    /// Closes the links from `at` to `other` without notifying `other`.
    pub(crate) fn forget_link(&mut self, at: usize, other: usize) {
        while let Some(link) = self.link_between(at, other) {
            self.close(other, link);
        }
    }

    pub(crate) fn link_between(&self, one: usize, other: usize) -> Option<LinkId> {
        self.links_of(one).into_iter().find(|(_, peer)| *peer == other).map(|(link, _)| link)
    }

    /// The open links of a machine, each with the machine at its other end.
    fn links_of(&self, at: usize) -> BTreeMap<LinkId, usize> {
        let own = self.links.iter().filter(|(_, (a, b))| *a == at || *b == at);
        own.map(|(link, (a, b))| (*link, a + b - at)).collect()
    }

    fn close(&mut self, at: usize, link: LinkId) {
        if let Some((a, b)) = self.links.remove(&link) {
            self.post(STEP, a + b - at, Input::LinkDown { link });
        }
    }

    pub(crate) fn command(&mut self, at: usize, command: Command) -> CommandId {
        let id = CommandId(self.next_number());
        self.input(at, Input::Command { id, command });
        id
    }

    fn next_number(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    fn post(&mut self, delay: Duration, to: usize, input: Input) {
        let key = (self.now + delay, self.next_number());
        self.queue.insert(key, (to, self[to].starts, input));
    }

    pub(crate) fn node(&self, number: usize) -> &Cluster {
        self.machines[number].node.as_ref().expect("the node is running")
    }

    pub(crate) fn id(&self, number: usize) -> NodeId {
        self.machines[number].disk.identity.node
    }

    pub(crate) fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.queue.first_key_value().is_some_and(|((at, _), _)| *at <= end) {
            self.step();
        }
        self.now = end;
    }

    /// Runs until `condition` holds, for at most `limit`.
    pub(crate) fn until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let end = self.now + limit;
        while !condition(self) {
            if self.queue.first_key_value().is_none_or(|((at, _), _)| *at > end) {
                return false;
            }
            self.step();
        }
        true
    }

    fn step(&mut self) {
        let Some(((due, _), (to, start, input))) = self.queue.pop_first() else { return };
        self.now = self.now.max(due);
        let machine = &mut self.machines[to];
        if machine.starts != start {
            return; // The input was meant for an earlier process.
        }
        let Some(node) = &machine.node else { return };
        match &input {
            // The timer was rescheduled.
            Input::Timer if node.next_timeout().is_none_or(|due| due > self.now) => return,
            Input::Persisted { .. } => {
                let ops = machine.unsynced.pop_front().into_iter().flat_map(|(_, ops)| ops);
                ops.for_each(|op| machine.disk.apply(&op));
            }
            Input::DialFailed { .. } | Input::LinkUp { dialed: Some(_), .. } => {
                machine.dialing -= 1
            }
            Input::Packet { link, .. } => {
                let ends = self.links.get(link).or(self.flushed.get(link));
                if ends.is_none_or(|(a, b)| self.blocked.contains(&(a + b - to, to))) {
                    return;
                }
            }
            _ => {}
        }
        self.input(to, input);
    }

    pub(crate) fn input(&mut self, at: usize, input: Input) {
        if let Some(node) = &mut self.machines[at].node {
            node.handle(self.now, input, &mut ());
            node.complete_turn();
        }
        self.drain(at);
    }

    fn drain(&mut self, at: usize) {
        while let Some(output) = self[at].node.as_mut().and_then(Cluster::poll_output) {
            self.execute(at, output);
        }
        if let Some(due) = self[at].node.as_ref().and_then(Cluster::next_timeout) {
            self.post(due.since(self.now), at, Input::Timer);
        }
    }

    fn execute(&mut self, at: usize, output: Output) {
        match output {
            Output::Notice(_) => {}
            Output::Persist { id, ops } => {
                let earlier = self[at].unsynced.back().map_or(Time::ZERO, |(due, _)| *due);
                let due = earlier.max(self.now + self[at].sync_latency);
                self[at].unsynced.push_back((due, ops));
                self.post(due.since(self.now), at, Input::Persisted { id });
            }
            Output::ProbeStorage => self.post(self[at].sync_latency, at, Input::StorageProbed),
            Output::Datagram(bytes) => {
                let input = Input::Datagram { from: self.address_of(at), bytes };
                for other in 0..self.machines.len() {
                    if other != at && !self.blocked.contains(&(at, other)) {
                        self.post(STEP, other, input.clone());
                    }
                }
            }
            Output::Dial(addr) => self.dial(at, addr),
            Output::Close(link) => self.close(at, link),
            Output::Packet(link, bytes) => {
                if let Some((a, b)) = self.links.get(&link).copied() {
                    let to = a + b - at;
                    let delay = self.delays.get(&(at, to)).copied().unwrap_or(STEP);
                    self.post(delay, to, Input::Packet { link, bytes });
                }
            }
            Output::Reply(id, reply) => _ = self[at].replies.insert(id, reply),
            Output::Event(event) => self[at].events.push(event),
            Output::Stop(reason) => {
                let next = self[at].node.as_mut().and_then(Cluster::poll_output);
                assert!(next.is_none(), "a stop is the last output");
                self[at].stopped = Some(reason);
                let own = self.links_of(at).into_iter();
                self.flushed.extend(own.map(|(link, other)| (link, (at, other))));
                self.kill(at);
            }
            Output::CheckSpace(_) | Output::Outline { .. } | Output::Compare { .. } => {
                unreachable!("no replicas")
            }
        }
    }

    /// The address at which other machines see this one.
    fn address_of(&self, number: usize) -> SocketAddr {
        let route = self.routes.iter().find(|(_, to)| **to == number);
        route.map_or(self.machines[number].config.addresses.node, |(addr, _)| *addr)
    }

    fn dial(&mut self, at: usize, addr: SocketAddr) {
        self.dials += 1;
        self[at].dialing += 1;
        let failed = |error| Input::DialFailed { addr, error };
        if self[at].dialing > DIALS_MAX {
            return self.post(STEP, at, failed(DialError::Unreachable));
        }
        let advertised = || self.machines.iter().position(|m| m.config.addresses.node == addr);
        let reached = self.routes.get(&addr).copied().or_else(advertised).filter(|&other| {
            let is_blocked = [(at, other), (other, at)].iter().any(|it| self.blocked.contains(it));
            self[other].node.is_some() && !is_blocked
        });
        let Some(other) = reached else {
            return self.post(self.dial_timeout, at, failed(DialError::Unreachable));
        };
        if other == at {
            return self.post(STEP, at, failed(DialError::Myself));
        }
        let (local, remote) = (&self[at], &self[other]);
        if (local.password, &local.config.group) != (remote.password, &remote.config.group) {
            self.post(STEP, at, failed(DialError::Refused));
            return self.post(STEP, other, Input::PeerRefused { from: self.address_of(at) });
        }
        let same_host = local.config.addresses.node.ip() == remote.config.addresses.node.ip();
        let link = LinkId(self.next_number());
        self.links.insert(link, (at, other));
        for (end, peer, dialed) in [(at, other, Some(addr)), (other, at, None)] {
            self.post(STEP, end, Input::LinkUp { link, peer: self.id(peer), dialed, same_host });
        }
    }

    /// Whether all machines in `numbers` are members with the same configuration and a leader, and
    /// the voters are exactly the masters.
    pub(crate) fn has_converged(&self, numbers: &[usize]) -> bool {
        let Some(first) = numbers.first() else { return true };
        let Some(config) = self.machines[*first].node.as_ref().and_then(|n| n.configuration())
        else {
            return false;
        };
        numbers.iter().all(|number| {
            self.machines[*number].node.as_ref().is_some_and(|node| {
                let raft = node.view().raft;
                node.state() == State::Member
                    && node.configuration() == Some(config)
                    && config.servers.contains_key(&node.id())
                    && raft.is_some_and(|raft| {
                        let masters = config.masters().map(|(id, _)| id);
                        !raft.membership().is_joint()
                            && raft.membership().incoming.voters == masters.collect()
                            && raft.leader().is_some()
                    })
            })
        })
    }
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for Machine { node, config, events, .. } in &self.machines {
            let state = node.as_ref().map(|node| (node.state(), node.no_quorum()));
            writeln!(f, "{:?}: {state:?}\n{events:?}\n", config.name)?;
        }
        Ok(())
    }
}
