//! Runs statements, dot commands and scripts in a session, and prints their results.

use std::fs::File;
use std::time::Instant;

use quorate_core::sql::Statement;
use quorate_core::sql::lexer::Tokens;

use super::dot;
use super::errors::ShellError;
use super::output::{OutputMode, RowFormatter, query_plan, row_count};
use super::session::Session;
use super::write_queue::{Write, WriteQueue};
use crate::commands::script::dump::{CREATE_SEQUENCES, DumpParser, DumpStatement};
use crate::commands::script::statement::first_word;
use crate::commands::script::{ScriptCommand, ScriptReader, input_bytes};
use crate::output::print;
use crate::output::progress::Progress;

/// Maximum nesting of `.read`.
const SCRIPT_DEPTH_MAX: usize = 25;
/// First keywords of transaction control statements.
const TRANSACTION_KEYWORDS: [&str; 6] =
    ["BEGIN", "COMMIT", "END", "ROLLBACK", "SAVEPOINT", "RELEASE"];
/// First keywords of statements that change rows.
const WRITE_KEYWORDS: [&str; 4] = ["INSERT", "REPLACE", "UPDATE", "DELETE"];

/// Runs the input of one source: the terminal, or a script.
pub(super) struct Interpreter<'s> {
    pub(super) session: &'s mut Session,
    /// The number of scripts that are being read; 0 for the terminal.
    depth: usize,
    /// The line of the current statement in the script.
    line: usize,
    parser: DumpParser,
    queue: WriteQueue,
    /// A dump declares a virtual table before its shadow tables, but the owner accepts the
    /// declaration only after them. Holds the postponed statements and their lines.
    declarations: Vec<(usize, String)>,
    progress: Progress,
}

impl<'s> Interpreter<'s> {
    /// An interpreter for the terminal.
    pub(super) fn new(session: &'s mut Session) -> Self {
        Self {
            session,
            depth: 0,
            line: 0,
            parser: DumpParser::default(),
            queue: WriteQueue::default(),
            declarations: Vec::new(),
            progress: Progress::new("", None),
        }
    }

    /// Runs a script until its first error, and returns whether the shell should continue. A
    /// transaction that the script began and did not end is rolled back.
    pub(super) fn run_script(&mut self, input: File) -> Result<bool, ShellError> {
        if self.depth == SCRIPT_DEPTH_MAX {
            return Err(format!("scripts are nested more than {SCRIPT_DEPTH_MAX} deep").into());
        }
        let was_in_transaction = self.session.in_transaction();
        let mut script = Interpreter {
            depth: self.depth + 1,
            progress: Progress::new("running SQL", input_bytes(&input)),
            ..Interpreter::new(self.session)
        };
        let result = script.run_items(ScriptReader::new(input));
        let line = script.line;
        drop(script);
        if was_in_transaction || !self.session.in_transaction() {
            return result;
        }
        self.session.roll_back();
        let error = result.err().unwrap_or_else(|| {
            format!("the input ends at line {line} without COMMIT, so it may be truncated").into()
        });
        Err(error.rolled_back())
    }

    fn run_items(&mut self, mut reader: ScriptReader<File>) -> Result<bool, ShellError> {
        loop {
            if reader.is_drained() {
                self.queue.flush(self.session)?;
            }
            let item = reader.next_item();
            let Ok(Some(item)) = item else {
                self.queue.flush(self.session)?;
                // An unfinished dump may lack the shadow tables.
                if !self.parser.in_dump() {
                    self.declare_virtual_tables()?;
                }
                return Ok(item.map(|_| true)?);
            };
            self.line = item.line;
            self.progress.set_position(reader.bytes_read());
            let result = match item.command {
                ScriptCommand::Unterminated(_) if self.parser.in_dump() => {
                    Err("the input ends inside a statement, so it may be truncated"
                        .to_owned()
                        .into())
                }
                ScriptCommand::Sql(sql) | ScriptCommand::Unterminated(sql) => {
                    self.statement(&sql).map(|()| true)
                }
                ScriptCommand::Dot(line) => self.command(&line),
            };
            if let Some(notice) = self.session.failover_notice() {
                self.progress.suspend(|| eprintln!("quorate: {notice}"));
            }
            if !result.map_err(|error| error.on_line(item.line))? {
                return self.queue.flush(self.session).map(|()| false);
            }
        }
    }

    /// Runs a dot command and returns whether the shell should continue.
    pub(super) fn command(&mut self, line: &str) -> Result<bool, ShellError> {
        self.queue.flush(self.session)?;
        // The command may show progress of its own.
        self.progress.clear();
        let Some(output) = dot::run(self, line)? else { return Ok(false) };
        self.show(&output)?;
        Ok(true)
    }

    /// Runs a statement and prints its result. In a script's transaction, a write prints nothing
    /// and may only be queued.
    pub(super) fn statement(&mut self, sql: &str) -> Result<(), ShellError> {
        let in_transaction = self.session.in_transaction();
        if !in_transaction {
            self.declarations.clear();
        }
        let is_quiet = self.depth > 0 && self.session.is_writing() && !self.session.timer;
        let statement = match self.parser.classify(sql) {
            DumpStatement::Insert(insert) if is_quiet && self.parser.in_dump() => {
                return self.queue.push(self.session, self.line, Write::Mergeable(insert));
            }
            DumpStatement::Insert(insert) => insert.to_statement(),
            DumpStatement::Skipped => return Ok(()),
            DumpStatement::WritableSchema if in_transaction => return Ok(()),
            DumpStatement::VirtualTable if in_transaction => {
                self.declarations.push((self.line, sql.to_owned()));
                return Ok(());
            }
            DumpStatement::ClearSequences => {
                self.queue.flush(self.session)?;
                CREATE_SEQUENCES.iter().try_for_each(|sql| self.session.run(sql).map(|_| ()))?;
                Statement::new(sql)
            }
            _ => Statement::new(sql),
        };
        let keyword = first_word(sql);
        if is_quiet
            && WRITE_KEYWORDS.contains(&keyword.as_str())
            && !Tokens(&statement.sql).any(|token| token.is("returning"))
        {
            return self.queue.push(self.session, self.line, Write::Single(statement));
        }
        self.queue.flush(self.session)?;
        let controls_transaction = TRANSACTION_KEYWORDS.contains(&keyword.as_str());
        match keyword.as_str() {
            "ROLLBACK" => self.declarations.clear(),
            _ if controls_transaction => self.declare_virtual_tables()?,
            _ => {}
        }
        let began = Instant::now();
        let mut result = self.session.start(statement)?;
        let elapsed = began.elapsed();
        let is_plan =
            keyword == "EXPLAIN" && result.head.columns.iter().any(|it| it.name == "detail");
        if is_plan && self.session.mode == OutputMode::Table {
            while let Some(batch) = self.session.next_batch(&mut result)? {
                self.show(&query_plan(&batch))?;
            }
        } else if !result.head.columns.is_empty() {
            let mut formatter =
                RowFormatter::new(self.session.mode, self.session.headers, &result.head.columns);
            while let Some(batch) = self.session.next_batch(&mut result)? {
                self.show(&formatter.rows(&batch))?;
            }
            if let Some(notice) = formatter.notice() {
                eprintln!("quorate: warning: {notice}");
            }
            self.show(&formatter.finish())?;
        } else if self.session.mode == OutputMode::Table
            && !(is_quiet || controls_transaction || keyword == "PRAGMA")
        {
            self.show(&format!("{} affected\n", row_count(result.head.affected)))?;
        }
        if self.session.timer {
            self.show(&format!("took {:.1} ms\n", elapsed.as_secs_f64() * 1_000.0))?;
        }
        Ok(())
    }

    /// Runs the queued writes, then the postponed declarations.
    fn declare_virtual_tables(&mut self) -> Result<(), ShellError> {
        self.queue.flush(self.session)?;
        while !self.declarations.is_empty() {
            let (line, sql) = self.declarations.remove(0);
            let locate = |error: ShellError| if line > 0 { error.on_line(line) } else { error };
            self.session.run(&sql).map_err(locate)?;
        }
        Ok(())
    }

    fn show(&self, text: &str) -> Result<(), String> {
        self.progress.suspend(|| print(text)).map_err(|failure| failure.to_string())
    }
}
