//! Prints the results in a response while it is being parsed, so that their size does not matter.

use std::fmt;

use quorate_node::sql::Value;
use quorate_service::api::sql::value;
use serde::Deserializer;
use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::commands::row_format::{OutputMode, RowFormat, RowFormatter, row_count};
use crate::output::{TABLE_ROWS_MAX, print};

/// Prints a [`quorate_service::api::sql::SqlResponse`], or a part of one.
#[derive(Clone, Copy)]
pub(super) struct Printer<'p> {
    format: &'p RowFormat,
    part: Part<'p>,
}

#[derive(Clone, Copy)]
enum Part<'p> {
    Response,
    Results,
    /// Its columns must precede its rows.
    Result,
    Rows(&'p [String]),
}

impl<'p> Printer<'p> {
    pub(super) fn new(format: &'p RowFormat) -> Self {
        Self { format, part: Part::Response }
    }
}

impl<'de> DeserializeSeed<'de> for Printer<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Printer<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the results of statements")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let (mut columns, mut affected) = (Vec::<String>::new(), 0);
        while let Some(name) = fields.next_key::<String>()? {
            match name.as_str() {
                "results" => fields.next_value_seed(Self { part: Part::Results, ..self })?,
                "columns" => columns = fields.next_value()?,
                "rows" if !columns.is_empty() => {
                    fields.next_value_seed(Printer {
                        format: self.format,
                        part: Part::Rows(&columns),
                    })?;
                }
                "affected" => affected = fields.next_value()?,
                _ => _ = fields.next_value::<IgnoredAny>()?,
            }
        }
        if matches!(self.part, Part::Result)
            && columns.is_empty()
            && self.format.mode == OutputMode::Table
        {
            print(&format!("{} affected\n", row_count(affected))).map_err(Error::custom)?;
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let Part::Rows(columns) = self.part else {
            while items.next_element_seed(Self { part: Part::Result, ..self })?.is_some() {}
            return Ok(());
        };
        let (mut formatter, mut batch) =
            (RowFormatter::new(self.format, columns.to_vec()), Vec::new());
        loop {
            let row = items.next_element::<Vec<serde_json::Value>>()?;
            if batch.len() == TABLE_ROWS_MAX || row.is_none() && !batch.is_empty() {
                print(&formatter.rows(&std::mem::take(&mut batch))).map_err(Error::custom)?;
            }
            let Some(row) = row else { return print(&formatter.finish()).map_err(Error::custom) };
            let row: Result<Vec<Value>, _> = row.into_iter().map(value).collect();
            batch.push(row.map_err(Error::custom)?);
        }
    }
}
