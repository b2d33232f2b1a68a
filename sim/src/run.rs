//! Entry points that run a seed or a plan and return its report.

use std::cell::{Cell, RefCell};
use std::panic;
use std::panic::AssertUnwindSafe;
use std::sync::Once;

use quorate_node::marks;

use crate::fingerprint::Fingerprint;
use crate::outcome::{Report, Violation};
use crate::plan::{Plan, Profile};
use crate::storage::{MemoryTier, Tier};
use crate::trace::Trace;
use crate::world::{EVENTS_MAX, World};

/// Options for a run.
#[derive(Debug, Default)]
pub struct Options {
    /// Where the run's trace goes.
    pub trace: Trace,
}

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
    static QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Installs a hook that captures panics during a run for the report instead of printing them.
fn capture_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let default_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if QUIET.get() {
                PANIC.with(|captured| *captured.borrow_mut() = Some(info.to_string()));
            } else {
                default_hook(info);
            }
        }));
    });
}

/// Runs a simulation to its end. A panic, such as a failed assertion in core, is reported as a
/// violation.
fn run_world(
    plan: Plan,
    tier: &'static dyn Tier,
    fingerprint: Fingerprint,
    trace: Trace,
    events_max: u64,
) -> (Report, Fingerprint, Trace) {
    capture_panics();
    let _before = marks::take();
    let mut world = World::new(plan, tier, fingerprint, trace);
    QUIET.set(true);
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| world.run(events_max)));
    QUIET.set(false);
    let mut report = outcome.unwrap_or_else(|_| {
        let text = PANIC.with(|captured| captured.borrow_mut().take()).unwrap_or_default();
        Report {
            seed: world.plan.seed,
            simulated_ms: world.now / 1_000_000,
            hash: world.hash(),
            violation: Some(Violation::new("panic", text)),
            violated_at: world.now,
            ..Report::default()
        }
    });
    report.marks =
        marks::take().into_iter().map(|(mark, count)| (mark.to_owned(), count)).collect();
    let (fingerprint, trace) = world.into_parts();
    report.events = fingerprint.events();
    (report, fingerprint, trace)
}

/// Runs a seed once. Returns the report and the trace.
pub fn run(seed: u64, options: Options) -> (Report, Trace) {
    run_plan(Profile::default().plan(seed), options)
}

/// Runs a plan once, with storage in memory.
pub fn run_plan(plan: Plan, options: Options) -> (Report, Trace) {
    run_plan_on(&MemoryTier, plan, options)
}

/// Runs a plan once, with the storage of `tier`.
pub fn run_plan_on(tier: &'static dyn Tier, plan: Plan, options: Options) -> (Report, Trace) {
    let (report, _, trace) =
        run_world(plan, tier, Fingerprint::default(), options.trace, EVENTS_MAX);
    (report, trace)
}

/// Runs a plan for at most `events_max` events.
pub(crate) fn run_plan_within(plan: Plan, events_max: u64) -> Report {
    run_world(
        plan,
        &MemoryTier,
        Fingerprint::default(),
        Trace::default(),
        events_max.min(EVENTS_MAX),
    )
    .0
}

/// Runs a seed twice and checks that all events are identical.
pub fn run_twice(seed: u64) -> Report {
    run_plan_twice(Profile::default().plan(seed))
}

/// Runs a plan twice and checks that all events are identical.
pub fn run_plan_twice(plan: Plan) -> Report {
    let seed = plan.seed;
    let (first, fingerprint, _) = run_world(
        plan.clone(),
        &MemoryTier,
        Fingerprint::recording(),
        Trace::default(),
        EVENTS_MAX,
    );
    let record = fingerprint.into_record();
    let (mut second, fingerprint, _) =
        run_world(plan, &MemoryTier, Fingerprint::comparing(record), Trace::default(), EVENTS_MAX);
    if let Some(event) = fingerprint.differs_at() {
        let detail = format!("two runs of seed {seed} first differ at event {event}");
        second.violation = Some(Violation::new("not-deterministic", detail));
    } else if first.hash != second.hash {
        let detail = format!("two runs of seed {seed} differ after their last event");
        second.violation = Some(Violation::new("not-deterministic", detail));
    }
    second
}
