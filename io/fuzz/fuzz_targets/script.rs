//! Fuzzes the reader of SQL scripts and dumps.
#![no_main]

#[allow(dead_code)]
#[path = "../../../server/src/commands/script/mod.rs"]
mod script;

use libfuzzer_sys::fuzz_target;
use script::dump::{DumpParser, DumpStatement};
use script::literals::LiteralInsert;
use script::{ScriptCommand, ScriptReader};

fuzz_target!(|bytes: &[u8]| {
    let (mut reader, mut parser, mut line) = (ScriptReader::new(bytes), DumpParser::default(), 1);
    while let Ok(Some(item)) = reader.next_item() {
        assert!(line <= item.line);
        line = item.line;
        let ScriptCommand::Sql(sql) = item.command else { continue };
        assert_eq!(script::statement::split(&sql).len(), 1, "{sql:?}");
        if let DumpStatement::Insert(insert) = parser.classify(&sql) {
            // The shell joins the rows of consecutive inserts.
            let (head, rows) = insert.head_and_rows();
            assert!(LiteralInsert::parse(&format!("{head}{rows},{rows}")).is_some(), "{sql:?}");
            assert_eq!(
                LiteralInsert::parse(&insert.to_statement().sql).unwrap().table,
                insert.table
            );
        }
    }
});
