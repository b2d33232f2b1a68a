//! The `campaign` subcommand, which runs many seeds on all cores. Seeds are processed in chunks, so
//! that a long campaign can be split and resumed.

use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

use super::summary::Summary;
use crate::outcome::Report;
use crate::plan::Profile;
use crate::{Options, run_plan, run_plan_twice};

/// The number of seeds that a worker takes, and marks as done, at a time.
const CHUNK: u64 = 32;
/// A campaign with at least this many runs fails if any counter stays at zero.
const RUNS_TO_COVER_COUNTS: u64 = 2_000;
/// A campaign with at least this many runs fails if any of core's coverage marks is never reached.
const RUNS_TO_COVER_MARKS: u64 = 20_000;
/// How often the summary file is saved.
const SAVE_EVERY: Duration = Duration::from_secs(10);

/// Run many seeds and summarize their results.
#[derive(Clone, Debug, Args)]
pub(super) struct Campaign {
    /// Range of seeds, `A..B`, excluding B.
    #[arg(long, value_parser = seeds)]
    seeds: Range<u64>,
    /// Number of parallel runs (default: the number of cores).
    #[arg(long)]
    jobs: Option<usize>,
    /// Run only part i of n of the seeds, written `i/n` and counted from 1.
    #[arg(long, value_parser = shard, default_value = "1/1")]
    shard: (u64, u64),
    /// Fault profile: crash, partition, disk, churn, placement, client, transaction, dense, repair,
    /// liveness, failover, upgrade or swarm.
    #[arg(long, default_value = "swarm")]
    profile: Profile,
    /// Run every seed twice and check that all events are identical.
    #[arg(long)]
    twice: bool,
    /// Continue after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Save progress and results to this JSON file. If the file exists, resume from it.
    #[arg(long)]
    summary: Option<PathBuf>,
}

/// Parses a range of seeds, `A..B`.
///
/// # Errors
/// A message for the user.
pub fn seeds(text: &str) -> Result<Range<u64>, String> {
    let parts = text.split_once("..").and_then(|(a, b)| Some((a.parse().ok()?, b.parse().ok()?)));
    match parts {
        Some((from, to)) if from < to => Ok(from..to),
        _ => Err(format!("invalid seed range '{text}': expected A..B with A less than B")),
    }
}

fn shard(text: &str) -> Result<(u64, u64), String> {
    let parts = text.split_once('/').and_then(|(i, n)| Some((i.parse().ok()?, n.parse().ok()?)));
    match parts {
        Some((part, total)) if (1..=total).contains(&part) => Ok((part, total)),
        _ => Err(format!("invalid shard '{text}': expected i/n with i from 1 to n")),
    }
}

/// The CPU time of this thread, which is unaffected by other load. Zero if the OS does not report
/// it.
fn processor_time() -> Duration {
    let schedstat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos = schedstat.split_whitespace().next().and_then(|nanos| nanos.parse().ok());
    Duration::from_nanos(nanos.unwrap_or(0))
}

/// State shared by the worker threads.
struct SharedState<'a> {
    campaign: &'a Campaign,
    next: AtomicU64,
    stop: AtomicBool,
    summary: Mutex<Summary>,
    bar: ProgressBar,
}

impl Campaign {
    pub(super) fn run(&self) -> Result<ExitCode, String> {
        let summary = self.load_or_create_summary()?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let jobs = self.jobs.unwrap_or(cores).max(1);
        let bar = ProgressBar::new(self.chunks().end * CHUNK);
        if let Ok(style) =
            ProgressStyle::with_template("{bar:40} {pos}/{len} seeds {per_sec} {msg} {eta}")
        {
            bar.set_style(style);
        }
        let work = SharedState {
            campaign: self,
            next: AtomicU64::new(0),
            stop: AtomicBool::new(false),
            summary: Mutex::new(summary),
            bar,
        };
        let started = Instant::now();
        std::thread::scope(|scope| {
            for _ in 0..jobs {
                scope.spawn(|| work.run_worker());
            }
        });
        work.bar.finish_and_clear();
        let summary = work.summary.into_inner().unwrap_or_else(|poisoned| poisoned.into_inner());
        self.finish(&summary, started.elapsed())
    }

    fn load_or_create_summary(&self) -> Result<Summary, String> {
        let new = Summary::new(self.seeds.clone(), self.shard, self.twice, self.profile);
        let Some(path) = self.summary.as_ref().filter(|path| path.exists()) else {
            return Ok(new);
        };
        let saved = Summary::load(path)?;
        if !saved.is_same_campaign(&new) {
            return Err(format!(
                "{} is the summary of a different campaign (seeds {:?}, shard {:?}, twice {}, \
                 profile {:?}); choose another file or remove it",
                path.display(),
                saved.seeds,
                saved.shard,
                saved.twice,
                saved.profile
            ));
        }
        Ok(saved)
    }

    /// The chunk numbers of this part of the campaign, counted from 0.
    fn chunks(&self) -> Range<u64> {
        let all = (self.seeds.end - self.seeds.start).div_ceil(CHUNK);
        let (part, total) = self.shard;
        0..(all + total - part) / total
    }

    /// The seeds of a chunk. Chunks are assigned to the parts round-robin.
    fn chunk(&self, number: u64) -> Range<u64> {
        let (part, total) = self.shard;
        let from = self.seeds.start + (number * total + part - 1) * CHUNK;
        from..(from + CHUNK).min(self.seeds.end)
    }

    fn finish(&self, summary: &Summary, elapsed: Duration) -> Result<ExitCode, String> {
        if let Some(path) = &self.summary {
            summary.save(path)?;
        }
        super::print(format_args!("{}", summary.to_text(elapsed)));
        let uncovered = summary.uncovered(RUNS_TO_COVER_COUNTS, RUNS_TO_COVER_MARKS);
        if !uncovered.is_empty() {
            say!("FAILED: coverage gap, these events never occurred: {}", uncovered.join(", "));
            return Ok(ExitCode::FAILURE);
        }
        let Some(failure) = summary.failures.first() else { return Ok(ExitCode::SUCCESS) };
        let twice = if self.twice { " --twice" } else { "" };
        let profile = match self.profile {
            Profile::Swarm => String::new(),
            other => format!(" --profile {other}"),
        };
        say!("replay: quorate-sim run --seed {}{profile}{twice} --verbose", failure.seed);
        Ok(ExitCode::FAILURE)
    }
}

impl SharedState<'_> {
    fn run_worker(&self) {
        loop {
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            if number >= self.campaign.chunks().end || self.stop.load(Ordering::Relaxed) {
                return;
            }
            let seeds = self.campaign.chunk(number);
            if self.with_summary(|summary| summary.has_done(&seeds)) {
                self.bar.inc(seeds.end - seeds.start);
                continue;
            }
            let began = processor_time();
            let mut reports = Vec::new();
            for seed in seeds.clone() {
                let report = self.run_seed(seed);
                let clean = report.is_clean();
                reports.push(report);
                self.bar.inc(1);
                if !clean && !self.campaign.keep_going {
                    self.stop.store(true, Ordering::Relaxed);
                }
                if self.stop.load(Ordering::Relaxed) {
                    break;
                }
            }
            let elapsed = processor_time().saturating_sub(began);
            self.with_summary(|summary| summary.add_cpu_time(elapsed));
            self.record_chunk(&seeds, &reports);
        }
    }

    fn run_seed(&self, seed: u64) -> Report {
        let plan = self.campaign.profile.plan(seed);
        match self.campaign.twice {
            true => run_plan_twice(plan),
            false => run_plan(plan, Options::default()).0,
        }
    }

    fn record_chunk(&self, seeds: &Range<u64>, reports: &[Report]) {
        self.with_summary(|summary| {
            for report in reports {
                summary.add(report);
                if let Some(violation) = &report.violation {
                    self.bar.println(format!("seed {}: {violation}", report.seed));
                }
            }
            if reports.len() as u64 == seeds.end - seeds.start {
                summary.mark_done(seeds);
            }
            self.bar.set_message(format!("{} failed", summary.failures.len()));
            if let Some(path) = &self.campaign.summary
                && summary.is_save_due(SAVE_EVERY)
            {
                summary.mark_saved();
                if let Err(problem) = summary.save(path) {
                    self.bar.println(problem);
                }
            }
        });
    }

    fn with_summary<T>(&self, act: impl FnOnce(&mut Summary) -> T) -> T {
        let mut summary = self.summary.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        act(&mut summary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn campaign(seeds: Range<u64>, shard: (u64, u64)) -> Campaign {
        let (jobs, summary, profile) = (None, None, Profile::Swarm);
        Campaign { seeds, jobs, shard, twice: false, keep_going: false, summary, profile }
    }

    #[test]
    fn shards_cover_all_seeds_without_overlap() {
        for (seeds, total) in [(0..1_000, 3), (7..8, 2), (5..5 + 32 * 7 + 1, 4), (0..32, 1)] {
            let mut seen: Vec<u64> = Vec::new();
            for part in 1..=total {
                let campaign = campaign(seeds.clone(), (part, total));
                seen.extend(campaign.chunks().flat_map(|number| campaign.chunk(number)));
            }
            seen.sort_unstable();
            assert_eq!(seen, seeds.collect::<Vec<_>>());
        }
    }

    #[test]
    fn rejects_invalid_ranges_and_shards() {
        assert_eq!(seeds("3..9"), Ok(3..9));
        assert!(seeds("9..3").is_err() && seeds("3").is_err() && seeds("a..b").is_err());
        assert_eq!(shard("2/8"), Ok((2, 8)));
        assert!(shard("0/8").is_err() && shard("9/8").is_err() && shard("1").is_err());
    }
}
