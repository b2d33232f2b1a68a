//! `bench lifecycle`: each round creates four hosts that run one node each, with default settings.

use std::thread;
use std::time::Duration;

use quorate_tests::{Lab, Node, ResourceUsage, check_converged, eventually, measure, resident_kb};

use crate::report;
use crate::report::ms;

const TIMEOUT: Duration = Duration::from_secs(30);
/// How long idle nodes are observed.
const IDLE: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Number of clusters to measure
    #[arg(long, default_value_t = 7)]
    rounds: usize,
}

#[derive(Default)]
struct Results {
    formation_ms: Vec<f64>,
    join_ms: Vec<f64>,
    kill_ms: Vec<f64>,
    freeze_ms: Vec<f64>,
    idle_cpu_percent: Vec<f64>,
    idle_memory_mb: Vec<f64>,
}

pub(crate) fn run(options: &Options) {
    let mut results = Results::default();
    for number in 1..=options.rounds {
        eprintln!("round {number} of {}", options.rounds);
        round(&mut results);
    }
    report::header();
    report::row("three nodes form a cluster", results.formation_ms, "ms", "< 2000");
    report::row("a fourth node joins", results.join_ms, "ms", "< 300");
    report::row("new coordinator after kill -9", results.kill_ms, "ms", "< 500");
    report::row("new coordinator after a freeze", results.freeze_ms, "ms", "< 2000");
    report::row("CPU of an idle node", results.idle_cpu_percent, "%", "< 1");
    report::row("memory of an idle node", results.idle_memory_mb, "MB", "< 30");
}

fn round(results: &mut Results) {
    let lab = Lab::bridged(4);
    let mut nodes = lab.nodes(3);
    nodes.iter_mut().for_each(Node::start);
    results.formation_ms.push(time_ms(|| check_converged(&Vec::from_iter(&nodes))));

    nodes.push(lab.node(4));
    nodes[3].start();
    results.join_ms.push(time_ms(|| {
        let view = nodes[3].view()?;
        if view.state == "member" && view.servers.len() == 4 { Ok(()) } else { Err(view.state) }
    }));
    lab.await_cluster(&nodes);

    thread::sleep(Duration::from_secs(1));
    let pids: Vec<u32> = nodes.iter().map(Node::id).collect();
    let before = ResourceUsage::now(&pids);
    thread::sleep(IDLE);
    let cpu_us = ResourceUsage::now(&pids).since(&before).cpu_us;
    results.idle_cpu_percent.extend(cpu_us.iter().map(|us| *us as f64 / ms(IDLE) / 10.0));
    results.idle_memory_mb.extend(pids.iter().map(|pid| resident_kb(*pid) as f64 / 1024.0));

    results.freeze_ms.push(election_ms(&mut nodes, |node| node.freeze()));
    nodes[0].thaw();
    lab.await_cluster(&nodes);
    results.kill_ms.push(election_ms(&mut nodes, Node::kill));
}

/// Moves the coordinator to the front of `nodes`, stops it, and times the next election.
fn election_ms(nodes: &mut [Node], stop: impl FnOnce(&mut Node)) -> f64 {
    let (index, stopped) = eventually("a coordinator is elected", TIMEOUT, || {
        let view = nodes[0].view()?;
        let index = nodes.iter().position(|node| Some(&*node.name) == view.coordinator_name());
        Ok((index.ok_or("no coordinator")?, view.coordinator))
    });
    nodes.swap(0, index);
    stop(&mut nodes[0]);
    time_ms(|| {
        nodes[1..].iter().try_for_each(|node| {
            let view = node.view()?;
            let replaced = view.coordinator.is_some() && view.coordinator != stopped;
            if replaced && view.no_quorum.is_none() { Ok(()) } else { Err(view.state) }
        })
    })
}

/// Returns the time until `attempt` succeeds, or infinity after [`TIMEOUT`].
fn time_ms<T>(attempt: impl FnMut() -> Result<T, String>) -> f64 {
    measure(TIMEOUT, attempt).map_or(f64::INFINITY, ms)
}
