//! Errors, pauses and latency that clients see while one server is slow or hangs.

use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use quorate_tests::faults::{Fault, FaultyCluster, Role, Write};

use crate::report::{Samples, ms};

/// How long the healthy cluster is measured.
const HEALTHY_TIME: Duration = Duration::from_secs(4);
/// Latency is compared from this long after the fault has begun.
const SETTLING_TIME: Duration = Duration::from_secs(5);
const FAULTS: [Fault; 9] = [
    Fault::SlowDisk,
    Fault::SlowCopies,
    Fault::HungCopies,
    Fault::HungReads,
    Fault::HungDirectory,
    Fault::Paused,
    Fault::LargePacketsDroppedOutbound,
    Fault::LargePacketsDropped,
    Fault::OneLinkCut,
];

#[derive(Args)]
pub(crate) struct Options {
    /// Duration of each fault
    #[arg(long = "seconds", value_name = "SECONDS", default_value = "60", value_parser = crate::seconds)]
    duration: Duration,
    /// Run only the rows whose name contains this text
    #[arg(long, value_name = "TEXT", default_value = "")]
    only: String,
}

pub(crate) fn run(options: &Options) {
    println!("Each figure is the worst of five clients: two at healthy servers, three at proxies.");
    print_row("", ["errors", "no write, s", "latency, x", "owner changes"].map(str::to_owned));
    print_row("target", ["0", "3", "1.5", "2"].map(str::to_owned));
    for fault in FAULTS {
        for role in [Role::Owner, Role::Coordinator, Role::Follower] {
            let name = format!("{fault:?} {role:?}");
            if name.contains(&options.only) {
                print_row(&name, measure(&FaultyCluster::start(fault, role), options.duration));
            }
        }
    }
}

fn print_row(name: &str, cells: [String; 4]) {
    println!("{name:<40}{}", cells.map(|cell| format!("{cell:>15}")).concat());
}

fn measure(cluster: &FaultyCluster, duration: Duration) -> [String; 4] {
    let (mut began, mut changes) = (Instant::now(), 0);
    let clients = cluster.write_while(|| {
        sleep(HEALTHY_TIME);
        let before = cluster.takeovers().len();
        began = Instant::now();
        cluster.with_fault(|| {
            sleep(duration);
            changes = cluster.takeovers().len() - before;
        });
    });
    let errors: Vec<&String> =
        clients.iter().flatten().filter_map(|it| it.error.as_ref()).collect();
    errors.iter().take(3).for_each(|error| eprintln!("{error}"));
    let longest_gap = |writes: &Vec<Write>| {
        let done = writes.iter().filter(|it| it.error.is_none()).map(|it| it.answered);
        let times: Vec<Instant> = done.chain([began + duration]).collect();
        times.windows(2).map(|pair| (pair[1] - pair[0]).as_secs_f64()).fold(0.0, f64::max)
    };
    let slowdown = |writes: &Vec<Write>| {
        let median = |is_counted: &dyn Fn(&&Write) -> bool| {
            let counted = writes.iter().filter(is_counted);
            counted.map(|it| ms(it.answered - it.sent)).collect::<Samples>().median()
        };
        median(&|it| it.answered >= began + SETTLING_TIME) / median(&|it| it.answered < began)
    };
    let worst = |figure: &dyn Fn(&Vec<Write>) -> f64| {
        format!("{:.2}", clients.iter().map(figure).collect::<Samples>().max())
    };
    [errors.len().to_string(), worst(&longest_gap), worst(&slowdown), changes.to_string()]
}
