//! The result of one run, and the accounting of CPU time that all systems share.

use std::cell::{Cell, RefCell};
use std::fs;
use std::time::Instant;

use quorate_tests::{eventually, system_busy_us};

use super::{Load, TIMEOUT};
use crate::report::{Samples, ms};

/// Microseconds per tick in `/proc/PID/stat`. The kernel's `USER_HZ` is 100.
const TICK_US: u64 = 10_000;

/// The result of one run of one workload.
pub(super) struct Measurement {
    /// All completed operations, including those of the warm-up.
    pub(super) acknowledged: u64,
    /// The attempts that had a conflict and were retried, including those of the warm-up.
    pub(super) conflicts: u64,
    /// The throughput in completed operations per second.
    pub(super) rate: f64,
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    /// CPU time per operation of all server processes.
    pub(super) servers_us: f64,
    /// CPU time per operation of the load generator.
    pub(super) client_us: f64,
    /// CPU usage of everything else, including kernel threads and the relay.
    pub(super) background_cores: f64,
}

impl Measurement {
    /// Summarizes the `operations` that completed between two readings.
    pub(super) fn new(
        acknowledged: u64,
        operations: f64,
        latency_ms: &Samples,
        [start, end]: [CpuReading; 2],
    ) -> Self {
        let seconds = (end.time - start.time).as_secs_f64();
        let (servers_us, client_us) =
            (end.servers_us - start.servers_us, end.client_us - start.client_us);
        let background_us =
            (end.system_us - start.system_us).saturating_sub(servers_us + client_us);
        Self {
            acknowledged,
            conflicts: 0,
            rate: operations / seconds,
            p50_ms: latency_ms.median(),
            p99_ms: latency_ms.percentile(99),
            servers_us: servers_us as f64 / operations,
            client_us: client_us as f64 / operations,
            background_cores: background_us as f64 / 1e6 / seconds,
        }
    }
}

/// The CPU time used up to one instant.
#[derive(Clone, Copy)]
pub(super) struct CpuReading {
    time: Instant,
    servers_us: u64,
    client_us: u64,
    system_us: u64,
}

impl CpuReading {
    /// Reads the `servers` with their child processes, and the task `/proc/CLIENT`.
    pub(super) fn now(servers: &[u32], client: &str) -> Self {
        let time = Instant::now();
        let server_us = |pid: &u32| {
            eventually("the CPU time of a server is readable", TIMEOUT, || {
                process_tree_us(*pid).ok_or_else(|| format!("process {pid} or a child has exited"))
            })
        };
        Self {
            time,
            servers_us: servers.iter().map(server_us).sum(),
            client_us: cpu_times_us(client).expect("the client's CPU time").0,
            system_us: system_busy_us(),
        }
    }
}

/// Returns the CPU time of the task `/proc/TASK`, and that of its reaped children.
fn cpu_times_us(task: &str) -> Option<(u64, u64)> {
    let stat = fs::read_to_string(format!("/proc/{task}/stat")).ok()?;
    // Skip the parenthesized process name, which may contain spaces.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut next = || Some(fields.next()?.parse::<u64>().ok()? * TICK_US);
    Some((next()? + next()?, next()? + next()?))
}

/// Returns the CPU time of a process and of its current and past children. Fails if a child is
/// reaped meanwhile, because it would be counted twice or not at all.
fn process_tree_us(pid: u32) -> Option<u64> {
    let read_tree = || {
        let list = || fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok();
        let children = list()?;
        let (own, reaped) = cpu_times_us(&pid.to_string())?;
        let running = children.split_whitespace().map(|child| Some(cpu_times_us(child)?.0));
        let total = own + reaped + running.sum::<Option<u64>>()?;
        (list()? == children).then_some(total)
    };
    // Retry at once: backends exit in quick succession when pgbench disconnects.
    (0..100).find_map(|_| read_tree())
}

/// Times the operations of a load generator that runs on the current thread.
pub(super) struct Recorder<'a> {
    servers: &'a [u32],
    warm_until: Instant,
    deadline: Instant,
    /// Taken when the first operation completes after the warm-up.
    start: Cell<Option<CpuReading>>,
    acknowledged: Cell<u64>,
    latencies_ms: RefCell<Vec<f64>>,
}

impl<'a> Recorder<'a> {
    const CLIENT: &'static str = "thread-self";

    pub(super) fn start(load: Load, servers: &'a [u32]) -> Self {
        let warm_until = Instant::now() + load.warm_up;
        Self {
            servers,
            warm_until,
            deadline: warm_until + load.duration,
            start: Cell::new(None),
            acknowledged: Cell::new(0),
            latencies_ms: RefCell::default(),
        }
    }

    /// Returns the start time of the next operation, or `None` if the run is over.
    pub(super) fn begin(&self) -> Option<Instant> {
        Some(Instant::now()).filter(|now| *now < self.deadline)
    }

    /// Records the success of the operation that started at `began`.
    pub(super) fn complete(&self, began: Instant) {
        let now = Instant::now();
        self.acknowledged.set(self.acknowledged.get() + 1);
        if self.start.get().is_some() {
            self.latencies_ms.borrow_mut().push(ms(now - began));
        } else if now >= self.warm_until {
            self.start.set(Some(CpuReading::now(self.servers, Self::CLIENT)));
        }
    }

    pub(super) fn finish(self) -> Measurement {
        let end = CpuReading::now(self.servers, Self::CLIENT);
        let start = self.start.get().expect("an operation completes after the warm-up");
        let latency_ms = Samples::from_iter(self.latencies_ms.into_inner());
        Measurement::new(self.acknowledged.get(), latency_ms.count(), &latency_ms, [start, end])
    }
}
