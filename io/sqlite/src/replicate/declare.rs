//! Declares a virtual table over existing shadow tables, as the output of `sqlite3 .dump` does.
//!
//! A dump cannot use `CREATE VIRTUAL TABLE`, because a contentless full-text index cannot be filled
//! through its virtual table. It loads the shadow tables as ordinary tables and inserts a row into
//! `sqlite_schema`. That one form of write to the schema is accepted if `CREATE VIRTUAL TABLE` would
//! be, and if the shadow tables pass the module's integrity check. It is replicated as a script.

use quorate_engine::{Fault, SqlLimits};
use quorate_sql::{Rows, SqlErrorKind};
use rusqlite::config::DbConfig;

use super::capture::CaptureMode;
use super::catalog::{BUMP_VERSION, RELOAD, literal};
use crate::errors::{ExecError, refusal};
use crate::execute::executor::Executor;
use quorate_sql::lexer::{Token, Tokens};

/// A virtual table's row in `sqlite_schema`.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Declaration {
    name: String,
    /// `CREATE VIRTUAL TABLE name USING …`
    sql: String,
}

impl Declaration {
    /// Parses `INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql) VALUES('table',…)`.
    pub(crate) fn parse(statement: &str) -> Option<Self> {
        let mut tokens = Tokens(statement);
        expect(&mut tokens, "INSERT INTO")?;
        tokens.next_significant().filter(|t| t.is("sqlite_schema") || t.is("sqlite_master"))?;
        expect(&mut tokens, "(type,name,tbl_name,rootpage,sql)VALUES('table',")?;
        let name = tokens.next_name()?;
        expect(&mut tokens, ",")?;
        tokens.next_name().filter(|table| *table == name)?;
        expect(&mut tokens, ",0,")?;
        let sql = tokens.next_name()?;
        expect(&mut tokens, ")")?;
        // SQLite reports a corrupt schema if the text starts differently or has another name.
        let mut definition = Tokens(sql.strip_prefix("CREATE VIRTUAL TABLE ")?);
        definition.next_name().filter(|table| *table == name)?;
        expect(&mut definition, "USING")?;
        let is_end = tokens.all(|token| matches!(token, Token::Space | Token::Semicolon));
        is_end.then_some(Self { name, sql })
    }

    /// The script that adds the row. It ends with DDL, so that a rollback reloads the schema.
    fn script(&self) -> String {
        let (name, sql) = (literal(self.name.as_bytes()), literal(self.sql.as_bytes()));
        format!(
            "PRAGMA writable_schema = ON; \
             INSERT INTO main.sqlite_schema VALUES('table', {name}, {name}, 0, {sql}); \
             {RELOAD}; {BUMP_VERSION}"
        )
    }
}

/// Consumes the tokens of `text`, ignoring whitespace and the case of words.
fn expect(tokens: &mut Tokens<'_>, text: &str) -> Option<()> {
    Tokens(text).filter(|token| *token != Token::Space).try_for_each(|expected| {
        let next = tokens.next_significant()?;
        (next == expected || matches!(expected, Token::Word(word) if next.is(word))).then_some(())
    })
}

impl Executor {
    /// Adds a virtual table to the schema without creating its shadow tables.
    pub(crate) fn declare_virtual_table(
        &mut self,
        table: &Declaration,
        limits: &SqlLimits,
    ) -> Result<Rows, ExecError> {
        // Compiling checks the syntax, the module and the name.
        self.statements.describe(&self.conn, &table.sql, limits)?;
        let script = table.script();
        self.as_internal(|executor| {
            if executor.has_virtual_tables {
                executor.flush_virtual_tables()?;
            }
            executor.schema_changed = true;
            executor.statements.clear(&executor.conn);
            executor.set_capture_mode(CaptureMode::Ignore);
            let edited = executor.try_sql(|executor| executor.edit_schema(&script));
            executor.set_capture_mode(CaptureMode::Off);
            edited?;
            executor.has_virtual_tables = true;
            executor.check_shadow_tables(&table.name)?;
            executor.check_names()
        })?;
        self.capture().script(&script);
        Ok(Rows::default())
    }

    fn edit_schema(&self, script: &str) -> rusqlite::Result<()> {
        self.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, false)?;
        let edited = self.conn.execute_batch(script);
        self.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        self.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, false)?;
        edited
    }

    /// Fails unless the client's tables are valid shadow tables of the virtual table `name`.
    fn check_shadow_tables(&mut self, name: &str) -> Result<(), ExecError> {
        let report = self.try_sql(|executor| {
            let triggers =
                "SELECT 1 FROM main.sqlite_schema AS s, pragma_table_list(s.tbl_name) AS t
                            WHERE s.type = 'trigger' AND t.type = 'shadow'";
            if executor.conn.prepare(triggers)?.exists([])? {
                return Ok("a shadow table has a trigger".to_owned());
            }
            let check = format!("PRAGMA main.integrity_check({})", literal(name.as_bytes()));
            executor.conn.query_row(&check, [], |row| row.get(0))
        });
        let problem = match report {
            Ok(report) if report == "ok" => return Ok(()),
            // The client's data is corrupt, not this copy.
            Ok(problem) | Err(ExecError::Fault(Fault::Corrupt(problem))) => problem,
            Err(error) => return Err(error),
        };
        let message = format!("virtual table {name} has invalid shadow tables: {problem}");
        Err(refusal(SqlErrorKind::Statement, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_declaration_of_a_virtual_table_is_recognized() {
        let insert = |name: &str, root: u8, sql: &str| {
            Declaration::parse(&format!(
                "INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)\
                 VALUES('table','{name}','{name}',{root},'{sql}');"
            ))
        };
        let table = insert("it''s", 0, "CREATE VIRTUAL TABLE \"it''s\" USING fts5(a)").unwrap();
        assert_eq!(table.name, "it's");
        assert_eq!(table.sql, "CREATE VIRTUAL TABLE \"it's\" USING fts5(a)");
        assert_eq!(insert("f", 2, "CREATE VIRTUAL TABLE f USING fts5(a)"), None);
        assert_eq!(insert("f", 0, "CREATE VIRTUAL TABLE g USING fts5(a)"), None);
        assert_eq!(insert("temp", 0, "CREATE VIRTUAL TABLE temp.f USING fts5(a)"), None);
        assert_eq!(insert("f", 0, "CREATE TABLE f(a)"), None);
    }
}
