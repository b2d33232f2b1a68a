//! The properties that the fuzz target `script` checks.

use std::path::Path;

use super::dump::{DumpParser, DumpStatement};
use super::literals::LiteralInsert;
use super::{ScriptCommand, ScriptReader, statement};
use crate::commands::input::{Input, Pass, TextEncoding};

/// Reads `file` as a script, and returns the number of its inserts of literals.
///
/// # Panics
/// If the reader or the parser of dumps contradicts itself.
pub fn check_script(file: &Path) -> usize {
    let Ok(input) = Input::open(file, TextEncoding::Raw) else { return 0 };
    let Ok(mut reader) = ScriptReader::new(&input, Pass::Last) else { return 0 };
    let (mut parser, mut line, mut inserts) = (DumpParser::default(), 1, 0);
    while let Ok(Some(item)) = reader.next_item() {
        assert!(line <= item.line);
        line = item.line;
        let ScriptCommand::Sql(sql) = item.command else { continue };
        assert_eq!(statement::split(&sql).len(), 1, "{sql:?}");
        if let DumpStatement::Insert(insert) = parser.classify(&sql) {
            // The shell joins the rows of consecutive inserts.
            let (head, rows) = insert.head_and_rows();
            assert!(LiteralInsert::parse(&format!("{head}{rows},{rows}")).is_some(), "{sql:?}");
            let table = LiteralInsert::parse(&insert.to_statement().sql).map(|again| again.table);
            assert_eq!(table.as_ref(), Some(&insert.table), "{sql:?}");
            inserts += 1;
        }
    }
    inserts
}

#[cfg(test)]
mod tests {
    #[test]
    fn dump_has_the_properties() {
        let dump = b"CREATE TABLE t(a);\nINSERT INTO t VALUES(1);\nINSERT INTO t VALUES('x;');\n";
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, dump).unwrap();
        assert_eq!(super::check_script(file.path()), 2);
    }
}
