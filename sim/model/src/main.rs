//! The `quorate-model` command, which exhaustively checks Raft in small clusters.
#![forbid(unsafe_code)]

use std::num::NonZeroUsize;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand, ValueEnum};
use quorate_model::{Cluster, SearchOptions, SearchReport, World, search};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Model checker for Quorate's Raft implementation.
#[derive(Debug, Parser)]
#[command(name = "quorate-model", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Search the states of the selected worlds and report invariant violations.
    Check(Check),
    /// List the available worlds (small clusters with bounded events).
    Worlds,
}

#[derive(Debug, Args)]
struct Check {
    /// Comma-separated world names, `small` for those that take seconds, or `all`.
    #[arg(long, default_value = "small", value_delimiter = ',')]
    world: Vec<String>,
    /// The order in which states are explored.
    #[arg(long, value_enum, default_value = "depth-first")]
    search: SearchOrder,
    /// Number of search threads.
    #[arg(long, default_value = "1")]
    threads: NonZeroUsize,
    /// Stop searching a world after generating this many states.
    #[arg(long)]
    states_max: Option<NonZeroUsize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum SearchOrder {
    /// Uses the least memory.
    DepthFirst,
    /// Finds the shortest path to a violation, if run with one thread.
    BreadthFirst,
}

impl Check {
    fn run(&self) -> ExitCode {
        let known = |name: &&String| {
            World::named(name).is_some() || ["all", "small"].contains(&name.as_str())
        };
        if let Some(name) = self.world.iter().find(|name| !known(name)) {
            eprintln!("unknown world '{name}'; run `quorate-model worlds` to list them");
            return ExitCode::from(2);
        }
        let mut passed = true;
        println!("{}", SearchReport::HEADER);
        for world in World::all() {
            let wanted = |name: &String| {
                name == "all" || name == world.name || (name == "small" && world.is_small())
            };
            if self.world.iter().any(wanted) {
                passed &= self.check_world(world);
            }
        }
        if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    fn check_world(&self, world: &'static World) -> bool {
        let options = SearchOptions {
            breadth_first: self.search == SearchOrder::BreadthFirst,
            threads: self.threads,
            states_max: self.states_max,
        };
        let outcome = search(Cluster::new(world), options, |generated, unique| {
            eprintln!("{}: {generated} states generated, {unique} unique", world.name);
        });
        println!("{}", outcome.line(world));
        print!("{}", outcome.problems());
        outcome.passed()
    }
}

fn worlds() -> ExitCode {
    for world in World::all() {
        println!("{:<16} {}\n{:<16} {}", world.name, world.about, "", world.bound());
    }
    ExitCode::SUCCESS
}

fn main() -> ExitCode {
    match Cli::parse().command {
        Command::Check(check) => check.run(),
        Command::Worlds => worlds(),
    }
}
