//! Tests with two simulated hosts: network namespaces connected by a veth pair.
//!
//! They require root and the `ip` command. If run without them, they fail rather than pass
//! silently.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nix::sched::{CloneFlags, setns};
use quorate_cluster::DialError;
use quorate_raft::ids::NodeId;
use tokio::runtime::Builder;
use tokio::sync::mpsc;

use super::{Peer, TEST_TIMEOUT, credentials};
use crate::{MulticastConfig, NetConfig, NetEvent, NetLimits, NetNotice, Transport};

const A: &str = "10.77.0.1";
const B: &str = "10.77.0.2";

fn ip(arguments: &str) {
    let output = Command::new("ip").args(arguments.split_whitespace()).output();
    let output = output.expect("the tests need the `ip` command (iproute2)");
    let stderr = String::from_utf8_lossy(&output.stderr);
    let hint = "the tests need network namespaces (run as root)";
    assert!(output.status.success(), "`ip {arguments}` failed, and {hint}: {stderr}");
}

/// Two network namespaces connected by a veth pair.
struct VethPair {
    name: String,
}

impl VethPair {
    fn new(test: &str) -> Self {
        let wire = Self { name: format!("qn{}{test}", std::process::id()) };
        for host in [wire.a(), wire.b()] {
            ip(&format!("netns add {host}"));
            ip(&format!("-n {host} link set lo up"));
        }
        wire.plug();
        wire
    }

    fn a(&self) -> String {
        format!("{}a", self.name)
    }

    fn b(&self) -> String {
        format!("{}b", self.name)
    }

    /// Creates the veth pair, assigns the addresses and brings both ends up.
    fn plug(&self) {
        let (a, b) = (self.a(), self.b());
        ip(&format!("link add eth0 netns {a} type veth peer name eth0 netns {b}"));
        for (host, address) in [(&a, A), (&b, B)] {
            ip(&format!("-n {host} address add {address}/24 dev eth0"));
            ip(&format!("-n {host} link set eth0 up"));
        }
    }

    /// Deletes the veth pair.
    fn unplug(&self) {
        ip(&format!("-n {} link delete eth0", self.a()));
    }
}

impl Drop for VethPair {
    fn drop(&mut self) {
        for host in [self.a(), self.b()] {
            let _ = Command::new("ip").args(["netns", "delete", &host]).output();
        }
    }
}

/// A transport on a dedicated thread inside a namespace. It multicasts ten times per second and
/// forwards its events.
struct Remote {
    events: Receiver<NetEvent>,
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

fn config() -> NetConfig {
    let poll_interval = Duration::from_millis(100);
    let multicast = Some(MulticastConfig { poll_interval, ttl: 1, ..Default::default() });
    NetConfig { multicast, port_auto_increment: false, ..NetConfig::new(credentials()) }
}

impl Remote {
    fn start(namespace: String, node: u128, config: NetConfig) -> Self {
        let (events, receiver) = channel();
        let (stop, stopped) = channel();
        let thread = spawn_in(namespace, run_node(node, config, events, stopped));
        Self { events: receiver, stop: Some(stop), thread: Some(thread) }
    }

    /// Waits for an event that satisfies `matches`.
    fn wait_for(&self, description: &str, matches: impl Fn(&NetEvent) -> bool) {
        let deadline = Instant::now() + TEST_TIMEOUT;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let event = self.events.recv_timeout(remaining);
            if matches(&event.unwrap_or_else(|e| panic!("waiting for {description}: {e}"))) {
                return;
            }
        }
    }

    fn expect_datagram_from(&self, host: &str) {
        let expected: IpAddr = host.parse().unwrap();
        self.wait_for(
            &format!("a datagram from {host}"),
            |event| matches!(event, NetEvent::Datagram { from, .. } if from.ip() == expected),
        );
    }

    /// Discards all events received so far.
    fn drain_events(&self) {
        while self.events.try_recv().is_ok() {}
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        drop(self.stop.take());
        let joined = self.thread.take().map(JoinHandle::join);
        assert!(
            thread::panicking() || matches!(joined, Some(Ok(()))),
            "the node's thread panicked"
        );
    }
}

/// Runs `task` in a namespace. The runtime is single-threaded, so all sockets are created there.
fn spawn_in(namespace: String, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    thread::spawn(move || {
        let file = File::open(format!("/run/netns/{namespace}")).expect("the namespace exists");
        setns(file, CloneFlags::CLONE_NEWNET).expect("root may enter a namespace");
        Builder::new_current_thread().enable_all().build().unwrap().block_on(task);
    })
}

async fn run_node(node: u128, config: NetConfig, events: Sender<NetEvent>, stopped: Receiver<()>) {
    let (sender, mut receiver) = mpsc::channel(256);
    let net = Transport::start(config, NodeId(node), sender).unwrap();
    let mut tick = tokio::time::interval(Duration::from_millis(100));
    while !matches!(stopped.try_recv(), Err(std::sync::mpsc::TryRecvError::Disconnected)) {
        tokio::select! {
            event = receiver.recv() => drop(events.send(event.unwrap())),
            _ = tick.tick() => net.multicast(&Bytes::from(format!("node {node}"))),
        }
    }
    net.shutdown().await;
}

#[test]
#[ignore = "needs root; run by tests/system.sh"]
fn multicast_resumes_after_an_interface_is_down_or_recreated() {
    let wire = VethPair::new("m");
    let a = Remote::start(wire.a(), 1, config());
    let b = Remote::start(wire.b(), 2, config());
    a.expect_datagram_from(B);
    b.expect_datagram_from(A);

    ip(&format!("-n {} link set eth0 down", wire.a()));
    let is_down = |e: &NetEvent| matches!(e, NetEvent::Notice(NetNotice::InterfaceDown { .. }));
    a.wait_for("the interface to go down", is_down);
    ip(&format!("-n {} link set eth0 up", wire.a()));
    a.expect_datagram_from(B);
    b.drain_events();
    b.expect_datagram_from(A);

    wire.unplug();
    a.wait_for("the interface to go down", is_down);
    a.drain_events();
    b.drain_events();
    wire.plug();
    a.expect_datagram_from(B);
    b.expect_datagram_from(A);
}

#[test]
#[ignore = "needs root; run by tests/system.sh"]
fn interface_that_flaps_between_polls_is_rejoined() {
    let wire = VethPair::new("q");
    let a = Remote::start(wire.a(), 1, config());
    let b = Remote::start(wire.b(), 2, config());
    let ip_on_a = |command: &str| ip(&format!("-n {} {command}", wire.a()));
    for round in 0..6 {
        a.expect_datagram_from(B);
        b.expect_datagram_from(A);
        match round % 3 {
            0 => {
                wire.unplug();
                wire.plug();
            }
            1 => {
                ip_on_a("link set eth0 down");
                ip_on_a("link set eth0 up");
            }
            _ => {
                ip_on_a(&format!("address delete {A}/24 dev eth0"));
                ip_on_a(&format!("address add {A}/24 dev eth0"));
            }
        }
        a.drain_events();
        b.drain_events();
    }
    a.expect_datagram_from(B);
    b.expect_datagram_from(A);
}

#[test]
#[ignore = "needs root; run by tests/system.sh"]
fn interface_added_after_startup_is_joined() {
    let wire = VethPair::new("l");
    wire.unplug();
    let a = Remote::start(wire.a(), 1, config());
    wire.plug();
    let b = Remote::start(wire.b(), 2, config());
    a.expect_datagram_from(B);
    b.expect_datagram_from(A);
}

#[test]
#[ignore = "needs root; run by tests/system.sh"]
fn wildcard_bind_advertises_the_reachable_address() {
    let wire = VethPair::new("d");
    let acceptor = spawn_in(wire.a(), async {
        let mut peer = Peer::start(config(), 1);
        assert_eq!(peer.net.advertised_addr().to_string(), format!("{A}:2434"));
        loop {
            if let NetEvent::LinkUp { peer: other, .. } = peer.event().await {
                assert_eq!(other, NodeId(2));
                return peer.net.shutdown().await;
            }
        }
    });
    spawn_in(wire.b(), dial_until_linked((Ipv4Addr::new(10, 77, 0, 1), 2434).into()))
        .join()
        .unwrap();
    acceptor.join().unwrap();
}

async fn dial_until_linked(to: std::net::SocketAddr) {
    let mut peer = Peer::start(config(), 2);
    loop {
        peer.net.dial(to);
        let answer = loop {
            match peer.event().await {
                NetEvent::Datagram { .. } | NetEvent::Notice(_) => {}
                answer => break answer,
            }
        };
        if let NetEvent::LinkUp { peer: other, dialed, .. } = answer {
            return assert_eq!((other, dialed), (NodeId(1), Some(to)));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
#[ignore = "needs root; run by tests/system.sh"]
fn absent_host_is_unreachable_after_the_connect_timeout() {
    let wire = VethPair::new("t");
    let dialling = spawn_in(wire.a(), async {
        let connect_timeout = Duration::from_millis(50);
        let limits = NetLimits { connect_timeout, ..Default::default() };
        let mut peer = Peer::start(NetConfig { multicast: None, limits, ..config() }, 1);
        let absent = "10.77.0.99:2434".parse().unwrap();
        peer.net.dial(absent);
        assert_eq!(peer.dial_failed().await, (absent, DialError::Unreachable));
    });
    dialling.join().unwrap();
}
