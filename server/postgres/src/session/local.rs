//! Runs the commands that are not statements for SQLite.

use std::sync::Arc;

use pgwire::messages::data::NoData;
use pgwire::messages::response::{CommandComplete, EmptyQueryResponse};
use pgwire::messages::startup::ParameterStatus;
use quorate_sql::connection::Connection;
use quorate_sql::{BeginMode, Rows, Value};

use super::transaction::Block;
use super::{Run, Session};
use crate::error::{Code, Error};
use crate::settings::Settings;
use crate::sql::{Command, Direction, table};

impl Session {
    /// The result of a command that needs no server.
    pub(super) fn local_rows(&self, command: &Command) -> Result<Rows, Error> {
        let is_read_only = self.settings.is_read_only()
            || self.block == Block::Announced(BeginMode::ReadOnly)
            || self.connection.in_transaction() && !self.connection.is_writing();
        let (name, value) = match command {
            Command::Fixed(rows) => return Ok(rows.clone()),
            Command::Show(name) if name.eq_ignore_ascii_case("transaction_read_only") => {
                ("transaction_read_only", if is_read_only { "on" } else { "off" })
            }
            Command::Show(name) => self.settings.get(name)?,
            _ => return Ok(Rows::default()),
        };
        Ok(table(&[(name, "")], vec![vec![Value::Text(value.to_owned())]]))
    }

    pub(super) async fn run_locally(&mut self, run: Run) -> Result<(), Error> {
        let prepared = Arc::clone(&run.portal.prepared);
        let command = &prepared.command;
        if !matches!(command, Command::Commit | Command::Rollback | Command::Empty) {
            self.block.check_not_failed()?;
        }
        if run.portal.cursor.is_some() {
            return self.deliver(run, None).await;
        }
        if matches!(command, Command::Show(_) | Command::Fixed(_)) {
            let rows = self.local_rows(command)?;
            return self.deliver(run, Some(rows)).await;
        }
        if run.describes && !run.is_simple {
            self.wire.put(&NoData::new())?;
        }
        let mut tag = command.tag().to_owned();
        match command {
            Command::Begin(mode) => self.begin(*mode).await?,
            Command::SetTransaction(is_read_only) => self.set_transaction(*is_read_only)?,
            Command::Commit if self.block != Block::Failed => self.commit().await?,
            Command::Commit | Command::Rollback => {
                self.roll_back().await;
                Command::Rollback.tag().clone_into(&mut tag);
            }
            Command::Set(name, value) => {
                self.change_settings(|it| it.set(name, value.as_deref()))?
            }
            Command::ResetAll => self.reset_settings()?,
            Command::Deallocate(Some(name)) => _ = self.statements.remove(name),
            Command::Deallocate(None) => self.statements.retain(|name, _| name.is_empty()),
            Command::Discard(is_all) => self.discard(*is_all)?,
            Command::Copy(copy) => {
                let count = match &copy.direction {
                    Direction::In(target) => self.copy_in(copy, target).await?,
                    Direction::Out => self.copy_out(copy).await?,
                };
                tag = format!("{tag} {count}");
            }
            Command::Empty
            | Command::Nothing(_)
            | Command::Sql(_)
            | Command::Show(_)
            | Command::Fixed(_) => {}
        }
        match command {
            Command::Empty => self.wire.put(&EmptyQueryResponse::new())?,
            _ => self.wire.put(&CommandComplete::new(tag))?,
        }
        self.conclude(run);
        Ok(())
    }

    async fn begin(&mut self, mode: Option<BeginMode>) -> Result<(), Error> {
        let mode = mode.unwrap_or(self.default_mode());
        match self.block {
            Block::None => self.block = Block::Announced(mode),
            Block::Implicit => {
                self.block = Block::Explicit { has_savepoint: false };
                return self.set_transaction((mode == BeginMode::ReadOnly).then_some(true));
            }
            _ => {
                return self.wire.put(
                    &Error::new(Code::IN_TRANSACTION, "there is already a transaction in progress")
                        .warning(),
                );
            }
        }
        // The client may rely on having the lock once this is answered.
        let is_in_batch = self.queue.front().is_some_and(|next| next.portal.pending().is_some());
        if matches!(mode, BeginMode::Immediate | BeginMode::Exclusive) && !is_in_batch {
            self.open(false).await.inspect_err(|_| self.block = Block::None)?;
        }
        Ok(())
    }

    fn set_transaction(&mut self, is_read_only: Option<bool>) -> Result<(), Error> {
        match (self.block, is_read_only) {
            (Block::Announced(_), Some(true)) => self.block = Block::Announced(BeginMode::ReadOnly),
            (Block::Announced(BeginMode::ReadOnly), Some(false)) => {
                self.block = Block::Announced(BeginMode::Deferred)
            }
            (_, None) | (Block::Announced(_), _) => {}
            (_, Some(it))
                if it != self.connection.is_writing() && self.connection.in_transaction() => {}
            _ => {
                return Err(Error::new(
                    Code::IN_TRANSACTION,
                    "a transaction's mode must be set directly after BEGIN",
                ));
            }
        }
        Ok(())
    }

    /// Tells the client of the settings that `change` affects.
    fn change_settings(
        &mut self,
        change: impl FnOnce(&mut Settings) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let before = Vec::from_iter(self.settings.reported().map(|(_, value)| value.to_owned()));
        change(&mut self.settings)?;
        let mut changed =
            self.settings.reported().zip(before).filter(|((_, value), before)| value != before);
        changed.try_for_each(|((name, value), _)| {
            self.wire.put(&ParameterStatus::new(name.to_owned(), value.to_owned()))
        })
    }

    fn reset_settings(&mut self) -> Result<(), Error> {
        self.change_settings(|settings| {
            settings.reset();
            Ok(())
        })
    }

    fn discard(&mut self, is_all: bool) -> Result<(), Error> {
        if self.block != Block::None {
            return Err(Error::new(
                Code::IN_TRANSACTION,
                "DISCARD cannot run inside a transaction block",
            ));
        }
        self.connection = Connection::default();
        if is_all {
            self.statements.clear();
            self.reset_settings()?;
        }
        Ok(())
    }
}
