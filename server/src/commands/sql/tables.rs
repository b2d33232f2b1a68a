//! Prints results as tables while they are being parsed, so that their size does not matter.

use std::fmt;

use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::output::terminal::printable;
use crate::output::{TABLE_ROWS_MAX, print, table};

/// Deserializing it prints a [`crate::api::sql::ResultBody`]. The columns must precede the rows.
pub(super) struct PrintedResult;

impl<'de> Deserialize<'de> for PrintedResult {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self)
    }
}

impl<'de> Visitor<'de> for PrintedResult {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the result of a statement")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self, A::Error> {
        let (mut columns, mut count, mut affected) = (Vec::<String>::new(), 0, 0);
        while let Some(name) = fields.next_key::<String>()? {
            match name.as_str() {
                "columns" => columns = fields.next_value()?,
                "rows" if !columns.is_empty() => {
                    let headings = columns.iter().map(|name| printable(name)).collect();
                    count = fields.next_value_seed(RowPrinter { headings })?;
                }
                "affected" => affected = fields.next_value()?,
                _ => _ = fields.next_value::<IgnoredAny>()?,
            }
        }
        let (count, suffix) =
            if columns.is_empty() { (affected, " affected") } else { (count, "") };
        let rows = if count == 1 { "row" } else { "rows" };
        print(&format!("{count} {rows}{suffix}\n")).map_err(Error::custom)?;
        Ok(self)
    }
}

/// Prints an array of rows and returns their number.
struct RowPrinter {
    headings: Vec<String>,
}

impl<'de> DeserializeSeed<'de> for RowPrinter {
    type Value = usize;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<usize, D::Error> {
        deserializer.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for RowPrinter {
    type Value = usize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of rows")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut rows: A) -> Result<usize, A::Error> {
        let (mut output, mut count) = (table(&self.headings), 0);
        while let Some(row) = rows.next_element::<Vec<Value>>()? {
            if output.row_count() == TABLE_ROWS_MAX {
                print(&format!("{output}\n")).map_err(Error::custom)?;
                output = table(&self.headings);
            }
            output.add_row(row.iter().map(cell));
            count += 1;
        }
        print(&format!("{output}\n")).map_err(Error::custom)?;
        Ok(count)
    }
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "NULL".to_owned(),
        Value::String(text) => printable(text),
        other => other.to_string(),
    }
}
