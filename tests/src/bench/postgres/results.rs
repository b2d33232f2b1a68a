//! The medians of all rounds, as a Markdown table.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use super::Variant;
use super::measurement::Measurement;
use super::workload::Workload;
use crate::report::Samples;

/// The background load, in cores, above which the machine counts as busy. Kernel threads use up to
/// 0.15 cores on behalf of the measured system.
const BACKGROUND_MAX: f64 = 0.3;
/// The lines that enclose the generated section of a document.
const SECTION_START: &str = "<!-- bench postgres: start -->\n";
const SECTION_END: &str = "<!-- bench postgres: end -->\n";

const COLUMNS: [&str; 10] = [
    "Workload",
    "System",
    "ops/s",
    "Spread",
    "Ratio",
    "Conflicts",
    "p50 ms",
    "p99 ms",
    "Server µs",
    "Client µs",
];
/// The number of leading columns that are aligned to the left.
const TEXT_COLUMNS: usize = 2;

pub(super) struct Results {
    conditions: Vec<String>,
    rounds: BTreeMap<(Workload, Variant), Vec<Measurement>>,
}

/// The median throughput of one variant under one workload.
pub(super) struct Throughput {
    pub(super) workload: Workload,
    pub(super) variant: Variant,
    pub(super) rate: f64,
    /// Relative to PostgreSQL with the same network, if that is another measured variant.
    pub(super) ratio: Option<f64>,
}

impl Results {
    pub(super) fn new(conditions: Vec<String>) -> Self {
        Self { conditions, rounds: BTreeMap::new() }
    }

    pub(super) fn add(&mut self, workload: Workload, variant: Variant, measurement: Measurement) {
        self.rounds.entry((workload, variant)).or_default().push(measurement);
    }

    fn samples(&self, key: (Workload, Variant), value: fn(&Measurement) -> f64) -> Samples {
        self.rounds.get(&key).into_iter().flatten().map(value).collect()
    }

    /// Returns the throughputs, ordered by workload and then by variant.
    pub(super) fn throughputs(&self) -> Vec<Throughput> {
        let throughput = |&(workload, variant): &(Workload, Variant)| {
            let rate = |variant| self.samples((workload, variant), |run| run.rate).median();
            let ratio = rate(variant) / rate(variant.baseline());
            let ratio = (variant != variant.baseline() && ratio.is_finite()).then_some(ratio);
            Throughput { workload, variant, rate: rate(variant), ratio }
        };
        self.rounds.keys().map(throughput).collect()
    }

    fn row(&self, throughput: &Throughput, starts_group: bool) -> [String; COLUMNS.len()] {
        let &Throughput { workload, variant, rate, ratio } = throughput;
        let samples = |value| self.samples((workload, variant), value);
        let rates = samples(|run| run.rate);
        let spread = (rates.count() > 1.0).then(|| (rates.max() - rates.min()) / rate * 100.0);
        let servers_us = samples(|run| run.servers_us).median();
        let has_conflicts = workload.is_interactive() && variant == Variant::Concurrent;
        let percent = |run: &Measurement| {
            100.0 * run.conflicts as f64 / (run.conflicts + run.acknowledged) as f64
        };
        let conflicts = samples(percent).max();
        [
            if starts_group { workload.label().to_owned() } else { String::new() },
            variant.label().to_owned(),
            with_separators(rate),
            spread.map_or_else(String::new, |percent| format!("{percent:.0}%")),
            ratio.map_or_else(String::new, |ratio| format!("{ratio:.2}")),
            if has_conflicts { format!("{conflicts:.2}%") } else { String::new() },
            format!("{:.3}", samples(|run| run.p50_ms).median()),
            format!("{:.3}", samples(|run| run.p99_ms).median()),
            if variant == Variant::Sqlite { String::new() } else { format!("{servers_us:.1}") },
            format!("{:.1}", samples(|run| run.client_us).median()),
        ]
    }

    /// Returns the table, padded so that it is readable in a terminal, and the run's conditions.
    pub(super) fn markdown(&self) -> String {
        let mut rows = vec![COLUMNS.map(str::to_owned)];
        for group in self.throughputs().chunk_by(|a, b| a.workload == b.workload) {
            rows.extend(group.iter().enumerate().map(|(index, item)| self.row(item, index == 0)));
        }
        let widths: [usize; COLUMNS.len()] = std::array::from_fn(|column| {
            rows.iter().map(|row| row[column].chars().count()).max().unwrap_or_default()
        });
        let rule = std::array::from_fn(|column| {
            "-".repeat(widths[column] - 1) + if column < TEXT_COLUMNS { "-" } else { ":" }
        });
        rows.insert(1, rule);
        let mut text = String::new();
        for row in rows {
            for (column, (cell, width)) in row.iter().zip(widths).enumerate() {
                let _ = match column {
                    ..TEXT_COLUMNS => write!(text, "| {cell:<width$} "),
                    _ => write!(text, "| {cell:>width$} "),
                };
            }
            text += "|\n";
        }
        text += "\n";
        for condition in &self.conditions {
            let _ = writeln!(text, "- {condition}");
        }
        let runs = self.rounds.values().flatten();
        let cores = Samples::from_iter(runs.map(|run| run.background_cores));
        let (median, max) = (cores.median(), cores.max());
        let _ = writeln!(
            text,
            "- Other load, including kernel threads and the relay: median {median:.2} cores, \
             maximum {max:.2}."
        );
        if median > BACKGROUND_MAX {
            text +=
                "- **The machine was busy with other work, so these results are unreliable.**\n";
        }
        text
    }

    /// Replaces the generated section of the document at `path`, or appends one.
    pub(super) fn update_document(&self, path: &Path) {
        let document = match fs::read_to_string(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            other => other.expect("read the document"),
        };
        let (before, rest) = document.split_once(SECTION_START).unwrap_or((&document, ""));
        let after = rest.split_once(SECTION_END).map_or(rest, |(_, after)| after);
        let text = format!("{before}{SECTION_START}\n{}\n{SECTION_END}{after}", self.markdown());
        fs::write(path, text).expect("write the document");
    }
}

/// Formats `value` as an integer with commas between groups of three digits.
pub(super) fn with_separators(value: f64) -> String {
    let mut text = format!("{value:.0}");
    for index in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(index, ',');
    }
    text
}
