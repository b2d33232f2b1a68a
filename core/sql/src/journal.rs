//! The record of a transaction's steps, with which it can be run again elsewhere or later.

use std::sync::Arc;

use quorate_raft::ids::ClusterSecret;
use serde::{Deserialize, Serialize};

use super::classify::StatementKind;
use super::error::{RequestError, SqlError};
use super::inputs::Inputs;
use super::response::{Outcome, Reply, Response};
use super::state::StateChange;
use super::value::{Rows, Statements};

/// An error quotes at most this many bytes of a statement.
const QUOTED_BYTES_MAX: usize = 200;

/// A BLAKE3 hash of everything that a client learns from a step: columns, rows, counts, errors and
/// connection state. The exception is `total_changes()`, which includes the housekeeping of full-text
/// indexes and so depends on what other transactions have written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Digest([u8; 32]);

impl Digest {
    /// The digest of a step that the engine has run.
    #[must_use]
    pub fn of_outcome(outcome: &Outcome) -> Self {
        Self::of(outcome.result.as_deref(), outcome.state.as_ref())
    }

    /// The digest of the response to a step, or `None` if its statements did not run.
    #[must_use]
    pub fn of_response(response: &Response) -> Option<Self> {
        let result = match &response.reply {
            Reply::Failed(RequestError::Sql(error)) => Err(error),
            Reply::Failed(_) => return None,
            reply => Ok(reply.rows()),
        };
        Some(Self::of(result, response.state.as_ref()))
    }

    fn of(result: Result<&[Rows], &SqlError>, state: Option<&StateChange>) -> Self {
        let results = result.map(|results| {
            let comparable = results.iter().map(|result| {
                let Rows {
                    columns,
                    rows,
                    spooled,
                    description,
                    affected,
                    last_insert_rowid,
                    feed_position: _,
                    missing: _,
                } = result;
                // Each execution writes its own spool, so only the content counts.
                let spooled = spooled.as_ref().map(|spooled| spooled.digest);
                (columns, rows, spooled, description, affected, last_insert_rowid)
            });
            comparable.collect::<Vec<_>>()
        });
        let state = state.map(|state| StateChange { total_changes: 0, ..state.clone() });
        let mut bytes = quorate_codec::encode(&(results, state));
        // Appended, so that a whole result has the same digest in release 0.3.
        let missing = result.into_iter().flatten().filter_map(|it| it.missing.as_ref());
        bytes.extend(missing.flat_map(quorate_codec::encode));
        Self(blake3::hash(&bytes).into())
    }
}

/// A step that has run.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct JournalStep {
    /// Its statements and connection state.
    pub transaction: Statements,
    /// The digest of its result.
    pub digest: Digest,
    /// The inputs that it has used, if any.
    pub inputs: Option<Arc<Inputs>>,
}

impl JournalStep {
    /// Approximate memory size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        Self::bytes_of(&self.transaction) + self.inputs.as_ref().map_or(0, |inputs| inputs.bytes())
    }

    /// The size of a step without inputs.
    #[must_use]
    pub fn bytes_of(transaction: &Statements) -> usize {
        size_of::<Self>() + transaction.bytes()
    }
}

/// The steps of a transaction, in order.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Vec<JournalStep>", into = "Vec<JournalStep>")]
pub struct Journal {
    steps: Vec<JournalStep>,
    bytes: usize,
}

impl Journal {
    /// The steps, oldest first.
    #[must_use]
    pub fn steps(&self) -> &[JournalStep] {
        &self.steps
    }

    /// Approximate memory size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The steps that may have an effect. They suffice on the state on which the journal has run.
    #[must_use]
    pub fn without_queries(&self) -> Self {
        let has_effect = |step: &&JournalStep| {
            step.transaction.statements().iter().any(|it| it.kind() != StatementKind::Query)
        };
        Vec::from_iter(self.steps.iter().filter(has_effect).cloned()).into()
    }

    /// Whether the inputs of all steps were drawn by an engine of the cluster with this secret.
    #[must_use]
    pub fn is_signed(&self, secret: ClusterSecret) -> bool {
        self.steps.iter().all(|step| {
            step.inputs.as_ref().is_none_or(|inputs| inputs.is_signed(secret, &step.transaction))
        })
    }

    /// Checks the outcome of repeating the step with this index.
    ///
    /// # Errors
    /// A [conflict](SqlError::is_conflict) that has `index` as its statement, or the
    /// [transient](SqlError::is_transient) error of the repetition.
    pub fn check(&self, index: usize, outcome: &Outcome) -> Result<(), SqlError> {
        match outcome.error() {
            _ if Digest::of_outcome(outcome) == self.steps[index].digest => Ok(()),
            Some(error) if error.is_transient() => Err(SqlError { statement: 0, ..error.clone() }),
            _ => Err(self.conflict(index, &self.steps[index].transaction)),
        }
    }

    /// The conflict of `step`, which has this index or would get it.
    #[must_use]
    pub fn conflict(&self, index: usize, step: &Statements) -> SqlError {
        let count = |step: &Statements| step.statements().iter().filter(|it| !it.describe).count();
        let number = 1 + self.steps[..index].iter().map(|it| count(&it.transaction)).sum::<usize>();
        let sql = step.statements().first().map_or("", |statement| statement.sql.trim());
        let quoted = &sql[..sql.floor_char_boundary(QUOTED_BYTES_MAX)];
        let more = if quoted.len() < sql.len() { "…" } else { "" };
        let what = match count(step) {
            ..=1 => format!("statement {number} ({quoted}{more})"),
            count => format!("statements {number} ({quoted}{more}) to {}", number + count - 1),
        };
        SqlError::conflict(index, &what)
    }

    /// Appends a step and returns true, unless the journal would then exceed `bytes_max`.
    #[must_use]
    pub fn append(&mut self, step: JournalStep, bytes_max: usize) -> bool {
        let bytes = self.bytes + step.bytes();
        if bytes <= bytes_max {
            self.steps.push(step);
            self.bytes = bytes;
        }
        bytes <= bytes_max
    }
}

impl From<Vec<JournalStep>> for Journal {
    fn from(steps: Vec<JournalStep>) -> Self {
        Self { bytes: steps.iter().map(JournalStep::bytes).sum(), steps }
    }
}

impl From<Journal> for Vec<JournalStep> {
    fn from(journal: Journal) -> Self {
        journal.steps
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SpoolId, SpooledRows};
    use quorate_raft::ids::NodeId;

    #[test]
    fn spooled_rows_compare_by_content() {
        let digest = |key, content| {
            let id = SpoolId { holder: NodeId(1), key };
            let handle = SpooledRows { id, start: 0, end: 9, width: 1, digest: [content; 32] };
            let rows = Rows { spooled: Some(Box::new(handle)), ..Rows::default() };
            Digest::of_outcome(&Ok(vec![rows]).into())
        };
        assert_eq!(digest(1, 7), digest(2, 7));
        assert_ne!(digest(1, 7), digest(1, 8));
    }

    #[test]
    fn client_and_owner_compute_the_same_digest() {
        let state = Some(StateChange { changes: 3, ..StateChange::default() });
        for result in [Ok(vec![Rows::default()]), Err(SqlError::disk_full("full".to_owned()))] {
            let outcome = Outcome { result: result.clone(), state: state.clone() };
            let digest = Digest::of_outcome(&outcome);
            let response = outcome.respond(|rows| Reply::Stepped { rows });
            assert_eq!(Digest::of_response(&response), Some(digest));
            assert_ne!(Digest::of_outcome(&result.into()), digest, "the state counts");
        }
        assert_eq!(Digest::of_response(&RequestError::Busy.into()), None);
    }
}
