//! Random numbers and generated keys for the in-memory engine.

use std::sync::Arc;

use crate::{Fingerprint, InputSource, SqlLimits, TableEnd};
use quorate_sql::{Inputs, Statements};

/// The sources of inputs, which the writer and the workspaces of a copy share.
#[derive(Clone, Debug, Default)]
pub(super) struct Sources {
    /// The number of nonces drawn.
    nonces: u64,
    /// During a step in a workspace: its [`PrivateOptions::ends`](crate::PrivateOptions::ends).
    pub ends: Vec<TableEnd>,
}

/// The inputs of one step or transaction.
pub(super) struct Generator<'a> {
    sources: &'a mut Sources,
    inputs: InputSource,
    term: u64,
}

impl Sources {
    pub(super) fn generator(
        &mut self,
        earlier: Option<Arc<Inputs>>,
        limits: &SqlLimits,
    ) -> Generator<'_> {
        let inputs = InputSource::new(earlier, limits);
        Generator { sources: self, inputs, term: limits.term.0 }
    }

    /// The generator for statements that are never repeated.
    pub(super) fn unrecorded(&mut self, limits: &SqlLimits) -> Generator<'_> {
        self.generator(None, limits)
    }
}

impl Generator<'_> {
    pub(super) fn random(&mut self) -> i64 {
        let mut bytes = [0; 8];
        self.inputs.fill_random(&mut bytes, || {
            self.sources.nonces += 1;
            (u128::from(self.term) << 64 | u128::from(self.sources.nonces)).to_le_bytes()
        });
        i64::from_le_bytes(bytes)
    }

    /// The key of a new row in `table`, whose largest one is `last`.
    pub(super) fn key_after(&self, table: &str, last: Option<i64>) -> i64 {
        let end = self.sources.ends.iter().find(|end| end.key == Fingerprint::end_of(table));
        last.max(end.map(|end| end.last)).map_or(1, |last| last.saturating_add(1))
    }

    pub(super) fn finish(self, step: &Statements) -> Option<Arc<Inputs>> {
        self.inputs.finish(step)
    }
}
