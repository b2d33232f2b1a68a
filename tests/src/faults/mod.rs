//! A cluster in which one server gets a fault that does not kill it, while clients write.
//!
//! Requires root, iproute2, a C compiler and bindfs.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::json;

use crate::{
    CheckOutput as _, Lab, Node, Process, Proxy, SETTLE_TIMEOUT, add_writer, await_copies_online,
    await_rows, eventually, exchange, under_load, url, with_database_on,
};

/// The time between the writes of one client.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// A fault of one server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// Each read and write of its files takes 40 ms, and each sync 200 ms.
    SlowDisk,
    /// The same, but only below `shards/`.
    SlowCopies,
    /// Reads, writes and syncs below `shards/` block. Its log works.
    HungCopies,
    /// Reads of its data block, as on bad sectors. Writes and syncs work. Clients also read.
    HungReads,
    /// Its data directory is a FUSE mount whose server is stopped.
    HungDirectory,
    /// It is stopped for 220 ms of every 225.
    Paused,
    /// Its packets of more than 1,400 bytes are dropped.
    LargePacketsDroppedOutbound,
    /// Packets of more than 1,400 bytes are dropped, both to it and from it.
    LargePacketsDropped,
    /// All packets between it and one of the other two are dropped.
    OneLinkCut,
}

/// The role of a server before the fault. Each of the three has one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "the names are those of the roles")]
pub enum Role {
    Owner,
    Coordinator,
    Follower,
}

/// One write of a client.
#[derive(Debug)]
pub struct Write {
    /// When it was sent.
    pub sent: Instant,
    /// When it was answered.
    pub answered: Instant,
    /// The response, unless it has succeeded.
    pub error: Option<String>,
}

/// Three servers on hosts 2 to 4 with the database `demo`, and a proxy for each strategy on host 1.
#[derive(Debug)]
pub struct FaultyCluster {
    fault: Fault,
    /// The index of the server that gets the fault.
    victim: usize,
    token: String,
    proxies: [Proxy; 3],
    /// Dropped before the nodes, which cannot be killed while their mount hangs.
    mounts: Vec<Mount>,
    nodes: Vec<Node>,
    lab: Lab,
}

impl FaultyCluster {
    /// Starts a healthy cluster in which the server with `role` can be given `fault`.
    #[must_use]
    pub fn start(fault: Fault, role: Role) -> Self {
        let lab = Lab::bridged(4);
        for host in 1..=4 {
            // Otherwise a virtual interface passes many segments as one packet, of any size.
            lab.ip(host, "link set eth0 gso_max_segs 1");
        }
        let node = |number: usize| {
            let [http, client] = [2480, 2424].map(|port| format!("10.77.0.{}:{port}", number + 1));
            lab.named(&format!("n{number}"), number + 1)
                .with(["--http", &http, "--client", &client])
        };
        let (mut nodes, mut mounts) = ((1..=3).map(node).collect::<Vec<_>>(), Vec::new());
        for node in &mut nodes {
            match fault {
                Fault::SlowDisk | Fault::HungReads => preload_delays(&lab, node, ""),
                Fault::SlowCopies | Fault::HungCopies => preload_delays(&lab, node, "shards"),
                Fault::HungDirectory => mounts.push(Mount::new(&node.data)),
                _ => {}
            }
        }
        let nodes = with_database_on(&lab, nodes);
        let token = add_writer(&nodes);
        let view = lab.await_cluster(&nodes);
        let coordinator = nodes
            .iter()
            .position(|node| view.coordinator_name() == Some(&node.name))
            .expect("a coordinator");
        prefer_owner(&lab, &nodes, (coordinator + 1) % 3);
        let victim = match role {
            Role::Owner => (coordinator + 1) % 3,
            Role::Coordinator => coordinator,
            Role::Follower => (coordinator + 2) % 3,
        };
        let proxies = ["owner", "sticky", "round-robin-request"].map(|strategy| {
            let to = url(&nodes, &format!("strategy={strategy}")).replace("/demo", "");
            Proxy::start(&lab, strategy, &["--url", &to])
        });
        Self { fault, victim, token, proxies, mounts, nodes, lab }
    }

    /// The server that gets the fault.
    #[must_use]
    pub fn victim(&self) -> &Node {
        &self.nodes[self.victim]
    }

    /// The other two servers.
    pub fn healthy(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.name != self.victim().name)
    }

    /// The lines that the servers have logged for changes of owner.
    #[must_use]
    pub fn takeovers(&self) -> Vec<String> {
        takeovers(&self.nodes)
    }

    /// Writes without retries while `foreground` runs: at each healthy server, and through each
    /// proxy. Returns the writes of each of those five clients.
    pub fn write_while(&self, foreground: impl FnOnce()) -> Vec<Vec<Write>> {
        let servers = self.healthy().map(|node| node.http().expect("an HTTP port"));
        let addresses: Vec<String> =
            servers.chain(self.proxies.iter().map(|proxy| proxy.address.clone())).collect();
        let authorization = format!("Bearer {}", self.token);
        let body = json!({ "sql": "INSERT INTO t VALUES (NULL, 0, 0)" }).to_string();
        let query = json!({ "sql": "SELECT max(rowid) FROM t" }).to_string();
        let write = |address: &str| {
            thread::sleep(WRITE_INTERVAL);
            let sent = Instant::now();
            let mut response = exchange(address, "POST", "/db/demo/execute", &authorization, &body);
            if self.fault == Fault::HungReads && matches!(response, Ok((200, _))) {
                response = exchange(address, "POST", "/db/demo/query", &authorization, &query);
            }
            let error =
                (!matches!(response, Ok((200, _)))).then(|| format!("{address}: {response:?}"));
            Write { sent, answered: Instant::now(), error }
        };
        under_load(
            addresses.len(),
            |client, running| {
                let next = || running().then(|| write(&addresses[client]));
                self.lab.inside(1, || std::iter::from_fn(next).collect())
            },
            foreground,
        )
    }

    /// Gives the victim its fault while `foreground` runs.
    pub fn with_fault(&self, foreground: impl FnOnce()) {
        let pause = |_, running: crate::Running<'_>| {
            while running() {
                self.victim().freeze_for(Duration::from_millis(220));
                thread::sleep(Duration::from_millis(5));
            }
        };
        self.set_fault(true);
        under_load(usize::from(self.fault == Fault::Paused), pause, foreground);
        self.set_fault(false);
    }

    fn set_fault(&self, is_on: bool) {
        let host = self.victim + 2;
        let set_delays = |delays: [u32; 3]| {
            let bytes = delays.map(|ms| if is_on { ms } else { 0 }).map(u32::to_ne_bytes).concat();
            let file =
                OpenOptions::new().write(true).open(self.victim().data.with_extension("delays"));
            file.and_then(|mut file| file.write_all(&bytes)).expect("the delays are written");
        };
        match self.fault {
            Fault::SlowDisk | Fault::SlowCopies => set_delays([40, 40, 200]),
            Fault::HungCopies => set_delays([u32::MAX; 3]),
            Fault::HungReads => set_delays([u32::MAX, 0, 0]),
            Fault::HungDirectory => {
                self.mounts[self.victim].server.signal(if is_on {
                    Signal::STOP
                } else {
                    Signal::CONT
                });
            }
            Fault::Paused => {}
            Fault::LargePacketsDroppedOutbound => {
                // A token bucket never passes a packet that is larger than the bucket.
                let args = match is_on {
                    true => "qdisc add dev eth0 root tbf rate 1gbit burst 1400 limit 1000000",
                    false => "qdisc del dev eth0 root",
                };
                let args: Vec<&str> = args.split(' ').collect();
                self.lab.run_program(host, Path::new("tc"), &args).assert(0, &[]);
            }
            Fault::LargePacketsDropped => {
                self.lab.set_port(host, &["mtu", if is_on { "1400" } else { "1500" }])
            }
            Fault::OneLinkCut => {
                let other = (self.victim + 1) % 3 + 2;
                for (from, to) in [(host, other), (other, host)] {
                    let args = match is_on {
                        // No host has this hardware address.
                        true => format!("neigh replace 10.77.0.{to} dev eth0 lladdr 2:0:0:0:0:1"),
                        false => format!("neigh del 10.77.0.{to} dev eth0"),
                    };
                    self.lab.ip(from, &args);
                }
            }
        }
    }

    /// Waits until every copy has exactly `count` rows.
    pub fn await_rows(&self, count: usize) {
        await_rows(
            &self.nodes,
            "demo",
            "SELECT count(*) FROM t",
            &json!([[count]]),
            4 * SETTLE_TIMEOUT,
        );
    }
}

/// The lines that `nodes` have logged for changes of owner.
#[must_use]
pub fn takeovers(nodes: &[Node]) -> Vec<String> {
    let logs: String = nodes.iter().map(Node::log).collect();
    logs.lines().filter(|it| it.contains("has taken a shard over")).map(str::to_owned).collect()
}

/// The name of the owner of `demo`, according to `node`.
///
/// # Errors
/// If it knows of none.
pub fn owner_name(node: &Node) -> Result<String, String> {
    let shard = node.get("/status?db=demo")?.1["shards"][0].take();
    shard["owner"].as_str().map(str::to_owned).ok_or(shard.to_string())
}

/// Makes `nodes[owner]` the preferred owner of `demo`, and waits until it owns it.
pub fn prefer_owner(lab: &Lab, nodes: &[Node], owner: usize) {
    let owner = &nodes[owner];
    let config = json!({ "clusters": { "*": { "servers": [owner.name, "<NEW_NODE>"] } } });
    let file = lab.file("owner.json", &config.to_string());
    eventually("the owner is preferred", SETTLE_TIMEOUT, || {
        owner.run(&["db", "config", "demo", "--file", &file, "--yes"]).check(0, &[])
    });
    await_copies_online(nodes);
    eventually("the preferred owner owns the shard", 2 * SETTLE_TIMEOUT, || {
        owner_name(owner).and_then(|name| if name == owner.name { Ok(()) } else { Err(name) })
    });
}

/// Makes `node` load `slow_disk.c` for the files below `dir` in its data directory.
fn preload_delays(lab: &Lab, node: &mut Node, dir: &str) {
    let library = lab.path_string("slow_disk.so");
    if !Path::new(&library).exists() {
        let source = lab.file("slow_disk.c", include_str!("slow_disk.c"));
        let compiled =
            Command::new("cc").args(["-shared", "-fPIC", "-o", &library, &source, "-ldl"]).status();
        assert!(compiled.expect("a C compiler").success());
    }
    let delays = node.data.with_extension("delays");
    fs::write(&delays, [0; 12]).expect("a file");
    node.launcher.extend([
        "env".to_owned(),
        format!("LD_PRELOAD={library}"),
        format!("SLOW_DELAYS={}", delays.display()),
        format!("SLOW_DIR={}", node.data.join(dir).display()),
    ]);
}

/// A FUSE file system that passes everything through to another directory.
#[derive(Debug)]
struct Mount {
    server: Process,
    path: PathBuf,
}

impl Mount {
    fn new(path: &Path) -> Self {
        let source = path.with_extension("source");
        let device = |dir: &Path| dir.metadata().map(|it| it.dev()).map_err(|it| it.to_string());
        for dir in [&source, path] {
            fs::create_dir(dir).expect("a directory");
        }
        let server = Process::spawn(Command::new("bindfs").arg("-f").arg(&source).arg(path));
        eventually("the directory is mounted", SETTLE_TIMEOUT, || {
            (device(path)? != device(&source)?).then_some(()).ok_or("not mounted".to_owned())
        });
        Self { server, path: path.to_owned() }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.server.kill();
        let _ = Command::new("umount").arg("--lazy").arg(&self.path).status();
    }
}
