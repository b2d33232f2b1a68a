//! Hrana cursors: the results of a batch as a sequence of entries, which HTTP sends as
//! newline-delimited JSON.
//!
//! The batch runs to completion before the first line is sent, so two requests never use the same
//! baton at once. Large results wait in their spools until the client reads them.

use axum::response::Response;
use quorate_client::spool::IncompleteResult;
use quorate_node::sql::Value;

use super::batch::StepOutcome;
use super::output::{Json as _, ROW_FORMAT, append};
use super::proto::{Error, WantedRows};
use crate::gateway::results::{HeldResults, JsonStream, RowFormat, placeholder};

/// The format of spooled rows, which equals that of [`write_row`].
static LINE_FORMAT: RowFormat = RowFormat {
    content_type: "application/x-ndjson",
    row: (r#"{"type":"row","row":["#, "]}\n"),
    separator: "",
    error_entry: Some(error_line),
    ..ROW_FORMAT
};

/// Ends an entry and its line.
const END: &[u8; 2] = b"}\n";

/// Builds the response to a cursor request.
pub(super) fn response(
    baton: Option<String>,
    steps: Result<Vec<StepOutcome>, Error>,
    held: HeldResults,
) -> Response {
    held.respond_with(lines(baton, &steps), &LINE_FORMAT)
}

/// The entries for the outcome of a batch, one per line.
pub(super) fn entries(steps: &Result<Vec<StepOutcome>, Error>, held: HeldResults) -> JsonStream {
    let mut out = Vec::new();
    write_entries(&mut out, steps);
    held.expand(out, &LINE_FORMAT)
}

fn lines(baton: Option<String>, steps: &Result<Vec<StepOutcome>, Error>) -> Vec<u8> {
    let mut out = Vec::new();
    append!(&mut out, br#"{"baton":"#, baton, br#","base_url":null"#, END);
    write_entries(&mut out, steps);
    out
}

fn write_entries(out: &mut Vec<u8>, steps: &Result<Vec<StepOutcome>, Error>) {
    let steps = match steps {
        Ok(steps) => steps,
        Err(error) => return write_error(out, error),
    };
    for (step, outcome) in steps.iter().enumerate() {
        match outcome {
            StepOutcome::Skipped => {}
            StepOutcome::Failed(error) => {
                append!(out, br#"{"type":"step_error","step":"#, step, br#","error":"#, error, END)
            }
            StepOutcome::Done(result) => {
                append!(out, br#"{"type":"step_begin","step":"#, step);
                append!(out, br#","cols":"#, result.rows.columns, END);
                match result.wanted_rows() {
                    WantedRows::Spooled(rows) => out.extend(placeholder(rows).bytes()),
                    WantedRows::Inline(rows) => rows.iter().for_each(|row| write_row(out, row)),
                }
                append!(out, br#"{"type":"step_end""#);
                result.write_counters(out);
                append!(out, END);
            }
        }
    }
}

fn error_line(cause: &IncompleteResult) -> Vec<u8> {
    let mut out = Vec::new();
    write_error(&mut out, &Error::incomplete(cause));
    out
}

fn write_row(out: &mut Vec<u8>, row: &[Value]) {
    append!(out, br#"{"type":"row","row":"#, row, END);
}

fn write_error(out: &mut Vec<u8>, error: &Error) {
    append!(out, br#"{"type":"error","error":"#, error, END);
}

#[cfg(test)]
mod tests {
    use quorate_node::sql::{Column, Rows};

    use super::*;
    use crate::gateway::results::tests::{render_sample, sample_rows};
    use crate::hrana::proto::StmtResult;

    #[test]
    fn spooled_rows_are_rendered_like_inline_rows() {
        let mut inline = Vec::new();
        for row in sample_rows() {
            write_row(&mut inline, &row);
        }
        assert!(render_sample(&LINE_FORMAT).as_bytes() == inline);
    }

    #[test]
    fn cursor_sends_baton_then_lines_for_executed_steps() {
        let rows = Rows {
            columns: vec![Column { name: "a".to_owned(), decltype: Some("INTEGER".to_owned()) }],
            rows: vec![vec![Value::Integer(1)], vec![Value::Null]],
            affected: 2,
            last_insert_rowid: Some(7),
            ..Rows::default()
        };
        let steps = vec![
            StepOutcome::Done(StmtResult { rows, ..StmtResult::default() }),
            StepOutcome::Skipped,
            StepOutcome::Failed(Error::new("SQLITE_ERROR", "no\nsuch")),
        ];
        let text = String::from_utf8(lines(Some("b".to_owned()), &Ok(steps))).unwrap();
        let expected = r#"{"baton":"b","base_url":null}
{"type":"step_begin","step":0,"cols":[{"name":"a","decltype":"INTEGER"}]}
{"type":"row","row":[{"type":"integer","value":"1"}]}
{"type":"row","row":[{"type":"null"}]}
{"type":"step_end","affected_row_count":2,"last_insert_rowid":"7"}
{"type":"step_error","step":2,"error":{"message":"no\nsuch","code":"SQLITE_UNKNOWN","extended_code":"SQLITE_ERROR"}}
"#;
        assert_eq!(text, expected);
        let text = String::from_utf8(lines(None, &Err(Error::new("BUSY", "later")))).unwrap();
        let expected = r#"{"baton":null,"base_url":null}
{"type":"error","error":{"message":"later","code":"BUSY"}}
"#;
        assert_eq!(text, expected);
    }
}
