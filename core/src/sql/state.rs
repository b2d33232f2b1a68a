//! Per-connection SQLite state for clients that do not have a SQLite connection of their own.
//!
//! All clients share an engine's connections, and consecutive requests may run on different
//! servers. A client that acts as one connection (a Hrana stream, the shell) therefore keeps the
//! [`ConnectionState`] itself, sends it with each request and gets the new state back.
//!
//! The encoding of requests and replies is frozen and the client protocol has no version
//! negotiation, so the state travels inside the existing types:
//!
//! * in a request, as the arguments of a final marker statement;
//! * in a successful reply, as the result of that statement;
//! * in an error, which has no results, as a suffix of the message.
//!
//! An engine of an earlier release runs the marker as a query that returns no rows.
//!
//! Settings and temporary objects need a longer marker, which is sent only if the client has any.
//! An earlier release fails on it rather than ignoring them. In a reply they are additional rows
//! before the counters, or an additional number in the suffix.

use bytes::Bytes;

use super::{Outcome, Rows, SqlError, Statement, Value};

const MARKER: &str = "SELECT ?, ?, ? WHERE 0 /* quorate: connection state */";
const EXTENDED_MARKER: &str = "SELECT ?, ?, ?, ?, ? FROM \
    [pragma settings and temporary tables require a newer release on this server]";
const ERROR_SUFFIX: &str = "; connection state: ";

/// The state that SQLite keeps per connection and that statements can observe.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConnectionState {
    /// The value of `last_insert_rowid()`.
    pub last_insert_rowid: i64,
    /// The value of `changes()`.
    pub changes: i64,
    /// The value of `total_changes()`.
    pub total_changes: i64,
    /// Whether the open transaction violates a deferred foreign key, so that `COMMIT` would fail.
    /// Reported by the engine and never sent to it.
    pub deferred_violation: bool,
    /// Whether a single-request transaction failed in a statement whose earlier changes SQLite would
    /// have kept (`OR FAIL`). It was rolled back all the same. Never sent to the engine.
    pub failed_with_changes: bool,
    /// The values of pragmas such as `query_only`, encoded by the engine. 0 means the defaults.
    pub settings: u32,
    /// The committed temporary objects and their rows, encoded by the engine. Empty if none exist.
    pub temp: Bytes,
}

/// The client's side.
impl ConnectionState {
    /// The statement to append to a request so that it runs with this state.
    #[must_use]
    pub fn marker(&self) -> Statement {
        let counters = [self.last_insert_rowid, self.changes, self.total_changes];
        let mut args = counters.map(Value::Integer).to_vec();
        if self.settings == 0 && self.temp.is_empty() {
            return Statement::with(MARKER, args);
        }
        args.extend([Value::Integer(self.settings.into()), Value::Blob(self.temp.to_vec())]);
        Statement::with(EXTENDED_MARKER, args)
    }

    /// Removes the marker's result from `results` and adopts the state in it.
    pub fn update_from_results(&mut self, results: &mut Vec<Rows>) {
        let mut rows = results.pop().unwrap_or_default().rows;
        if let Some(state) = integers(&rows.pop().unwrap_or_default()).map(Self::decode) {
            *self = Self { temp: std::mem::take(&mut self.temp), ..state };
            for value in rows.into_iter().flatten() {
                match value {
                    Value::Integer(settings) => self.settings = settings.try_into().unwrap_or(0),
                    Value::Blob(temp) => self.temp = temp.into(),
                    _ => {}
                }
            }
            return;
        }
        // An earlier release ran the request: use the counts in its results.
        for rows in results.iter().filter(|rows| rows.affected > 0 || rows.columns.is_empty()) {
            self.last_insert_rowid = rows.last_insert_rowid.unwrap_or(self.last_insert_rowid);
            self.changes = i64::try_from(rows.affected).unwrap_or(i64::MAX);
            self.total_changes = self.total_changes.saturating_add(self.changes);
        }
    }

    /// Removes the state from the end of an error message, if present, and adopts it.
    pub fn update_from_error(&mut self, message: &mut String) {
        let Some((text, suffix)) = message.rsplit_once(ERROR_SUFFIX) else { return };
        let numbers: Option<Vec<i64>> = suffix.split(' ').map(|word| word.parse().ok()).collect();
        if let Some((counters, rest)) = numbers.as_deref().and_then(<[i64]>::split_first_chunk) {
            let settings = rest.first().and_then(|bits| u32::try_from(*bits).ok()).unwrap_or(0);
            let temp = std::mem::take(&mut self.temp);
            *self = Self { settings, temp, ..Self::decode(*counters) };
            message.truncate(text.len());
        }
    }

    /// Accounts for the failure of a single autocommit statement. If the statement ran and its
    /// implicit commit failed, SQLite counts none of its rows.
    pub fn autocommit_failed(&mut self, error: &SqlError) {
        if error.statement > 0 {
            self.total_changes = self.total_changes.saturating_sub(self.changes);
            self.changes = 0;
        }
    }

    fn decode([last_insert_rowid, changes, total_changes, flags]: [i64; 4]) -> Self {
        let (deferred_violation, failed_with_changes) = (flags & 1 != 0, flags & 2 != 0);
        Self {
            last_insert_rowid,
            changes,
            total_changes,
            deferred_violation,
            failed_with_changes,
            ..Self::default()
        }
    }
}

/// The engine's side.
impl ConnectionState {
    /// Splits a request into the client's own statements and the state that it sent, if any.
    #[must_use]
    pub fn split(statements: &[Statement]) -> (&[Statement], Option<Self>) {
        if let Some((last, rest)) = statements.split_last()
            && last.sql == MARKER
            && let Some([rowid, changes, total]) = integers(&last.args)
        {
            return (rest, Some(Self::decode([rowid, changes, total, 0])));
        }
        if let Some((last, rest)) = statements.split_last()
            && last.sql == EXTENDED_MARKER
            && let [numbers @ .., Value::Blob(temp)] = last.args.as_slice()
            && let Some([rowid, changes, total, settings]) = integers(numbers)
            && let Ok(settings) = settings.try_into()
        {
            let (counters, temp) = (Self::decode([rowid, changes, total, 0]), temp.clone().into());
            return (rest, Some(Self { settings, temp, ..counters }));
        }
        (statements, None)
    }

    /// Adds this state to the outcome of a request that had a marker.
    pub fn report(&self, outcome: &mut Outcome) {
        match outcome {
            Ok(results) => self.report_in_results(results),
            Err(error) => self.report_in_error(error),
        }
    }

    /// Appends this state as the marker's result.
    pub fn report_in_results(&self, results: &mut Vec<Rows>) {
        let settings = (self.settings != 0).then(|| vec![Value::Integer(self.settings.into())]);
        let rows = settings.into_iter().chain([self.encode().map(Value::Integer).to_vec()]);
        results.push(Rows { rows: rows.collect(), ..Rows::default() });
    }

    /// Adds the new value of [`Self::temp`] to results that already end with the marker's. Without
    /// it, the client keeps the value that it has.
    pub fn report_temp(results: &mut [Rows], temp: Bytes) {
        if let Some(marker) = results.last_mut() {
            marker.rows.insert(0, vec![Value::Blob(temp.into())]);
        }
    }

    /// Appends this state to an error's message.
    pub fn report_in_error(&self, error: &mut SqlError) {
        error.message.push_str(ERROR_SUFFIX);
        error.message.push_str(&self.encode().map(|number| number.to_string()).join(" "));
        if self.settings != 0 {
            error.message.push(' ');
            error.message.push_str(&self.settings.to_string());
        }
    }

    fn encode(&self) -> [i64; 4] {
        let flags = i64::from(self.deferred_violation) + 2 * i64::from(self.failed_with_changes);
        [self.last_insert_rowid, self.changes, self.total_changes, flags]
    }
}

fn integers<const N: usize>(values: &[Value]) -> Option<[i64; N]> {
    let integer = |value: &Value| match value {
        Value::Integer(number) => Some(*number),
        _ => None,
    };
    values.iter().map(integer).collect::<Option<Vec<i64>>>()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::{SqlErrorKind, Transaction};

    #[test]
    fn error_message_that_resembles_the_suffix_is_preserved() {
        let text = format!("raised by a trigger{ERROR_SUFFIX}1 2 3 0");
        let kind = SqlErrorKind::Constraint;
        let mut error = SqlError { kind, code: 19, message: text.clone(), statement: 0 };
        let sent = ConnectionState { settings: 5, ..ConnectionState::decode([i64::MIN, 2, 9, 1]) };
        sent.report_in_error(&mut error);
        let mut received = ConnectionState::default();
        received.update_from_error(&mut error.message);
        assert_eq!((received, error.message), (sent, text));
    }

    #[test]
    fn results_of_an_earlier_release_update_the_counters() {
        let insert = Rows { affected: 2, last_insert_rowid: Some(41), ..Rows::default() };
        let mut results = vec![insert.clone(), Rows::default()];
        let mut state = ConnectionState::decode([7, 1, 5, 0]);
        state.update_from_results(&mut results);
        assert_eq!((state.encode(), results), ([41, 2, 7, 0], vec![insert]));
    }

    #[test]
    fn marker_does_not_shorten_the_time_limit_of_ddl() {
        let ddl = Statement::new("CREATE INDEX i ON t (a)");
        let statements = vec![ddl, ConnectionState::default().marker()];
        assert!(Transaction::new(statements).is_indivisible());
    }
}
