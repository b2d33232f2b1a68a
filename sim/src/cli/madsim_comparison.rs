//! `bench --beside-madsim`: runs the same workload alternately on this simulator and on madsim.

use std::io::{Error, Result};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

use crate::message_bench::{Job, MessageBench};

/// The manifest of the madsim benchmark. It is a separate workspace because it needs `--cfg
/// madsim`.
const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/beside-madsim/Cargo.toml");
/// The build directory of the madsim benchmark.
const TARGET: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/beside-madsim");

/// Five hosts, each sending 64 bytes to its four peers every 100 ms for 600 seconds.
const JOB: Job = Job { hosts: 5, bytes: 64, every_ms: 100, duration_ms: 600_000 };

/// The result of one run. Both benchmarks print these numbers in this order.
#[derive(Clone, Copy, Debug)]
struct Run {
    /// Delivered messages.
    arrived: u64,
    /// Simulated time in nanoseconds.
    simulated_ns: u64,
    /// Wall-clock time in nanoseconds.
    elapsed_ns: u64,
}

impl Run {
    fn parse(line: &str) -> Option<Self> {
        let mut numbers = line.split_whitespace().map(|number| number.parse().ok());
        let mut next = || numbers.next().flatten();
        Some(Self { arrived: next()?, simulated_ns: next()?, elapsed_ns: next()? })
    }

    fn simulated_seconds_per_second(self) -> u64 {
        self.simulated_ns / self.elapsed_ns.max(1)
    }

    fn messages_per_second(self) -> u64 {
        self.arrived.saturating_mul(1_000_000_000) / self.elapsed_ns.max(1)
    }
}

/// Runs the workload once on this simulator and prints the result. Invoked in a child process.
pub(super) fn run_once() -> ExitCode {
    let started = Instant::now();
    let result = MessageBench::new(1, JOB).run();
    println!("{} {} {}", result.arrived, result.simulated_ns, started.elapsed().as_nanos());
    ExitCode::SUCCESS
}

/// Runs both simulators `rounds` times and prints each result and the medians.
pub(super) fn compare(rounds: u32) -> ExitCode {
    match measure(rounds) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn measure(rounds: u32) -> Result<()> {
    println!(
        "{} hosts, each sending {} bytes to its {} peers every {} ms for {} simulated seconds: {} \
         messages with a latency of 1 to 10 ms",
        JOB.hosts,
        JOB.bytes,
        JOB.hosts - 1,
        JOB.every_ms,
        JOB.duration_ms / 1_000,
        JOB.messages()
    );
    let madsim = build()?;
    let ours = std::env::current_exe()?;
    let job = [JOB.hosts as u64, JOB.bytes as u64, JOB.every_ms, JOB.rounds()];
    let job = job.map(|number| number.to_string());
    let mut runs = [Vec::new(), Vec::new()];
    println!("{TABLE_HEADER}");
    for round in 0..rounds {
        // Alternate which simulator goes first, so that neither has an advantage.
        for side in [round % 2, (round + 1) % 2] {
            if side == 0 {
                runs[0].push(run(Command::new(&ours).args(["bench", "--messengers"]))?);
            } else {
                runs[1].push(run(Command::new(&madsim).args(&job))?);
            }
        }
        let last = |side: usize| runs[side].last().copied();
        if let (Some(ours), Some(madsim)) = (last(0), last(1)) {
            println!("{}", line(&format!("{}", round + 1), ours, madsim));
        }
    }
    let [ours, madsim] = runs.map(median);
    println!("{}", line("median", ours, madsim));
    let tenths = 10 * ours.messages_per_second() / madsim.messages_per_second().max(1);
    println!("{}.{} times as many messages per second as madsim", tenths / 10, tenths % 10);
    Ok(())
}

/// Builds the madsim benchmark and returns the path of its binary.
fn build() -> Result<PathBuf> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--release", "--locked", "--manifest-path", MANIFEST]);
    command.args(["--target-dir", TARGET]).env("RUSTFLAGS", "--cfg madsim");
    let status = command.status()?;
    let path = Path::new(TARGET).join("release/beside-madsim");
    let failed = || Error::other(format!("failed to build {MANIFEST}"));
    status.success().then_some(path).ok_or_else(failed)
}

fn run(command: &mut Command) -> Result<Run> {
    let output = command.output()?;
    let stdout_text = String::from_utf8_lossy(&output.stdout);
    let run = Run::parse(&stdout_text).filter(|_| output.status.success());
    let stderr = String::from_utf8_lossy(&output.stderr);
    let problem = match run {
        Some(run) if run.arrived == JOB.messages() => return Ok(run),
        Some(run) => format!("delivered an unexpected number of messages: {}", run.arrived),
        None => format!("failed: {stdout_text}{stderr}"),
    };
    Err(Error::other(format!("{command:?} {problem}")))
}

/// The run with the median speed. For an even count, the slower of the middle two.
fn median(mut runs: Vec<Run>) -> Run {
    runs.sort_by_key(|run| run.simulated_seconds_per_second());
    runs[(runs.len() - 1) / 2]
}

const TABLE_HEADER: &str = "        |      quorate-sim       |         madsim
        | sim. s / s  messages/s | sim. s / s  messages/s";

fn line(name: &str, ours: Run, madsim: Run) -> String {
    let side = |run: Run| {
        format!("{:>10}  {:>10}", run.simulated_seconds_per_second(), run.messages_per_second())
    };
    format!("{name:<7} | {} | {}", side(ours), side(madsim))
}
