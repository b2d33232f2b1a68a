//! Temporary tables, views, indexes and triggers on the connection that all writers share.
//!
//! They exist there only during one transaction, which is never committed on that connection: it is
//! normalized, that is, rolled back and applied from its effects, which omit the `temp` schema.
//! Nothing temporary can therefore reach another client or another copy. A client that acts as a
//! connection receives an [image](super::temp_image) of the objects and sends it with each
//! request that may use them.

use bytes::Bytes;
use quorate_sql::temp::WITHHELD;
use quorate_sql::{ConnectionState, SqlErrorKind};

use super::executor::Executor;
use super::temp_image;
use crate::errors::{ExecError, refusal};
use crate::replicate::capture::CaptureMode;

/// How long the temporary objects of a transaction last.
#[derive(Default)]
pub(crate) enum TempLifetime {
    /// The request is a single statement, so nothing could ever use them.
    Statement,
    /// Until the transaction ends.
    #[default]
    Transaction,
    /// The client keeps them, and had this image when the transaction began.
    Connection(Bytes),
}

impl TempLifetime {
    /// The lifetime for a request with this connection state and number of statements.
    pub(crate) fn of(state: Option<&ConnectionState>, statements: usize) -> Self {
        match state {
            Some(state) if state.temp == WITHHELD => Self::Transaction,
            Some(state) => Self::Connection(state.temp.clone()),
            None if statements == 1 => Self::Statement,
            None => Self::Transaction,
        }
    }
}

/// The current transaction's use of the `temp` schema.
#[derive(Default)]
pub(crate) struct TempSchema {
    pub(crate) lifetime: TempLifetime,
    /// Whether temporary objects may exist.
    pub(crate) in_use: bool,
    /// The image to send to the client, once the transaction has finished with a different one.
    pub(crate) new_image: Option<Bytes>,
}

impl Executor {
    /// Starts a transaction's use of the `temp` schema, and restores the client's objects.
    pub(crate) fn open_temp_schema(&mut self, lifetime: TempLifetime) -> Result<(), ExecError> {
        let image = match &lifetime {
            TempLifetime::Connection(image) => image.clone(),
            TempLifetime::Statement | TempLifetime::Transaction => Bytes::new(),
        };
        self.temp = TempSchema { lifetime, ..TempSchema::default() };
        if image.is_empty() {
            return Ok(());
        }
        self.use_temp_schema();
        self.statements.clear(&self.conn);
        self.set_capture_mode(CaptureMode::All);
        temp_image::restore(&self.conn, &self.statements, &image).map(drop)
    }

    /// Must be called before a temporary object is created.
    pub(crate) fn use_temp_schema(&mut self) {
        self.temp.in_use = true;
        self.schema_changed = true;
        self.capture().require_normalizing();
    }

    /// Checks the `temp` schema after a statement that may have changed it.
    pub(crate) fn check_temp_schema(&mut self) -> Result<(), ExecError> {
        if !self.temp.in_use {
            return Ok(());
        }
        self.statements.clear(&self.conn);
        temp_image::check_names(&self.conn, &self.statements)
    }

    /// Saves the objects that outlive the transaction, or fails if they would be lost.
    pub(crate) fn close_temp_schema(&mut self, packs: bool) -> Result<(), ExecError> {
        match &self.temp.lifetime {
            _ if !self.temp.in_use => {}
            TempLifetime::Statement => {
                return Err(refusal(
                    SqlErrorKind::Unsupported,
                    "a temporary object would be dropped when this request ends; no changes were \
                     made. Create and use it in one batch or transaction, or on a driver's \
                     connection",
                ));
            }
            TempLifetime::Transaction => {}
            TempLifetime::Connection(received) => {
                let image = temp_image::save(&self.conn, &self.statements)?;
                let image = if packs { temp_image::pack(image) } else { image };
                self.temp.new_image = (image != *received).then_some(image);
            }
        }
        Ok(())
    }
}
