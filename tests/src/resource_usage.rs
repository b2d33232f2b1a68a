//! CPU and memory usage of processes, read from `/proc`.

use std::fs;

/// Microseconds per tick in `/proc/PID/stat`. The kernel's `USER_HZ` is 100.
const TICK_US: u64 = 10_000;

/// Resource usage of a list of processes, since they started or over an interval.
#[derive(Debug)]
pub struct ResourceUsage {
    /// User and system time of each process, in microseconds.
    pub cpu_us: Vec<u64>,
}

impl ResourceUsage {
    /// Reads the usage of `processes` since they started.
    ///
    /// # Panics
    /// If one of the processes is not running.
    #[must_use]
    pub fn now(processes: &[u32]) -> Self {
        Self { cpu_us: processes.iter().copied().map(cpu_us).collect() }
    }

    /// Returns the usage between the earlier sample `before` and this one.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        Self {
            cpu_us: self.cpu_us.iter().zip(&before.cpu_us).map(|(now, then)| now - then).collect(),
        }
    }
}

/// The resident set size of a process, in kB.
///
/// # Panics
/// If the process is not running.
#[must_use]
pub fn resident_kb(process: u32) -> u64 {
    status_kb(process, "VmRSS:")
}

/// The largest [`resident_kb`] that a process has had.
#[must_use]
pub fn peak_resident_kb(process: u32) -> u64 {
    status_kb(process, "VmHWM:")
}

fn status_kb(process: u32, field: &str) -> u64 {
    let status =
        fs::read_to_string(format!("/proc/{process}/status")).expect("the process is running");
    let line = status.lines().find(|line| line.starts_with(field)).expect("a line");
    line.split_whitespace().nth(1).and_then(|kb| kb.parse().ok()).expect("a number")
}

fn cpu_us(process: u32) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).expect("the process is running");
    // Skip the parenthesized process name, which may contain spaces.
    let (_, fields) = stat.rsplit_once(')').expect("a name");
    let ticks = fields.split_whitespace().skip(11).take(2);
    ticks.map(|ticks| ticks.parse::<u64>().expect("a number")).sum::<u64>() * TICK_US
}

/// The busy time of all CPUs since boot, in microseconds.
///
/// # Panics
/// If `/proc/stat` cannot be read.
#[must_use]
pub fn system_busy_us() -> u64 {
    let stat = fs::read_to_string("/proc/stat").expect("/proc/stat is readable");
    let line = stat.lines().next().unwrap_or_default();
    let ticks: Vec<u64> = line.split_whitespace().skip(1).map_while(|t| t.parse().ok()).collect();
    // Exclude idle (3), iowait (4) and the guest columns, which user time already includes.
    let is_busy = |column: &usize| *column != 3 && *column != 4 && *column < 8;
    (0..ticks.len()).filter(is_busy).map(|column| ticks[column]).sum::<u64>() * TICK_US
}
