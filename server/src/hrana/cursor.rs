//! Hrana cursors: the results of a batch as a sequence of entries, which HTTP sends as
//! newline-delimited JSON.
//!
//! The batch runs to completion before the first line is sent. Its results are bounded, and this
//! way two requests never use the same baton at once.

use axum::http::header;
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use super::batch::StepOutcome;
use super::proto::{Col, CursorResponse, Error, ResponseValue, cols, response_row};

/// One entry of a cursor.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum CursorEntry<'e> {
    StepBegin { step: usize, cols: Vec<Col<'e>> },
    Row { row: Vec<ResponseValue<'e>> },
    StepEnd { affected_row_count: u64, last_insert_rowid: Option<String> },
    StepError { step: usize, error: &'e Error },
    Error { error: &'e Error },
}

/// Builds the response to a cursor request.
pub(super) fn response(baton: Option<String>, steps: Result<Vec<StepOutcome>, Error>) -> Response {
    let body = lines(baton, &steps);
    ([(header::CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}

fn lines(baton: Option<String>, steps: &Result<Vec<StepOutcome>, Error>) -> Vec<u8> {
    let mut out = Vec::new();
    write_line(&mut out, &CursorResponse { baton, base_url: None });
    for_each_entry(steps, |entry| write_line(&mut out, &entry));
    out
}

/// Calls `emit` with each entry for the outcome of a batch.
pub(super) fn for_each_entry(
    steps: &Result<Vec<StepOutcome>, Error>,
    mut emit: impl FnMut(CursorEntry<'_>),
) {
    let steps = match steps {
        Ok(steps) => steps,
        Err(error) => return emit(CursorEntry::Error { error }),
    };
    for (step, outcome) in steps.iter().enumerate() {
        match outcome {
            StepOutcome::Skipped => {}
            StepOutcome::Failed(error) => emit(CursorEntry::StepError { step, error }),
            StepOutcome::Done(result) => {
                emit(CursorEntry::StepBegin { step, cols: cols(&result.rows.columns) });
                let rows = if result.without_rows { &[] } else { result.rows.rows.as_slice() };
                rows.iter().for_each(|row| emit(CursorEntry::Row { row: response_row(row) }));
                let last_insert_rowid = result.rows.last_insert_rowid.map(|id| id.to_string());
                let affected_row_count = result.rows.affected;
                emit(CursorEntry::StepEnd { affected_row_count, last_insert_rowid });
            }
        }
    }
}

fn write_line(out: &mut Vec<u8>, line: &impl Serialize) {
    // Cannot fail: the output is in memory and all map keys are strings.
    let written = serde_json::to_writer(&mut *out, line);
    debug_assert!(written.is_ok(), "{written:?}");
    out.push(b'\n');
}

#[cfg(test)]
mod tests {
    use quorate_core::engine::{Column, Rows, Value};

    use super::*;
    use crate::hrana::proto::StmtResult;

    #[test]
    fn cursor_sends_baton_then_lines_for_executed_steps() {
        let rows = Rows {
            columns: vec![Column { name: "a".to_owned(), decltype: Some("INTEGER".to_owned()) }],
            rows: vec![vec![Value::Integer(1)], vec![Value::Null]],
            affected: 2,
            last_insert_rowid: Some(7),
        };
        let steps = vec![
            StepOutcome::Done(StmtResult { rows, without_rows: false }),
            StepOutcome::Skipped,
            StepOutcome::Failed(Error::new("SQLITE_ERROR", "no\nsuch")),
        ];
        let text = String::from_utf8(lines(Some("b".to_owned()), &Ok(steps))).unwrap();
        let expected = r#"{"baton":"b","base_url":null}
{"type":"step_begin","step":0,"cols":[{"name":"a","decltype":"INTEGER"}]}
{"type":"row","row":[{"type":"integer","value":"1"}]}
{"type":"row","row":[{"type":"null"}]}
{"type":"step_end","affected_row_count":2,"last_insert_rowid":"7"}
{"type":"step_error","step":2,"error":{"message":"no\nsuch","code":"SQLITE_ERROR"}}
"#;
        assert_eq!(text, expected);
        let text = String::from_utf8(lines(None, &Err(Error::new("BUSY", "later")))).unwrap();
        let expected = r#"{"baton":null,"base_url":null}
{"type":"error","error":{"message":"later","code":"BUSY"}}
"#;
        assert_eq!(text, expected);
    }
}
