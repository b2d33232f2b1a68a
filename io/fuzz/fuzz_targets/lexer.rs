//! Fuzzes the SQL lexer and the classification of statements.
#![no_main]

use libfuzzer_sys::fuzz_target;
use quorate_node::sql::lexer::{self, Scanner, Script, Tokens};
use quorate_node::sql::{SavepointCommand, StatementKind, resized_table};

fuzz_target!(|sql: &str| {
    // Splitting is stable, or a text that passes as one statement could hide a second.
    for statement in Script(sql) {
        assert_eq!(Vec::from_iter(Script(statement)), [statement]);
        let _ = (StatementKind::of(statement), SavepointCommand::parse(statement));
        let _ = (resized_table(statement), lexer::first_word(statement));
    }
    if let Some(length) = lexer::first_statement_length(sql) {
        assert_eq!(Script(&sql[..length]).count(), 1);
    }
    let mut end = 0;
    for lexeme in lexer::lexemes(sql) {
        assert!(end <= lexeme.span.start && !sql[lexeme.span.clone()].is_empty());
        assert!(lexeme.name().len() <= lexeme.span.len());
        end = lexeme.span.end;
    }
    let mut tokens = Tokens(sql);
    while !tokens.0.is_empty() {
        tokens.next_name();
    }
    let (mut whole, mut by_line) = (Scanner::default(), Scanner::default());
    whole.feed(sql);
    sql.split_inclusive('\n').for_each(|line| by_line.feed(line));
    assert_eq!(whole.is_complete(), by_line.is_complete());
});
