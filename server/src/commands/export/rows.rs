//! Writes the rows of a table or a query in one of the formats, and checks that it can hold them.

use std::io::{self, Write};

use quorate_node::sql::{Column, Value};
use quorate_service::escape::printable;

use super::Format;
use super::csv::CsvWriter;
use super::workbook::Workbook;
use crate::commands::import::columns::ColumnKind;
use crate::commands::row_format::{OutputMode, RowFormat, RowFormatter, looks_like_formula};

enum Encoder<'w> {
    Csv(CsvWriter, &'w mut dyn Write),
    Json(RowFormatter, &'w mut dyn Write),
    Workbook(Box<Workbook<&'w mut dyn Write>>),
}

pub(super) struct RowWriter<'w> {
    encoder: Encoder<'w>,
    names: Vec<String>,
    kinds: Vec<ColumnKind>,
    count: u64,
    /// The first row and column whose value has a type other than the column's.
    misfit: Option<(u64, usize)>,
    has_formula: bool,
}

impl<'w> RowWriter<'w> {
    /// Writes the header.
    pub(super) fn new(
        (format, separator): (Format, Option<u8>),
        columns: &[Column],
        output: &'w mut dyn Write,
    ) -> io::Result<Self> {
        let names = Vec::from_iter(columns.iter().map(|column| column.name.clone()));
        let kind = |column: &Column| ColumnKind::of(column.decltype.as_deref().unwrap_or_default());
        let kinds = Vec::from_iter(columns.iter().map(kind));
        let repeated = (1..names.len())
            .find(|&at| names[..at].iter().any(|it| it.eq_ignore_ascii_case(&names[at])));
        if let Some(at) = repeated {
            let name = &names[at];
            return Err(io::Error::other(format!(
                "two columns are named {name:?}; rename one with AS"
            )));
        }
        let json =
            |mode| RowFormatter::new(&RowFormat { mode, ..RowFormat::default() }, names.clone());
        let encoder = match format {
            Format::Json => Encoder::Json(json(OutputMode::Json), output),
            Format::Jsonl => Encoder::Json(json(OutputMode::Jsonl), output),
            Format::Xlsx => {
                let mut workbook = Workbook::new(output)?;
                workbook.write_rows(&[names.iter().cloned().map(Value::Text).collect()])?;
                Encoder::Workbook(Box::new(workbook))
            }
            Format::Csv | Format::Tsv | Format::Sql => {
                let separator =
                    separator.unwrap_or(if format == Format::Tsv { b'\t' } else { b',' });
                let csv = CsvWriter { separator, names: names.clone(), kinds: kinds.clone() };
                output.write_all(csv.header().as_bytes())?;
                Encoder::Csv(csv, output)
            }
        };
        Ok(Self { encoder, names, kinds, count: 0, misfit: None, has_formula: false })
    }

    pub(super) fn write(&mut self, rows: &[Vec<Value>]) -> io::Result<()> {
        rows.iter().try_for_each(|row| self.check(row))?;
        match &mut self.encoder {
            Encoder::Csv(csv, output) => {
                let mut text = String::new();
                rows.iter().for_each(|row| csv.push_row(&mut text, row));
                output.write_all(text.as_bytes())
            }
            Encoder::Json(formatter, output) => output.write_all(formatter.rows(rows).as_bytes()),
            Encoder::Workbook(workbook) => workbook.write_rows(rows),
        }
    }

    fn check(&mut self, row: &[Value]) -> io::Result<()> {
        self.count += 1;
        for (column, (value, kind)) in row.iter().zip(&self.kinds).enumerate() {
            match value {
                Value::RawText(_) => {
                    return Err(io::Error::other(format!(
                        "row {} has text that is not UTF-8 in column {:?}, which only the format sql can hold",
                        self.count, self.names[column]
                    )));
                }
                Value::Text(text) if !self.has_formula => {
                    self.has_formula = looks_like_formula(text)
                }
                _ => {}
            }
            if self.misfit.is_none() && !kind.fits(value) {
                self.misfit = Some((self.count, column));
            }
        }
        Ok(())
    }

    /// Ends the output, and returns the number of rows.
    pub(super) fn finish(self) -> io::Result<u64> {
        match self.encoder {
            Encoder::Workbook(workbook) => return workbook.finish().map(|()| self.count),
            Encoder::Json(formatter, output) => output.write_all(formatter.finish().as_bytes())?,
            Encoder::Csv(..) if self.has_formula => eprintln!(
                "quorate: warning: a spreadsheet would run some of this text as a formula; for one, \
                 export with --format xlsx"
            ),
            Encoder::Csv(..) => {}
        }
        if let Some((row, column)) = self.misfit {
            eprintln!(
                "quorate: warning: in row {row}, column {} has a value of another type than it \
                 declares; importing it into such a column needs --mixed-types",
                printable(&self.names[column])
            );
        }
        Ok(self.count)
    }
}
