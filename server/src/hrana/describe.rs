//! The Hrana `describe` request.

use quorate_core::sql::{Consistency, Op, Rows, Statement, Value};

use super::classify;
use super::execute::first_result;
use super::proto::{DescribedColumn, Description, Error, Parameter, SqlText};
use super::stream::{StreamExecutor, is_prepare_error, no_statement};
use super::transaction::TransactionState;

impl StreamExecutor<'_> {
    /// Returns a statement's parameters, columns and kind without running it.
    pub(super) async fn describe(&mut self, source: &SqlText) -> Result<Description, Error> {
        self.check_response_size()?;
        let sql = self.sql(source)?;
        // A driver may prepare text with several statements. It runs only the first, so describe
        // that one.
        let sql = classify::statements(sql).first().map(|first| (*first).to_owned());
        let sql = sql.ok_or_else(no_statement)?;

        if classify::kind(&sql).controls_transaction() || classify::is_savepoint_statement(&sql) {
            return Ok(Description { is_readonly: true, ..Description::default() });
        }
        let describe = Statement::new(format!("DESCRIBE {sql}"));
        let rows = match self.stream.transaction {
            TransactionState::Open(_) => self.run_in_transaction(describe).await?,
            _ => {
                let described = match self.run_atomically(vec![describe.clone()], false).await {
                    // The local copy may lag and lack a new column.
                    Err(error) if is_prepare_error(&error) => {
                        self.request_rows(vec![describe], Op::Read(Consistency::Linearizable)).await
                    }
                    described => described,
                };
                described.map_err(|e| self.to_hrana_error(&e)).map(first_result)?
            }
        };
        Ok(parse_description(rows))
    }
}

/// Parses the rows returned by the engine's `DESCRIBE` statement.
fn parse_description(rows: Rows) -> Description {
    let (mut params, mut cols) = (Vec::new(), Vec::new());
    let (mut is_explain, mut is_readonly) = (false, false);
    let text = |value: Option<Value>| match value {
        Some(Value::Text(text)) => Some(text),
        _ => None,
    };
    for row in rows.rows {
        let mut row = row.into_iter();
        let (kind, name, decltype) = (text(row.next()), text(row.next()), text(row.next()));
        match (kind.as_deref(), name) {
            (Some("column"), name) => {
                cols.push(DescribedColumn { name: name.unwrap_or_default(), decltype });
            }
            (Some("parameter"), name) => params.push(Parameter { name }),
            (_, Some(name)) => {
                is_explain = name == "explain";
                is_readonly = name != "write";
            }
            _ => {}
        }
    }
    Description { params, cols, is_explain, is_readonly }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_is_parsed_from_engine_rows() {
        let row = |kind: &str, name: Option<&str>, decltype: Option<&str>| -> Vec<Value> {
            let text = |text: &str| Value::Text(text.to_owned());
            let optional = |source: Option<&str>| source.map_or(Value::Null, text);
            vec![text(kind), optional(name), optional(decltype)]
        };
        let parse = |kind: &str| {
            let rows = vec![
                row("statement", Some(kind), None),
                row("column", Some("id"), Some("INTEGER")),
                row("column", Some("explain"), None),
                row("parameter", None, None),
                row("parameter", Some(":n"), None),
            ];
            parse_description(Rows { rows, ..Rows::default() })
        };
        let described = parse("write");
        assert!(!described.is_explain && !described.is_readonly);
        assert!(parse("explain").is_explain && parse("explain").is_readonly);
        assert!(!parse("read").is_explain && parse("read").is_readonly);
        let column = |name: &str, decltype: Option<&str>| DescribedColumn {
            name: name.to_owned(),
            decltype: decltype.map(str::to_owned),
        };
        assert_eq!(described.cols, [column("id", Some("INTEGER")), column("explain", None)]);
        let names: Vec<Option<&str>> = described.params.iter().map(|p| p.name.as_deref()).collect();
        assert_eq!(names, [None, Some(":n")]);
    }
}
