//! `bench builds`: two builds of Quorate under the workloads of `bench postgres`.
//!
//! The speed of a shared machine drifts by tens of percent within a minute, which hides a small
//! difference between consecutive runs. Both clusters therefore exist at once and take turns. The
//! waiting one is frozen, so that its background work counts against its own turns.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_tests::{Lab, Node};

use super::measurement::Measurement;
use super::quorate::Cluster;
use super::workload::{self, Acknowledged, Workload};
use super::{Deployment as _, Load, Variant, selected};

/// One turn. It is shorter than an election timeout, so a frozen cluster keeps its leaders.
const TURN: Load = Load {
    warm_up: Duration::from_millis(50),
    duration: Duration::from_millis(150),
    clients: 16,
    client_delay: Duration::from_millis(1),
};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The `quorate` binaries to compare with, one after the other
    #[arg(value_name = "FILE", required = true)]
    others: Vec<PathBuf>,
    /// Number of rounds, each on newly loaded clusters
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(2..))]
    rounds: u32,
    /// Number of turns of each build, per round and workload
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    turns: u32,
    /// Workloads to run, separated by commas [default: all]
    #[arg(long, value_delimiter = ',')]
    workloads: Vec<Workload>,
    /// Send the requests to a node that is not the owner
    #[arg(long)]
    non_owner: bool,
    /// Begin transactions with `BEGIN CONCURRENT`
    #[arg(long, conflicts_with = "non_owner")]
    concurrent: bool,
    /// Turn the change feed on in the cluster of this build
    #[arg(long)]
    change_feed: bool,
    /// Flags for the nodes of this build
    #[arg(last = true)]
    flags: Vec<String>,
}

impl Options {
    /// Compares this build with itself.
    pub(super) fn feed_on_and_off(rounds: u32, workloads: Vec<Workload>) -> Self {
        let others = vec![quorate_tests::quorate().to_owned()];
        let flags = Vec::new();
        Self {
            others,
            rounds,
            turns: 20,
            workloads,
            non_owner: false,
            concurrent: false,
            change_feed: true,
            flags,
        }
    }
}

/// The averages over the turns of one build in one round.
#[derive(Clone, Copy)]
struct Average {
    rate: f64,
    servers_us: f64,
}

impl Average {
    fn of(turns: &[Measurement]) -> Self {
        let rates: f64 = turns.iter().map(|turn| turn.rate).sum();
        let cpu: f64 = turns.iter().map(|turn| turn.rate * turn.servers_us).sum();
        Self { rate: rates / turns.len() as f64, servers_us: cpu / rates }
    }
}

/// A loaded cluster that is frozen between its turns.
struct Contender<'a> {
    lab: &'a Lab,
    cluster: Cluster<'a>,
    acknowledged: Acknowledged,
}

impl<'a> Contender<'a> {
    fn take_turn(&mut self, variant: Variant, workload: Workload) -> Measurement {
        self.cluster.nodes().iter().for_each(|node| node.thaw());
        let turn = self.lab.inside(1, || self.cluster.run(variant, workload, TURN));
        self.cluster.nodes().iter().for_each(|node| node.freeze());
        self.acknowledged.add(workload, turn.acknowledged);
        turn
    }

    fn start(lab: &'a Lab, nodes: Vec<Node>) -> Self {
        let cluster = lab.inside(1, || Cluster::start(lab, nodes, false));
        Self { lab, cluster, acknowledged: Acknowledged::default() }
    }

    fn verify_copies(self) {
        self.cluster.nodes().iter().for_each(|node| node.thaw());
        self.cluster.await_row(workload::COUNT_ROWS, &self.acknowledged.row_counts());
        self.cluster.await_row(workload::CHECK_BALANCES, &workload::BALANCED);
    }
}

pub(crate) fn run(options: &Options) {
    // With a third cluster in the rotation, each would be frozen for longer than an election timeout.
    for other in &options.others {
        println!("Other: {}", other.display());
        compare(options, other);
    }
}

fn compare(options: &Options, other: &Path) {
    let workloads = selected(&options.workloads);
    let rounds = Vec::from_iter((0..options.rounds).map(|round| {
        eprintln!("round {} of {}", round + 1, options.rounds);
        measure_round(options, other, &workloads, round.is_multiple_of(2))
    }));
    let row = |cells: [&str; 5]| {
        let [workload, this, other, rate, cpu] = cells;
        println!("{workload:<30} {this:>11} {other:>11} {rate:>15} {cpu:>15}");
    };
    row(["Workload", "This, ops/s", "Other", "Throughput", "CPU per op"]);
    for (index, workload) in workloads.iter().enumerate() {
        let estimate = |value: &dyn Fn([Average; 2]) -> f64| {
            mean_and_error(&Vec::from_iter(rounds.iter().map(|round| value(round[index]))))
        };
        let rate = |build: usize| format!("{:.0}", estimate(&|pair| pair[build].rate).0);
        let ratio = |value: fn(Average) -> f64| {
            let (mean, error) = estimate(&|[this, other]| value(this) / value(other));
            format!("{mean:.3} ± {error:.3}")
        };
        let (throughput, cpu) = (ratio(|build| build.rate), ratio(|build| build.servers_us));
        row([workload.label(), &rate(0), &rate(1), &throughput, &cpu]);
    }
    println!("Ratios are this build to the other: the mean of the rounds ± its standard error.");
}

/// Returns the averages of this build and of the other, for each workload.
fn measure_round(
    options: &Options,
    other: &Path,
    workloads: &[Workload],
    goes_first: bool,
) -> Vec<[Average; 2]> {
    let labs = [Lab::loopback(), Lab::loopback()];
    let binary = other.to_string_lossy();
    let launcher = ["sh", "-c", r#"shift; exec "$0" "$@""#, &binary].map(String::from);
    let mut nodes = labs.each_ref().map(|lab| lab.nodes(3));
    nodes[0].iter_mut().for_each(|node| node.flags.extend(options.flags.iter().cloned()));
    nodes[1].iter_mut().for_each(|node| node.launcher = launcher.to_vec());
    let mut builds = Vec::from_iter(labs.iter().zip(nodes));
    // The cluster that is loaded first has idled for longer.
    builds.rotate_left(usize::from(!goes_first));
    let mut contenders =
        Vec::from_iter(builds.into_iter().map(|(lab, nodes)| Contender::start(lab, nodes)));
    contenders.rotate_left(usize::from(!goes_first));
    if options.change_feed {
        super::feed::turn_on(&contenders[0].cluster.nodes()[0]);
    }
    rustix::fs::sync();
    let variant = match options {
        Options { non_owner: true, .. } => Variant::NonOwner,
        Options { concurrent: true, .. } => Variant::Concurrent,
        _ => Variant::Owner,
    };
    let measure = |&workload: &Workload| {
        let mut turns = [Vec::new(), Vec::new()];
        for _ in 0..options.turns {
            for (contender, turns) in contenders.iter_mut().zip(&mut turns) {
                turns.push(contender.take_turn(variant, workload));
            }
        }
        turns.map(|turns| Average::of(&turns))
    };
    let averages = workloads.iter().map(measure).collect();
    contenders.into_iter().for_each(Contender::verify_copies);
    averages
}

/// The mean of at least two `values`, and its standard error.
fn mean_and_error(values: &[f64]) -> (f64, f64) {
    let count = values.len() as f64;
    let mean = values.iter().sum::<f64>() / count;
    let variance = values.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / (count - 1.0);
    (mean, (variance / count).sqrt())
}
