//! Runs statements, dot commands and scripts in a session, and prints their results.

use std::time::Instant;

use quorate_node::sql::lexer::Tokens;
use quorate_node::sql::{Statement, StatementKind};
use quorate_service::escape::printable;
use quorate_service::hrana::StreamedRows;

use super::dot;
use super::errors::ShellError;
use super::load::load_script;
use super::session::Session;
use super::settings::Settings;
use super::write_queue::{Write, WriteQueue};
use crate::commands::input::{Input, Pass};
use crate::commands::row_format::{OutputMode, RowFormatter, plain, query_plan, row_count};
use crate::commands::script::dump::{CREATE_SEQUENCES, DumpParser, DumpStatement, MERGE_SEQUENCES};
use crate::commands::script::literals::{LiteralInsert, quoted};
use crate::commands::script::statement::first_word;
use crate::commands::script::{ScriptCommand, ScriptReader, survey};
use crate::output::progress::Progress;

pub(super) const FAILED_DUMP: &str = "ROLLBACK marks a dump that failed";
pub(super) const TRUNCATED_STATEMENT: &str =
    "the input ends inside a statement, so it may be truncated";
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
    pub(super) settings: &'s mut Settings,
    /// The number of scripts that are being read; 0 for the terminal.
    depth: usize,
    /// The line of the current statement in the script.
    line: usize,
    parser: DumpParser,
    queue: WriteQueue,
    /// A dump declares a virtual table before its shadow tables, but the owner accepts the
    /// declaration only after them. Holds the postponed statements and their lines.
    declarations: Vec<(usize, String)>,
    /// Those of SQLite's own tables that are known to exist.
    system_tables: Vec<String>,
    progress: Progress,
}

impl<'s> Interpreter<'s> {
    /// An interpreter for the terminal.
    pub(super) fn new(session: &'s mut Session, settings: &'s mut Settings) -> Self {
        Self {
            session,
            settings,
            depth: 0,
            line: 0,
            parser: DumpParser::default(),
            queue: WriteQueue::default(),
            declarations: Vec::new(),
            system_tables: Vec::new(),
            progress: Progress::new("", None),
        }
    }

    /// An interpreter for the statements of `input`, all of which are in one transaction.
    pub(super) fn for_dump(
        session: &'s mut Session,
        settings: &'s mut Settings,
        input: &Input,
    ) -> Self {
        let (parser, progress) = (DumpParser::whole(), input.progress("running SQL"));
        Self { depth: 1, parser, progress, ..Self::new(session, settings) }
    }

    /// Runs a script, and returns whether the shell should continue. A transaction that the script
    /// began and did not end is rolled back.
    pub(super) fn run_script(&mut self, input: &Input) -> Result<bool, ShellError> {
        if self.depth == SCRIPT_DEPTH_MAX {
            return Err(format!("scripts are nested more than {SCRIPT_DEPTH_MAX} deep").into());
        }
        let was_in_transaction = self.session.in_transaction();
        if !was_in_transaction
            && self.settings.bail
            && let Some(kind) = survey::bare_dump(input)
        {
            return load_script(self.session, self.settings, input, kind).map(|_| true);
        }
        let mut script = Interpreter {
            depth: self.depth + 1,
            progress: input.progress("running SQL"),
            ..Interpreter::new(self.session, self.settings)
        };
        let result = script.run_items(input);
        let line = script.line;
        drop(script);
        if was_in_transaction || !self.session.in_transaction() {
            return result;
        }
        self.session.roll_back();
        Err(result.err().unwrap_or_else(|| without_commit(line)).rolled_back())
    }

    fn run_items(&mut self, input: &Input) -> Result<bool, ShellError> {
        let (mut reader, mut failures) = (ScriptReader::new(input, Pass::Last)?, 0);
        let continues = loop {
            if reader.is_drained() && input.is_drained() {
                self.flush()?;
            }
            let item = reader.next_item();
            let Ok(Some(item)) = item else {
                self.flush()?;
                // An unfinished dump may lack the shadow tables.
                if !self.parser.in_dump() {
                    self.declare_virtual_tables()?;
                }
                break item.map(|_| true)?;
            };
            self.begin_item(item.line, input);
            let result = match item.command {
                ScriptCommand::Unterminated(_) if self.parser.in_dump() => {
                    Err(TRUNCATED_STATEMENT.to_owned().into())
                }
                ScriptCommand::Sql(sql) | ScriptCommand::Unterminated(sql) => {
                    self.statement(&sql).map(|()| true)
                }
                ScriptCommand::Dot(line) => self.command(&line),
            };
            if let Some(notice) = self.session.failover_notice() {
                self.progress.suspend(|| eprintln!("quorate: {notice}"));
            }
            match result.map_err(|error| error.on_line(item.line)) {
                Ok(true) => {}
                Ok(false) => break self.flush().map(|()| false)?,
                Err(error)
                    if self.settings.bail || self.parser.in_dump() || !error.is_refusal() =>
                {
                    return Err(error);
                }
                Err(error) => {
                    failures += 1;
                    self.progress.suspend(|| eprintln!("quorate: {}", printable(&error.message)));
                }
            }
        };
        match failures {
            0 => Ok(continues),
            _ => Err(format!("{failures} of the script's statements and commands failed").into()),
        }
    }

    /// Notes the place in a script of the next statement or command.
    pub(super) fn begin_item(&mut self, line: usize, input: &Input) {
        self.line = line;
        self.progress.set_position(input.position());
    }

    /// Takes note of a statement of the script that is not run.
    pub(super) fn skip(&mut self, sql: &str) {
        self.parser.classify(sql);
    }

    /// Runs the queued writes.
    pub(super) fn flush(&mut self) -> Result<(), ShellError> {
        self.queue.flush(self.session)
    }

    /// Runs a dot command and returns whether the shell should continue.
    pub(super) fn command(&mut self, line: &str) -> Result<bool, ShellError> {
        self.flush()?;
        // The command may show progress of its own.
        self.progress.clear();
        self.as_result(line, |shell| match dot::run(shell, line)? {
            Some(output) => Ok(shell.show(&output).map(|()| true)?),
            None => Ok(false),
        })
    }

    /// Runs a statement and prints its result. In a script's transaction, a write prints nothing
    /// and may only be queued.
    pub(super) fn statement(&mut self, sql: &str) -> Result<(), ShellError> {
        self.as_result(sql, |shell| shell.run_statement(sql))
    }

    /// Runs `work`, whose output is the result of the statement or command `input`.
    fn as_result<T>(
        &mut self,
        input: &str,
        work: impl FnOnce(&mut Self) -> Result<T, ShellError>,
    ) -> Result<T, ShellError> {
        if self.settings.echo {
            self.show(&format!("{input}\n"))?;
        }
        let result = work(self);
        self.settings.destination.end_result()?;
        result
    }

    fn run_statement(&mut self, sql: &str) -> Result<(), ShellError> {
        let in_transaction = self.session.in_transaction();
        if !in_transaction {
            self.declarations.clear();
        }
        let Settings { bail, changes, timer, .. } = *self.settings;
        let is_quiet = self.depth > 0 && self.session.is_writing() && !timer && !changes;
        let was_in_dump = self.depth > 0 && self.parser.in_dump();
        let statement = match self.parser.classify(sql) {
            DumpStatement::Insert(insert) if was_in_dump && insert.table.starts_with("sqlite_") => {
                return self.fill_system_table(&insert);
            }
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
                self.flush()?;
                return CREATE_SEQUENCES.iter().try_for_each(|sql| self.session.run(sql).map(drop));
            }
            _ => Statement::new(sql),
        };
        let keyword = first_word(sql);
        // An error empties the queue, so a script that continues after errors cannot use it.
        if is_quiet
            && bail
            && WRITE_KEYWORDS.contains(&keyword.as_str())
            && !Tokens(&statement.sql).any(|token| token.is("returning"))
        {
            return self.queue.push(self.session, self.line, Write::Single(statement));
        }
        self.flush()?;
        let controls_transaction = TRANSACTION_KEYWORDS.contains(&keyword.as_str());
        match keyword.as_str() {
            "ROLLBACK" if was_in_dump && statement.kind() == StatementKind::Rollback => {
                return Err(FAILED_DUMP.to_owned().into());
            }
            "ROLLBACK" => self.declarations.clear(),
            _ if controls_transaction => self.declare_virtual_tables()?,
            _ => {}
        }
        let began = Instant::now();
        let mut result = self.session.start(statement)?;
        let elapsed = began.elapsed();
        if !result.head.columns.is_empty() {
            self.show_rows(&mut result, keyword == "EXPLAIN")?;
        } else if self.settings.format.mode == OutputMode::Table
            && !(is_quiet || controls_transaction || keyword == "PRAGMA")
        {
            self.show(&format!("{} affected\n", row_count(result.head.affected)))?;
        }
        if changes {
            let counts = self.session.run("SELECT changes(), total_changes()")?.rows.concat();
            if let [last, total] = &counts[..] {
                self.show(&format!(
                    "changes: {}   total_changes: {}\n",
                    plain(last),
                    plain(total)
                ))?;
            }
        }
        if timer {
            self.show(&format!("took {:.1} ms\n", elapsed.as_secs_f64() * 1_000.0))?;
        }
        Ok(())
    }

    /// Runs a dump's insert of a counter or of statistics. A dump of only the data does not create
    /// their tables, and loses nothing without them.
    fn fill_system_table(&mut self, insert: &LiteralInsert) -> Result<(), ShellError> {
        if !self.system_tables.contains(&insert.table) {
            self.flush()?;
            let exists =
                format!("SELECT 1 FROM sqlite_schema WHERE name = {}", quoted(&insert.table, '\''));
            if self.session.run(&exists)?.rows.is_empty() {
                return Ok(());
            }
            self.system_tables.push(insert.table.clone());
        }
        let merge = (insert.table == "sqlite_sequence").then(|| Statement::new(MERGE_SEQUENCES));
        let mut statements = [insert.to_statement()].into_iter().chain(merge);
        statements.try_for_each(|it| match self.session.is_writing() {
            true => self.queue.push(self.session, self.line, Write::Single(it)),
            false => self.session.start(it).map(drop),
        })
    }

    fn show_rows(&mut self, result: &mut StreamedRows, is_explain: bool) -> Result<(), ShellError> {
        let names = Vec::from_iter(result.head.columns.iter().map(|column| column.name.clone()));
        let is_plan = is_explain
            && self.settings.format.mode == OutputMode::Table
            && names.iter().any(|name| name == "detail");
        let mut formatter = RowFormatter::new(&self.settings.format, names);
        while !self.settings.destination.is_closed()
            && let Some(batch) = self.session.next_batch(result)?
        {
            self.show(&if is_plan { query_plan(&batch) } else { formatter.rows(&batch) })?;
        }
        Ok(if is_plan { Ok(()) } else { self.show(&formatter.finish()) }?)
    }

    /// Runs the queued writes, then the postponed declarations.
    pub(super) fn declare_virtual_tables(&mut self) -> Result<(), ShellError> {
        self.flush()?;
        while !self.declarations.is_empty() {
            let (line, sql) = self.declarations.remove(0);
            let locate = |error: ShellError| if line > 0 { error.on_line(line) } else { error };
            self.session.run(&sql).map_err(locate)?;
        }
        Ok(())
    }

    fn show(&mut self, text: &str) -> Result<(), String> {
        self.progress.suspend(|| self.settings.destination.write(text))
    }
}

/// The error for a script that ends at `line` inside a transaction.
pub(super) fn without_commit(line: usize) -> ShellError {
    format!("the input ends at line {line} without COMMIT, so it may be truncated").into()
}
