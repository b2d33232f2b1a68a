//! Collects the times of `bench wide`, and ranks the gaps.

use std::collections::BTreeMap;

use clap::ValueEnum as _;

use super::Interface;
use crate::report::Samples;

/// The times of those who take turns at one work.
pub(super) struct Times<K>(BTreeMap<K, Vec<f64>>);

impl<K: Ord + Copy> Times<K> {
    pub(super) fn new(contestants: impl IntoIterator<Item = K>) -> Self {
        Self(contestants.into_iter().map(|it| (it, Vec::new())).collect())
    }

    /// Calls `measure`, which returns seconds, for each contestant in each round.
    pub(super) fn take_turns(&mut self, rounds: u32, mut measure: impl FnMut(K) -> f64) {
        for _ in 0..rounds {
            self.0.iter_mut().for_each(|(contestant, times)| times.push(measure(*contestant)));
        }
    }

    pub(super) fn median(&self, contestant: K) -> f64 {
        Samples::from_iter(self.0[&contestant].iter().copied()).median()
    }
}

/// One work at one size through one interface.
pub(super) struct Line {
    pub(super) name: &'static str,
    pub(super) size: usize,
    pub(super) interface: Interface,
    /// The times of Quorate, PostgreSQL and SQLite.
    pub(super) seconds: [f64; 3],
}

impl Line {
    fn ratio(&self) -> f64 {
        self.seconds[0] / self.seconds[1]
    }

    /// A row of a Markdown table. `all` may have the same work at a tenth of the size.
    pub(super) fn row(&self, all: &[Self]) -> String {
        let Self { name, size, interface, seconds } = *self;
        let smaller =
            all.iter().find(|it| (it.name, it.interface, it.size * 10) == (name, interface, size));
        let growth = |of: usize| {
            smaller.map_or_else(String::new, |it| format!("{:.1}", seconds[of] / it.seconds[of]))
        };
        let [ours, postgres, sqlite] = seconds.map(|it| it * 1e3);
        format!(
            "| {name:<18} | {size:>7} | {:<9} | {ours:>10.1} | {postgres:>13.1} | {sqlite:>9.1} | {:>5.2} | {:>6} | {:>8} |",
            interface.to_string(),
            self.ratio(),
            growth(0),
            growth(2),
        )
    }
}

/// Prints all lines with the worst first, and a summary for each interface.
pub(super) fn print(mut lines: Vec<Line>) {
    lines.sort_by(|a, b| b.ratio().total_cmp(&a.ratio()));
    println!(
        "| Work               |    Size | Interface | Quorate ms | PostgreSQL ms | SQLite ms | Ratio | Growth | SQLite's |"
    );
    println!("|---|--:|---|--:|--:|--:|--:|--:|--:|");
    lines.iter().for_each(|line| println!("{}", line.row(&lines)));
    println!(
        "\n| Interface | Rows | Geometric mean | At most 1 | Above 3 |\n|---|--:|--:|--:|--:|"
    );
    let summarize = |label: &str, includes: &dyn Fn(Interface) -> bool| {
        let ratios =
            Vec::from_iter(lines.iter().filter(|it| includes(it.interface)).map(Line::ratio));
        let count = |test: fn(&&f64) -> bool| ratios.iter().filter(test).count();
        let mean = (ratios.iter().map(|it| it.ln()).sum::<f64>() / ratios.len() as f64).exp();
        if !ratios.is_empty() {
            let (rows, fast, slow) =
                (ratios.len(), count(|it| **it <= 1.0), count(|it| **it > 3.0));
            println!("| {label} | {rows} | {mean:.2} | {fast} | {slow} |");
        }
    };
    for &interface in Interface::value_variants() {
        summarize(&interface.to_string(), &|it| it == interface);
    }
    summarize("all but batching", &|it| it != Interface::Batching);
    println!("\ntargets: a geometric mean of at most 0.7, and no ratio above 3");
}
