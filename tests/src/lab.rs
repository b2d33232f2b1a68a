//! The test environment: network namespaces, a virtual network between them, and the nodes that run
//! in them.

use std::fs;
use std::io::Write;
use std::net::{TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use crate::binary::quorate;
use crate::cli;
use crate::net::{Namespace, free_port};
use crate::node::Node;
use crate::view::View;
use crate::wait::eventually;
use crate::watchdog::Watchdog;

/// The timeout for a cluster to converge, sized for a machine that is busy with other tests.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(40);

/// An environment in which nodes run. Dropping it removes its namespaces and files.
///
/// Hosts are numbered from 1.
#[derive(Debug)]
pub struct Lab {
    dir: TempDir,
    hosts: Vec<Arc<Namespace>>,
    /// The namespace that holds the bridges. `None` for a single-host lab.
    switch: Option<Namespace>,
    watchdog: Option<Watchdog>,
}

impl Lab {
    /// Runs nodes on this machine's loopback interface, without root. They use their own group
    /// and ports, so they never meet other nodes on the machine.
    #[must_use]
    pub fn unprivileged() -> Self {
        Self::from_hosts(vec![Arc::new(Namespace::current())], None)
    }

    /// Creates one isolated host with only a loopback interface. Its nodes differ by port and
    /// directory.
    #[must_use]
    pub fn loopback() -> Self {
        Self::from_hosts(vec![Arc::new(Namespace::new())], None)
    }

    /// Creates `count` hosts on one bridged network, with addresses from 10.77.0.1 upwards.
    #[must_use]
    pub fn bridged(count: usize) -> Self {
        Self::bridged_with(count, |_| {})
    }

    /// Like [`Lab::bridged`], but the first interface of every host has the same unroutable
    /// address, 10.0.2.15. This imitates virtual machines whose first network uses NAT.
    #[must_use]
    pub fn bridged_with_nat(count: usize) -> Self {
        Self::bridged_with(count, |host| {
            host.ip(&["link", "add", "nat0", "type", "veth", "peer", "name", "nat1"]);
            host.ip(&["addr", "add", "10.0.2.15/24", "dev", "nat0"]);
            host.ip(&["link", "set", "nat0", "up"]);
            host.ip(&["link", "set", "nat1", "up"]);
        })
    }

    /// Calls `prepare` on each host before connecting it to the bridge.
    fn bridged_with(count: usize, prepare: impl Fn(&Namespace)) -> Self {
        let switch = Namespace::new();
        for bridge in ["br0", "br1"] {
            switch.ip(&["link", "add", bridge, "type", "bridge", "mcast_snooping", "0"]);
            switch.ip(&["link", "set", bridge, "up"]);
        }
        let hosts: Vec<_> = (0..count).map(|_| Arc::new(Namespace::new())).collect();
        for (number, host) in hosts.iter().enumerate() {
            prepare(host);
            let port = format!("v{number}");
            let link = ["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns"];
            switch.ip(&[&link[..], &[host.name.as_str()]].concat());
            switch.ip(&["link", "set", &port, "master", "br0", "up"]);
            host.ip(&["addr", "add", &format!("10.77.0.{}/24", number + 1), "dev", "eth0"]);
            host.ip(&["link", "set", "eth0", "up"]);
            host.ip(&["route", "add", "default", "dev", "eth0"]);
        }
        Self::from_hosts(hosts, Some(switch))
    }

    fn from_hosts(hosts: Vec<Arc<Namespace>>, switch: Option<Namespace>) -> Self {
        let dir = TempDir::new().expect("a scratch directory");
        let watchdog = Some(Watchdog::with_logs(dir.path()));
        Self { dir, hosts, switch, watchdog }
    }

    /// Lifts the time limit of a test, for a run that limits its own time.
    #[must_use]
    pub fn without_time_limit(mut self) -> Self {
        self.watchdog = None;
        self
    }

    /// Defines `count` nodes named `n1`, `n2`, … without a configuration file: all on the loopback
    /// address in a single-host lab, otherwise one per host. Does not start them.
    #[must_use]
    pub fn nodes(&self, count: usize) -> Vec<Node> {
        (1..=count).map(|number| self.node(number)).collect()
    }

    /// Like [`Lab::nodes`], with extra `flags` for every node.
    pub fn nodes_with<const N: usize>(&self, count: usize, flags: [&str; N]) -> Vec<Node> {
        (1..=count).map(|number| self.node(number).with(flags)).collect()
    }

    /// Defines the node `n<number>`. In a bridged lab it runs on host `number`.
    #[must_use]
    pub fn node(&self, number: usize) -> Node {
        self.named(&format!("n{number}"), number)
    }

    /// Defines a node called `name`. In a bridged lab it runs on host `number`.
    #[must_use]
    pub fn named(&self, name: &str, number: usize) -> Node {
        let namespace = self.host_namespace(number);
        let bind = if self.switch.is_some() { "::" } else { "127.0.0.1" };
        let mut flags = vec!["--bind".to_owned(), bind.to_owned()];
        if !namespace.isolated {
            let group = blake3::hash(self.dir.path().as_os_str().as_encoded_bytes()).to_hex();
            flags.push(format!("--group={group:.16}"));
            flags
                .extend(["port", "http", "client"].map(|flag| format!("--{flag}={}", free_port())));
        }
        Node::new(name, self.dir.path(), namespace.clone(), flags)
    }

    /// Writes a file in the scratch directory and returns its path as a string, for use in a flag.
    #[must_use]
    pub fn file(&self, name: &str, content: &str) -> String {
        fs::write(self.path(name), content).expect("a file");
        self.path_string(name)
    }

    /// A path in the scratch directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Like [`Lab::path`], as a string for use in a flag.
    pub fn path_string(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    /// Writes a database configuration that makes every joining server dynamic, and returns its
    /// path.
    #[must_use]
    pub fn dynamic_db_config(&self) -> String {
        self.file("dynamic.json", r#"{ "newNodeStrategy": "dynamic" }"#)
    }

    /// Partitions the network: the hosts in `side` reach only each other.
    pub fn partition(&self, side: &[usize]) {
        for number in side {
            self.set_port(*number, &["master", "br1"]);
        }
    }

    /// Runs `ip` with the whitespace-separated `args` on host `number`.
    pub fn ip(&self, number: usize, args: &str) {
        let args: Vec<&str> = args.split_whitespace().collect();
        self.host_namespace(number).ip(&args);
    }

    /// Disconnects host `number` from all other hosts.
    pub fn unplug(&self, number: usize) {
        self.set_port(number, &["nomaster"]);
    }

    /// Attaches every host to the common bridge again, which undoes partitions and unplugging.
    pub fn heal(&self) {
        for number in 1..=self.hosts.len() {
            self.set_port(number, &["master", "br0"]);
        }
    }

    /// Configures the switch port of host `number`. The lab must be bridged.
    pub(crate) fn set_port(&self, number: usize, settings: &[&str]) {
        let switch = self.switch.as_ref().expect("a bridged lab");
        switch.ip(&[&["link", "set", &format!("v{}", number - 1)], settings].concat());
    }

    /// Sends invalid traffic from host `number`: datagrams to the multicast group, and TCP data to
    /// each of `addresses`.
    pub fn send_garbage(&self, number: usize, addresses: &[String]) {
        self.hosts[number - 1].inside(|| {
            let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
            for length in [0, 1, 4, 40, 1_400] {
                let junk = vec![0x51; length];
                let magic = [b"QRT\x01".as_slice(), &junk].concat();
                for datagram in [junk, magic] {
                    let _ = socket.send_to(&datagram, "235.1.1.1:2434").expect("sent");
                }
            }
            for address in addresses {
                for junk in [b"GET / HTTP/1.1\r\n\r\n".to_vec(), vec![0xff; 100_000]] {
                    let mut stream = TcpStream::connect(address).expect("connected");
                    // The node may close the connection at any point.
                    let _ = stream.write_all(&junk);
                }
            }
        });
    }

    fn host_namespace(&self, number: usize) -> &Arc<Namespace> {
        if self.switch.is_some() { &self.hosts[number - 1] } else { &self.hosts[0] }
    }

    /// Runs `work` on a thread in the network namespace of host `number`.
    pub fn inside<T: Send>(&self, number: usize, work: impl FnOnce() -> T + Send) -> T {
        self.host_namespace(number).inside(work)
    }

    /// Runs `work` on a new Tokio runtime on host `number`.
    pub fn run_async<T: Send>(&self, number: usize, work: impl AsyncFnOnce() -> T + Send) -> T {
        self.inside(number, || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(work())
        })
    }

    /// Runs `quorate` with `args` on host `number`. Returns the exit code and the output: standard
    /// output followed by standard error.
    #[must_use]
    pub fn run(&self, number: usize, args: &[&str]) -> (i32, String) {
        let (code, output, errors) = self.run_with(number, args, &[], "");
        (code, output + &errors)
    }

    /// Like [`Lab::run`], with extra environment `variables` and `input` on standard input. Returns
    /// the exit code, standard output and standard error.
    #[must_use]
    pub fn run_with(
        &self,
        number: usize,
        args: &[&str],
        variables: &[(&str, &str)],
        input: &str,
    ) -> (i32, String, String) {
        cli::run(self.command(number, args).envs(variables.iter().copied()), input)
    }

    /// Like [`Lab::run`], for any program.
    #[must_use]
    pub fn run_program(&self, number: usize, program: &Path, args: &[&str]) -> (i32, String) {
        let (code, stdout, stderr) = cli::run(self.program_command(number, program).args(args), "");
        (code, stdout + &stderr)
    }

    /// Builds a command that runs `program` on host `number`. The spawned child's process id is
    /// that of the program itself, so signals reach it.
    #[must_use]
    pub fn program_command(&self, number: usize, program: &Path) -> Command {
        self.host_namespace(number).command(program)
    }

    /// Like [`Lab::program_command`], for `quorate` with `args`.
    #[must_use]
    pub fn command(&self, number: usize, args: &[&str]) -> Command {
        let mut command = self.host_namespace(number).command(quorate());
        command.args(args);
        command
    }

    /// Starts `nodes` and waits until they form a cluster; see [`Lab::await_cluster`].
    #[track_caller]
    pub fn start(&self, nodes: &mut [Node]) -> View {
        nodes.iter_mut().for_each(Node::start);
        self.await_cluster(&*nodes)
    }

    /// Starts a cluster of `count` nodes without extra flags.
    #[track_caller]
    pub fn cluster(&self, count: usize) -> Vec<Node> {
        let mut nodes = self.nodes(count);
        self.start(&mut nodes);
        nodes
    }

    /// Waits until exactly these nodes form one converged cluster (see [`check_converged`]).
    /// Returns the status of the first node.
    #[track_caller]
    pub fn await_cluster<'a>(&self, nodes: impl IntoIterator<Item = &'a Node>) -> View {
        let nodes: Vec<&Node> = nodes.into_iter().collect();
        let names: Vec<&str> = nodes.iter().map(|n| n.name.as_str()).collect();
        eventually(&format!("{names:?} form one cluster"), CONVERGENCE_TIMEOUT, || {
            check_converged(&nodes)
        })
    }

    /// Waits until the status of `node` satisfies `test`, and returns that status.
    #[track_caller]
    pub fn wait_until(&self, node: &Node, description: &str, test: impl Fn(&View) -> bool) -> View {
        eventually(&format!("{}: {description}", node.name), CONVERGENCE_TIMEOUT, || {
            let view = node.view()?;
            if test(&view) { Ok(view) } else { Err(format!("{view:#?}")) }
        })
    }
}

/// Checks that exactly these nodes form one converged cluster: all are `ONLINE`, all masters vote,
/// no membership change is in progress, and all agree on the coordinator and the configuration
/// version. Returns the status of the first node.
///
/// # Errors
/// The status of a node that has not converged, or the error from querying it.
///
/// # Panics
/// If `nodes` is empty.
pub fn check_converged(nodes: &[&Node]) -> Result<View, String> {
    let views = nodes.iter().map(|n| n.view()).collect::<Result<Vec<View>, String>>()?;
    let first = &views[0];
    for view in &views {
        let mut expected: Vec<&str> = nodes.iter().map(|n| n.name.as_str()).collect();
        expected.sort_unstable();
        let converged = view.state == "member"
            && view.with_status("ONLINE") == expected
            && view.servers.len() == expected.len()
            && view.servers.iter().all(|s| s.voter || s.role == "replica")
            // A removed server leaves the list before it loses its vote.
            && view.servers.iter().filter(|s| s.voter).count() == view.quorum.voters as usize
            && view.no_quorum.is_none()
            && !view.quorum.joint
            && view.coordinator.is_some()
            && view.cluster == first.cluster
            && view.version == first.version
            && view.coordinator == first.coordinator;
        if !converged {
            return Err(format!("{view:#?}"));
        }
    }
    Ok(first.clone())
}

/// Returns a `hazelcast.xml` with multicast discovery, the given group and password, and `network`
/// as extra children of `<network>`.
#[must_use]
pub fn hazelcast_xml(group: &str, password: &str, network: &str) -> String {
    format!(
        r#"<?xml version="1.0" encoding="UTF-8"?>
<hazelcast xmlns="http://www.hazelcast.com/schema/config">
  <group><name>{group}</name><password>{password}</password></group>
  <network>
    <port auto-increment="true">2434</port>
    <join>
      <multicast enabled="true">
        <multicast-group>235.1.1.1</multicast-group>
        <multicast-port>2434</multicast-port>
      </multicast>
    </join>
    {network}
  </network>
</hazelcast>
"#
    )
}
