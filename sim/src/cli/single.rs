//! The `run` subcommand, which runs a single seed, case or scenario.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use crate::outcome::Report;
use crate::plan::{Plan, Scenario};
use crate::trace::Trace;
use crate::view::page;
use crate::{Options, run_plan, run_plan_twice};

use super::shrink::RunSelector;

/// The number of trailing trace lines printed for a failed run.
const LINES_SHOWN: usize = 60;

/// Run one seed or scenario.
#[derive(Debug, Args)]
pub(super) struct Run {
    #[command(flatten)]
    selector: RunSelector,
    /// Run a scripted part of the cluster's lifecycle, and tell what happens.
    #[arg(long, value_name = "NAME", group = "Source", conflicts_with = "profile")]
    scenario: Option<Scenario>,
    /// Print the plan and every event. Repeat to include heartbeats.
    #[arg(long, short, action = clap::ArgAction::Count)]
    verbose: u8,
    /// Run twice and check that all events are identical.
    #[arg(long)]
    twice: bool,
    /// Write an interactive timeline of the run to a self-contained HTML file. It shows requests,
    /// messages, Raft roles, faults and any invariant violation.
    #[arg(long, value_name = "FILE", conflicts_with = "twice")]
    html: Option<PathBuf>,
}

impl Run {
    pub(super) fn run(&self) -> Result<ExitCode, String> {
        let plan = match self.scenario {
            Some(scenario) => scenario.script().plan,
            None => self.selector.case()?.plan(),
        };
        if self.verbose > 0 {
            super::print(format_args!("{plan}"));
        }
        let report = if self.twice { run_plan_twice(plan) } else { self.run_once(plan)? };
        if self.scenario.is_some() && report.is_clean() {
            say!(
                "no invariant was violated in {} events, hash {:016x}",
                report.events,
                report.hash
            );
        } else {
            say!("{}", line(&report));
        }
        if self.verbose > 0 {
            let (counts, marks) = (report.counts.iter(), report.marks.iter());
            for (name, count) in counts.chain(marks).filter(|(_, count)| **count > 0) {
                say!("  {name} {count}");
            }
        }
        Ok(if report.is_clean() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn run_once(&self, plan: Plan) -> Result<Report, String> {
        let trace = match self.verbose {
            0 => Trace::keep(LINES_SHOWN),
            level => Trace::print(level > 1),
        };
        let trace = if self.html.is_some() { trace.recording() } else { trace };
        let is_narrated = self.html.is_some() || self.scenario.is_some();
        let trace = if is_narrated { trace.narrating(&plan) } else { trace };
        let html = self.html.as_ref().map(|file| (file, plan.clone()));
        let (report, mut trace) = run_plan(plan, Options { trace });
        let story = trace.take_story();
        if let Some(scenario) = self.scenario {
            let chapters = scenario.script().chapters;
            say!("{}.\n{}", scenario.summary(), story.in_chapters(&chapters));
        }
        let (lines, recording) = trace.into_parts();
        if !report.is_clean() {
            lines.iter().for_each(|line| say!("{line}"));
        }
        if let (Some((file, plan)), Some(recording)) = (html, recording) {
            let page =
                page((&plan, self.scenario), &report, (&recording, &story), &self.replay_command());
            std::fs::write(file, page)
                .map_err(|error| format!("cannot write {}: {error}", file.display()))?;
            say!("timeline written to {}", file.display());
        }
        Ok(report)
    }

    /// The command line that replays this run.
    fn replay_command(&self) -> String {
        match self.scenario {
            Some(scenario) => format!("quorate-sim run --scenario {}", scenario.name()),
            None => format!("quorate-sim run {} --verbose", self.selector),
        }
    }
}

/// Formats the result of a run.
pub fn line(report: &Report) -> String {
    let seconds = report.simulated_ms / 1_000;
    let head = format!(
        "seed {}: {} events in {seconds} simulated seconds, hash {:016x}",
        report.seed, report.events, report.hash
    );
    match (&report.violation, report.converged_ms) {
        (Some(violation), _) => {
            format!("{head}\nFAILED at {} ms: {violation}", report.violated_at / 1_000_000)
        }
        (None, Some(ms)) if report.is_healthy => {
            let excess = report.budget_exceeded_by.as_ref();
            let excess =
                excess.map(|cause| format!(", although {cause} exceeded the fault budget"));
            format!("{head}, healthy {ms} ms after the last fault{}", excess.unwrap_or_default())
        }
        (None, Some(_)) => {
            let cause = report.budget_exceeded_by.as_deref().unwrap_or_default();
            format!(
                "{head}, beyond the fault budget because of {cause}; the servers report what is out of service"
            )
        }
        (None, None) => head,
    }
}
