//! Runs a cluster in memory: nodes discover each other, admit a newcomer, and leave in both ways.
//! The program also keeps a small value of its own, a [`Banner`], in the cluster's configuration.
//!
//! Run it with `cargo run -p quorate-cluster --example lifecycle`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_cluster::configuration::{
    AutoRemove, ConfigCommand, Configuration, HostRules, HostValue, OperatorChange, Registration,
    Rejection, ServerStatus,
};
use quorate_cluster::raft::ids::{CommandId, LinkId, NodeId};
use quorate_cluster::raft::storage::Recovered;
use quorate_cluster::raft::time::Time;
use quorate_cluster::raft::version::ClusterVersion;
use quorate_cluster::{Cluster, ClusterOptions, Command, DialError, Input, Output, State};

/// The rules for this program's own part of the configuration: one short text that all servers
/// show.
#[derive(Debug)]
struct Banner;

impl Banner {
    /// The command that replaces the text. Applying it twice does no harm, so it may be sent again.
    fn set(text: &str) -> Command {
        let (host_command, needs) = (HostValue::new(&text), ClusterVersion::FIRST);
        Command::Change(ConfigCommand::Host { host_command, needs, is_repeatable: true }.into())
    }

    fn of(config: &Configuration) -> Option<&String> {
        config.host_state.as_ref()?.get()
    }
}

impl HostRules for Banner {
    fn apply(
        &self,
        config: &Configuration,
        command: &ConfigCommand,
    ) -> Result<Option<HostValue>, Rejection> {
        let ConfigCommand::Host { host_command, .. } = command else {
            return Ok(config.host_state.clone());
        };
        let text: &String = host_command.get().ok_or(Rejection::Unreadable)?;
        if text.len() > 20 {
            return Err(Rejection::Host {
                host_rejection: HostValue::new(&"the banner is too long"),
            });
        }
        Ok(Some(HostValue::new(text)))
    }
}

/// A network and disks that take no time. A node is known by its port.
#[derive(Default)]
struct World {
    now: Time,
    nodes: BTreeMap<u16, Cluster>,
    /// The ports at the two ends of each link, by link id.
    links: Vec<[u16; 2]>,
    inputs: VecDeque<(u16, Input)>,
}

impl World {
    fn start(&mut self, name: &str, port: u16) {
        let mut options = ClusterOptions::loopback("demo", port);
        options.name = Some(name.to_owned());
        // Servers are static by default.
        options.defaults.new_node_strategy = Registration::Dynamic;
        options.defaults.auto_remove = AutoRemove::Immediately;
        let (disk, seed) = (Recovered::fresh(NodeId(port.into())), [port.to_le_bytes()[0]; 32]);
        let mut node = Cluster::new(options, &Banner, disk, seed, self.now);
        node.complete_turn();
        self.nodes.insert(port, node);
        self.drain(port);
    }

    /// Executes the outputs of a node, as a real driver does with sockets and files.
    fn drain(&mut self, port: u16) {
        while let Some(output) = self.nodes.get_mut(&port).and_then(Cluster::poll_output) {
            let other_end = |link: LinkId| {
                let [a, b] = self.links[usize::try_from(link.0).expect("ids are indexes")];
                if a == port { b } else { a }
            };
            let inputs = match output {
                Output::Persist { id, .. } => vec![(port, Input::Persisted { id })],
                Output::ProbeStorage => vec![(port, Input::StorageProbed)],
                Output::Datagram(bytes) => {
                    let input = Input::Datagram { from: ([127, 0, 0, 1], port).into(), bytes };
                    let others = self.nodes.keys().filter(|other| **other != port);
                    others.map(|other| (*other, input.clone())).collect()
                }
                Output::Dial(addr) if self.nodes.contains_key(&addr.port()) => {
                    let link = LinkId(self.links.len() as u64);
                    self.links.push([port, addr.port()]);
                    let up = |at, peer: u16, dialed| {
                        let peer = NodeId(peer.into());
                        (at, Input::LinkUp { link, peer, dialed, same_host: true })
                    };
                    vec![up(port, addr.port(), Some(addr)), up(addr.port(), port, None)]
                }
                Output::Dial(addr) => {
                    vec![(port, Input::DialFailed { addr, error: DialError::Unreachable })]
                }
                Output::Packet(link, bytes) => {
                    vec![(other_end(link), Input::Packet { link, bytes })]
                }
                Output::Close(link) => vec![(other_end(link), Input::LinkDown { link })],
                _ => Vec::new(),
            };
            self.inputs.extend(inputs);
        }
    }

    /// Delivers inputs and fires timers until every running node has the `expected` servers.
    fn expect(&mut self, what: &str, expected: &str) {
        let deadline = self.now + Duration::from_secs(30);
        while !self.running().all(|node| servers(node) == expected) {
            assert!(self.now < deadline, "{what}: expected {expected}");
            let (port, input) = self.inputs.pop_front().unwrap_or_else(|| {
                let timers = self.nodes.iter().filter_map(|(p, n)| Some((n.next_timeout()?, *p)));
                let (due, port) = timers.min().expect("a node is running");
                self.now = self.now.max(due);
                (port, Input::Timer)
            });
            if let Some(node) = self.nodes.get_mut(&port) {
                node.handle(self.now, input, &mut ());
                node.complete_turn();
                self.drain(port);
            }
        }
        println!("{:5.1} s  {what:<42} {expected}", self.now.since(Time::ZERO).as_secs_f64());
    }

    fn running(&self) -> impl Iterator<Item = &Cluster> {
        self.nodes
            .values()
            .filter(|node| !matches!(node.view().state, State::Leaving | State::Left))
    }

    fn command(&mut self, port: u16, command: Command) {
        self.inputs.push_back((port, Input::Command { id: CommandId(1), command }));
    }
}

/// The servers in the configuration of `node`, and its banner: `a b(static) c(static, away) "hi"`.
fn servers(node: &Cluster) -> String {
    let servers = node.view().cluster_config.into_iter().flat_map(|config| config.servers.values());
    let described = servers.map(|server| match (server.registration, server.status) {
        (Registration::Dynamic, _) => server.name.clone(),
        (Registration::Static, ServerStatus::Online) => format!("{}(static)", server.name),
        (Registration::Static, ServerStatus::Away) => format!("{}(static, away)", server.name),
    });
    let banner = node.view().cluster_config.and_then(|config| Banner::of(config));
    Vec::from_iter(described.chain(banner.map(|text| format!("{text:?}")))).join(" ")
}

fn main() {
    println!("{:<51} members (dynamic unless marked)", "simulated time and event");
    let mut world = World::default();
    for (name, port) in [("a", 1), ("b", 2), ("c", 3)] {
        world.start(name, port);
    }
    world.expect("three nodes discover each other", "a b c");

    world.start("d", 4);
    world.expect("a fourth joins", "a b c d");

    let change = OperatorChange::Registration(Registration::Static);
    world.command(1, Command::ChangeServer { server: "b".to_owned(), change });
    world.expect("an operator registers b as static", "a b(static) c d");

    world.nodes.remove(&3);
    world.expect("c is unreachable, and is removed", "a b(static) d");

    world.nodes.remove(&2);
    world.expect("b is unreachable, and is kept", "a b(static, away) d");

    world.command(4, Banner::set("hello"));
    world.expect("d sets the program's own banner", r#"a b(static, away) d "hello""#);

    world.start("e", 5);
    world.expect("a fifth joins, and learns the banner", r#"a b(static, away) d e "hello""#);

    world.command(5, Command::Stop);
    world.expect("e shuts down, and is removed at once", r#"a b(static, away) d "hello""#);
}

#[test]
fn unreachable_dynamic_server_is_removed_and_static_server_is_kept() {
    main();
}
