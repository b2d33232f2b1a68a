//! The problems in a node's status, as `quorate status` and the console list them.

use quorate_node::ConditionReport;

use super::view::StatusView;
use crate::escape::printable;

/// Maximum number of conditions shown with the same code.
pub const SIMILAR_SHOWN: usize = 5;

/// One line for each condition and warning, most urgent first. A failure can affect thousands of
/// shards, so only the first few conditions with each code are spelled out.
pub fn all_problems(view: &StatusView) -> Vec<String> {
    let mut lines = Vec::new();
    for similar in view.conditions.chunk_by(|a, b| a.code == b.code) {
        let (shown, rest) = similar.split_at(similar.len().min(SIMILAR_SHOWN));
        lines.extend(shown.iter().map(|condition| printable(&condition.to_string())));
        lines.extend(rest.first().map(|ConditionReport { title, .. }| {
            format!("{title}: {} more like this; `quorate status --json` lists all.", rest.len())
        }));
    }
    lines.extend(view.warnings.iter().cloned());
    lines.extend(unanswered(view));
    lines
}

/// Names the servers whose statistics are missing, if any.
fn unanswered(view: &StatusView) -> Option<String> {
    let silent = view.gathered.unanswered.iter();
    let silent = Vec::from_iter(silent.map(|entry| format!("{} ({})", entry.server, entry.why)));
    (!silent.is_empty())
        .then(|| format!("NO ANSWER: {}. Their values are shown as `?`.", silent.join(", ")))
}
