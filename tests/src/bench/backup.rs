//! `bench backup`: the cost of continuous backup to a directory, and how far behind it is.
//!
//! Two clusters run side by side, one with backup. They take the load in turns, in alternating
//! order, so that drift of the machine affects both alike.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use quorate_tests::{Lab, Node, StopOnDrop, eventually};

use crate::cluster::Quorate;
use crate::report::{self, Samples};
use crate::{Load, writers};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args)]
pub(crate) struct Options {
    /// Measurements of each cluster per number of writers
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    #[command(flatten)]
    load: Load,
}

pub(crate) fn run(lab: &Lab, options: &Options) {
    let start = |group: &str, flags: &[&str]| {
        let node = |number| {
            let mut node = lab.named(&format!("{group}{number}"), number).with(["--group", group]);
            node.flags.extend(flags.iter().map(ToString::to_string));
            node
        };
        Quorate::start_with(lab, (1..=3).map(node).collect())
    };
    let store = lab.path_string("store");
    let clusters = [start("plain", &[]), start("backed", &["--backup-to", &store])];
    eventually("the first snapshot is stored", Duration::from_secs(60), || {
        lag_ms(&clusters[1].nodes[0])
    });

    report::header();
    for &count in &options.load.writers {
        let (mut rates, mut lags) = ([Vec::new(), Vec::new()], Vec::new());
        for round in 0..options.rounds {
            for which in [round % 2, 1 - round % 2] {
                let (rate, lag) = measure(&clusters[which], count, options.load.duration);
                rates[which].push(rate);
                lags.extend(lag);
            }
        }
        let [plain, backed_up] = rates;
        let costs = plain.iter().zip(&backed_up).map(|(plain, with)| 100.0 * (1.0 - with / plain));
        let costs: Vec<f64> = costs.collect();
        report::row(&format!("{count} writers: inserts without backup"), plain, "/s", "");
        report::row(&format!("{count} writers: inserts with backup"), backed_up, "/s", "");
        report::row(&format!("{count} writers: cost of backup"), costs, "%", "median at most 10");
        report::row(&format!("{count} writers: worst lag of a round"), lags, "ms", "at most 2000");
    }
    let (code, output) = lab.run(1, &["backups", "verify", "--from", &store]);
    assert_eq!(code, 0, "{output}");
    print!("{output}");
}

/// Returns the inserts per second, and the worst lag if the cluster is backed up. Both clusters are
/// polled, so that polling is not counted as a cost of backup.
fn measure(cluster: &Quorate, count: usize, duration: Duration) -> (f64, Option<f64>) {
    let (owner, stop) = (cluster.leader(), AtomicBool::new(false));
    let writers = (0..count).map(|_| cluster.writer(owner).expect("connect")).collect();
    let node = &cluster.nodes[owner];
    std::thread::scope(|scope| {
        let sampler = scope.spawn(|| {
            let mut lags = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                lags.extend(lag_ms(node));
                std::thread::sleep(SAMPLE_INTERVAL);
            }
            (!lags.is_empty()).then(|| Samples::from_iter(lags).max())
        });
        let guard = StopOnDrop(&stop);
        let rate = writers::run_for(writers, duration).rate();
        drop(guard);
        (rate, sampler.join().expect("the sampler finishes"))
    })
}

fn lag_ms(node: &Node) -> Result<f64, String> {
    let backup = node.get("/status")?.1["backup"].take();
    backup["shards"][0]["lag_ms"].as_f64().ok_or(backup.to_string())
}
