//! Collects the writes of a script's transaction, so that one request carries many of them.

use std::ops::Range;

use quorate_node::sql::Statement;
use quorate_service::hrana::values_bytes;

use super::errors::ShellError;
use super::session::Session;
use crate::commands::script::literals::LiteralInsert;

/// The queue is full at this many bytes, or [`STATEMENTS_MAX`] statements after merging.
const BYTES_MAX: usize = 1024 * 1024;
const STATEMENTS_MAX: usize = 1000;
/// Inserts are merged up to this many bytes.
const MERGED_BYTES_MAX: usize = 32 * 1024;

/// A statement that changes rows and returns none.
pub(super) enum Write {
    Single(Statement),
    /// May be merged with adjacent inserts into the same table, which the owner then compiles once.
    /// Foreign keys must be off, since they are checked at the end of each statement.
    Mergeable(LiteralInsert),
}

impl Write {
    fn to_statement(&self) -> Statement {
        match self {
            Self::Single(statement) => statement.clone(),
            Self::Mergeable(insert) => insert.to_statement(),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Single(statement) => statement.sql.len() + values_bytes(&statement.args),
            Self::Mergeable(insert) => insert.sql.len(),
        }
    }

    fn head_and_rows(&self) -> Option<(&str, &str)> {
        match self {
            Self::Mergeable(insert) if !insert.is_large() => Some(insert.head_and_rows()),
            _ => None,
        }
    }
}

/// Writes that have not been sent yet, with their line numbers.
#[derive(Default)]
pub(super) struct WriteQueue {
    writes: Vec<(usize, Write)>,
    /// The ranges of `writes` that become one statement each.
    groups: Vec<Range<usize>>,
    bytes: usize,
    last_group_bytes: usize,
}

impl WriteQueue {
    /// Adds a write to the session's transaction. It may run only at the next [`Self::flush`].
    pub(super) fn push(
        &mut self,
        session: &mut Session,
        line: usize,
        write: Write,
    ) -> Result<(), ShellError> {
        if self.bytes + write.bytes() > BYTES_MAX || self.groups.len() == STATEMENTS_MAX {
            self.flush(session)?;
        }
        let head = write.head_and_rows().map(|(head, _)| head);
        let last_head = self.writes.last().and_then(|(_, last)| Some(last.head_and_rows()?.0));
        let merges = head.is_some() && head == last_head;
        match self.groups.last_mut() {
            Some(group) if merges && self.last_group_bytes < MERGED_BYTES_MAX => group.end += 1,
            _ => {
                self.groups.push(self.writes.len()..self.writes.len() + 1);
                self.last_group_bytes = 0;
            }
        }
        self.bytes += write.bytes();
        self.last_group_bytes += write.bytes();
        self.writes.push((line, write));
        Ok(())
    }

    /// Runs the queued writes in order, until one fails. The queue is empty afterwards.
    ///
    /// # Errors
    /// The error of the failed write, with its line.
    pub(super) fn flush(&mut self, session: &mut Session) -> Result<(), ShellError> {
        let Self { writes, groups, .. } = std::mem::take(self);
        run(session, &writes, &groups)
    }
}

fn run(
    session: &mut Session,
    writes: &[(usize, Write)],
    groups: &[Range<usize>],
) -> Result<(), ShellError> {
    let (Some(first), Some(last)) = (groups.first(), groups.last()) else { return Ok(()) };
    let statements = groups.iter().map(|group| merge(&writes[group.clone()])).collect();
    let Err(error) = session.run_all(statements) else { return Ok(()) };
    let failed = error.statement.filter(|index| *index < groups.len());
    let range = failed.map_or(first.start..last.end, |index| groups[index].clone());
    match failed {
        // Find the line by running the merged inserts one by one.
        Some(index) if range.len() > 1 && session.is_writing() => {
            let singles: Vec<_> = range.map(|write| write..write + 1).collect();
            singles.chunks(STATEMENTS_MAX).try_for_each(|chunk| run(session, writes, chunk))?;
            run(session, writes, &groups[index + 1..])
        }
        _ => Err(error.on_lines(writes[range.start].0, writes[range.end - 1].0)),
    }
}

fn merge(group: &[(usize, Write)]) -> Statement {
    let mut statement = group[0].1.to_statement();
    for (_, rows) in group[1..].iter().filter_map(|(_, write)| write.head_and_rows()) {
        statement.sql.push(',');
        statement.sql += rows;
    }
    statement
}
