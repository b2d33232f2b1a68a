//! `bench owners`: how often shards change their owner while servers are overloaded or keep failing.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use quorate_tests::faults::{prefer_owner, takeovers};
use quorate_tests::{Lab, Node, ResourceUsage, hazelcast_xml, with_database_on};

use crate::cluster::Quorate;
use crate::{idle, in_lab, report};

const SECOND: Duration = Duration::from_secs(1);
/// The changes under overload are printed for each such period.
const PERIOD: Duration = Duration::from_secs(20);

#[derive(Args)]
pub(crate) struct Options {
    /// The measurements to run
    #[arg(value_enum, required = true)]
    parts: Vec<Part>,
    /// The number of databases in `overload`
    #[arg(long, default_value_t = 1000)]
    databases: usize,
    /// The share of one core that the three nodes have together in `overload`
    #[arg(long, default_value_t = 50)]
    cpu_percent: u32,
    /// The Raft heartbeat interval in `overload`
    #[arg(long, default_value_t = 100)]
    heartbeat_ms: u32,
    /// The duration of each count
    #[arg(long = "seconds", value_name = "SECONDS", default_value = "60", value_parser = crate::seconds)]
    duration: Duration,
}

#[derive(Clone, Copy, ValueEnum)]
enum Part {
    /// One of three nodes with a backup and little CPU is killed and restarted. Needs cgroups
    Overload,
    /// The preferred owner of one shard is killed every 5 s, and started after 1 s
    Crashes,
    /// It is paused for 1 s in every 9
    Pauses,
}

pub(crate) fn run(options: &Options) {
    report::header();
    for part in &options.parts {
        in_lab(|lab| match part {
            Part::Overload => overload(lab, options),
            Part::Crashes => repeat(lab, options, "crashes", |node| {
                node.kill();
                sleep(SECOND);
                node.start();
                sleep(4 * SECOND);
            }),
            Part::Pauses => repeat(lab, options, "pauses", |node| {
                node.freeze_for(SECOND);
                sleep(8 * SECOND);
            }),
        });
    }
}

fn repeat(lab: &Lab, options: &Options, name: &str, fault: fn(&mut Node)) {
    let mut nodes = with_database_on(lab, lab.nodes(3));
    prefer_owner(lab, &nodes, 2);
    let (before, started) = (takeovers(&nodes).len(), Instant::now());
    while started.elapsed() < options.duration {
        fault(&mut nodes[2]);
    }
    let changes = (takeovers(&nodes).len() - before) as f64;
    report::row(&format!("changes of owner while a server {name}"), [changes], "", "at most 2");
}

fn overload(lab: &Lab, options: &Options) {
    let group = CpuGroup::new();
    let properties = format!(
        "<properties><property name=\"hazelcast.heartbeat.interval.seconds\">{}</property>\
         </properties></hazelcast>",
        options.heartbeat_ms / 20
    );
    let config = hazelcast_xml("bench", "secret", "").replace("</hazelcast>", &properties);
    let (config, store) = (lab.file("hazelcast.xml", &config), lab.path_string("store"));
    let nodes = lab.nodes_with(3, ["--config", &config, "--backup-to", &store]);
    let mut cluster = Quorate::start_with(lab, nodes);
    idle::fill(&cluster, options.databases);
    sleep(PERIOD);
    cluster.nodes.iter().for_each(|node| group.add(node));
    group.limit(options.cpu_percent);
    let first = takeovers(&cluster.nodes).len();
    cluster.nodes[2].kill();
    sleep(10 * SECOND);
    cluster.nodes[2].start();
    group.add(&cluster.nodes[2]);
    let (mut counted, started) = (first, Instant::now());
    while started.elapsed() < options.duration {
        let before = ResourceUsage::now(&cluster.pids());
        sleep(PERIOD);
        let cpu_us: u64 = ResourceUsage::now(&cluster.pids()).since(&before).cpu_us.iter().sum();
        let (seconds, percent) = (started.elapsed().as_secs(), cpu_us / PERIOD.as_secs() / 10_000);
        let label = format!("changes of owner until {seconds} s, using {percent} % of a core");
        let earlier = std::mem::replace(&mut counted, takeovers(&cluster.nodes).len());
        report::row(&label, [(counted - earlier) as f64], "", "");
    }
    report::row("in all", [(counted - first) as f64], "", "at most one per database");
}

/// A control group of either version that limits CPU time. It must outlive its processes.
struct CpuGroup(PathBuf);

impl CpuGroup {
    fn new() -> Self {
        let version_1 = Some(Path::new("/sys/fs/cgroup/cpu")).filter(|path| path.exists());
        let root = version_1.unwrap_or(Path::new("/sys/fs/cgroup"));
        let path = root.join(format!("qrt-bench-{}", std::process::id()));
        fs::create_dir(&path).expect("a cgroup");
        Self(path)
    }

    fn add(&self, node: &Node) {
        fs::write(self.0.join("cgroup.procs"), node.id().to_string()).expect("the node is moved");
    }

    fn limit(&self, percent: u32) {
        // The default period is 100 ms.
        let write = |file| fs::write(self.0.join(file), (percent * 1000).to_string());
        write("cpu.max").or_else(|_| write("cpu.cfs_quota_us")).expect("the CPU controller");
    }
}

impl Drop for CpuGroup {
    fn drop(&mut self) {
        _ = fs::remove_dir(&self.0);
    }
}
