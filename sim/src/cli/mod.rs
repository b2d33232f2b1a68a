//! The command-line interface of `quorate-sim`.

/// Like `println!`, but exits instead of panicking if the output fails.
#[macro_export]
macro_rules! say {
    ($($text:tt)*) => {
        $crate::cli::print(format_args!("{}\n", format_args!($($text)*)))
    };
}

mod bench;
mod campaign;
mod explore;
mod shrink;
mod single;
mod summary;

use std::io::{ErrorKind, Write as _};
use std::process::ExitCode;

use clap::{Parser, Subcommand};

pub use campaign::seeds as parse_seeds;
pub use single::line as result_line;

/// Deterministic simulator that runs real Quorate nodes under seeded fault injection.
#[derive(Debug, Parser)]
#[command(name = "quorate-sim", version, about, after_help = EXAMPLES)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "Examples:
  quorate-sim run --scenario failover --html failover.html
  quorate-sim run --seed 7 --verbose
  quorate-sim run --seed 7 --html seed-7.html
  quorate-sim campaign --seeds 0..2000 --twice
  quorate-sim campaign --seeds 0..2000 --profile partition
  quorate-sim explore --seeds 0..20
  quorate-sim shrink --seed 7 --out case.json
  quorate-sim run --case case.json --verbose
  quorate-sim campaign --seeds 0..1000000 --shard 2/8 --summary shard-2.json
  quorate-sim bench";

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one seed or scenario and print the result.
    Run(single::Run),
    /// Run many seeds. On failure, print a replay command and exit with status 1.
    Campaign(campaign::Campaign),
    /// Run seeds, and branch those that reach rare states. Stop at the first failure.
    Explore(explore::Explore),
    /// Print a seed's faults and operator requests as a case that `run --case` can replay.
    Schedule(shrink::Schedule),
    /// Minimize a failing run and print it as a regression test.
    Shrink(shrink::Shrink),
    /// Measure simulated seconds and events per second on a run without faults.
    Bench(bench::Bench),
}

/// Writes to standard output. Exits with status 0 if the reader has left, as `head` does, and with
/// status 2 after any other error.
pub fn print(text: std::fmt::Arguments<'_>) {
    match std::io::stdout().write_fmt(text) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        Err(error) => {
            eprintln!("cannot write the output: {error}");
            std::process::exit(2);
        }
    }
}

/// Parses the command line and runs the subcommand.
pub fn main() -> ExitCode {
    let result = match Arguments::parse().command {
        Command::Run(run) => run.run(),
        Command::Campaign(campaign) => campaign.run(),
        Command::Explore(explore) => explore.run(),
        Command::Schedule(schedule) => schedule.run().map(|()| ExitCode::SUCCESS),
        Command::Shrink(shrink) => shrink.run().map(|()| ExitCode::SUCCESS),
        Command::Bench(bench) => Ok(bench.run()),
    };
    result.unwrap_or_else(|problem| {
        eprintln!("{problem}");
        ExitCode::from(2)
    })
}
