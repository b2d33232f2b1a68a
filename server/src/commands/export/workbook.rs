//! Writes a workbook of one sheet in Office Open XML (ECMA-376), whose cells have types.
//!
//! In CSV, a spreadsheet would take `007` for a number, `1-2` for a date and `=A1` for a formula.

use std::fmt::Write as _;
use std::io::{self, Write};

use quick_xml::escape::escape;
use quorate_node::sql::Value;
use zip::ZipWriter;
use zip::write::{SimpleFileOptions, StreamWriter};

use crate::commands::row_format::plain;

/// The limits of Excel.
const ROWS_MAX: usize = 1_048_576;
const CELL_UNITS_MAX: usize = 32_767;
/// A spreadsheet keeps 15 digits of a number, so a longer integer is written as text.
const INTEGER_MAX: u64 = 999_999_999_999_999;

const SCHEMAS: &str = "http://schemas.openxmlformats.org";
const SHEET: &str = "xl/sheet.xml";

pub(super) struct Workbook<W: Write> {
    archive: ZipWriter<StreamWriter<W>>,
    rows: usize,
}

impl<W: Write> Workbook<W> {
    pub(super) fn new(output: W) -> io::Result<Self> {
        let relation = |kind: &str, target: &str| {
            format!(
                "<Relationships xmlns=\"{SCHEMAS}/package/2006/relationships\"><Relationship \
                 Id=\"r1\" Type=\"{SCHEMAS}/officeDocument/2006/relationships/{kind}\" \
                 Target=\"{target}\"/></Relationships>"
            )
        };
        let kind = "application/vnd.openxmlformats";
        let types = format!(
            "<Types xmlns=\"{SCHEMAS}/package/2006/content-types\">\
             <Default Extension=\"rels\" ContentType=\"{kind}-package.relationships+xml\"/>\
             <Override PartName=\"/xl/workbook.xml\" \
             ContentType=\"{kind}-officedocument.spreadsheetml.sheet.main+xml\"/>\
             <Override PartName=\"/{SHEET}\" \
             ContentType=\"{kind}-officedocument.spreadsheetml.worksheet+xml\"/></Types>"
        );
        let workbook = format!(
            "<workbook xmlns=\"{SCHEMAS}/spreadsheetml/2006/main\" \
             xmlns:r=\"{SCHEMAS}/officeDocument/2006/relationships\"><sheets>\
             <sheet name=\"Sheet1\" sheetId=\"1\" r:id=\"r1\"/></sheets></workbook>"
        );
        let mut archive = ZipWriter::new_stream(output);
        for (name, content) in [
            ("[Content_Types].xml", types),
            ("_rels/.rels", relation("officeDocument", "xl/workbook.xml")),
            ("xl/workbook.xml", workbook),
            ("xl/_rels/workbook.xml.rels", relation("worksheet", "sheet.xml")),
            (SHEET, format!("<worksheet xmlns=\"{SCHEMAS}/spreadsheetml/2006/main\"><sheetData>")),
        ] {
            archive.start_file(name, SimpleFileOptions::default().compression_level(Some(2)))?;
            write!(
                archive,
                "<?xml version=\"1.0\" encoding=\"UTF-8\" standalone=\"yes\"?>\n{content}"
            )?;
        }
        Ok(Self { archive, rows: 0 })
    }

    pub(super) fn write_rows(&mut self, rows: &[Vec<Value>]) -> io::Result<()> {
        let mut xml = String::new();
        let exceeded = |limit: String| io::Error::other(format!("{limit}; export less, or as CSV"));
        for row in rows {
            self.rows += 1;
            if self.rows > ROWS_MAX {
                return Err(exceeded(format!("a sheet has at most {ROWS_MAX} rows")));
            }
            let _ = write!(xml, "<row r=\"{}\">", self.rows);
            for value in row {
                let text = plain(value);
                let _ = match value {
                    Value::Null => write!(xml, "<c/>"),
                    Value::Integer(it) if it.unsigned_abs() <= INTEGER_MAX => {
                        write!(xml, "<c><v>{text}</v></c>")
                    }
                    Value::Real(real) if real.is_finite() => write!(xml, "<c><v>{text}</v></c>"),
                    _ if text.encode_utf16().count() > CELL_UNITS_MAX => {
                        let row = self.rows - 1;
                        return Err(exceeded(format!(
                            "a value of row {row} exceeds the {CELL_UNITS_MAX} characters of a cell"
                        )));
                    }
                    _ => {
                        let text = escape(without_controls(&text));
                        write!(
                            xml,
                            "<c t=\"inlineStr\"><is><t xml:space=\"preserve\">{text}</t></is></c>"
                        )
                    }
                };
            }
            xml += "</row>";
        }
        self.archive.write_all(xml.as_bytes())
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.archive.write_all(b"</sheetData></worksheet>")?;
        Ok(self.archive.finish().map(drop)?)
    }
}

/// Writes the characters that XML cannot have as `_xHHHH_`, and protects text that looks like that.
fn without_controls(text: &str) -> String {
    let mut output = String::with_capacity(text.len());
    for (at, c) in text.char_indices() {
        let is_escape = matches!(text.as_bytes()[at..], [b'_', b'x', _, _, _, _, b'_', ..]);
        match is_escape || matches!(c, '\0'..='\x08' | '\x0b'..='\x1f' | '\u{fffe}' | '\u{ffff}') {
            true => _ = write!(output, "_x{:04X}_", u32::from(c)),
            false => output.push(c),
        }
    }
    output
}
