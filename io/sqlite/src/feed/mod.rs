//! The change feed in SQLite. See [`quorate_engine::feed`].
//!
//! Row events are recorded by the [capture](super::replicate::capture), and are rolled back with its
//! effects. The executor writes them to the feed's table as the last step of their transaction.

mod listing;
mod read;
mod schema;
mod stored;
pub(crate) mod tables;

use std::time::SystemTime;

use quorate_engine::SqlLimits;
use quorate_engine::feed::{Definition, FeedOrder, FeedWriter, read_head};
use quorate_sql::Rows;

pub(super) use self::read::{query, report_position};
pub(super) use self::schema::SchemaStatement;
pub(super) use self::stored::STATEMENTS;
use self::stored::{StoreError, Stored, Writable};
use super::errors::ExecError;
use super::execute::executor::Executor;
use super::files::open::read_meta;
use super::replicate::capture::CaptureMode;
use super::replicate::spool::Spool;

impl Executor {
    /// Tells the capture which feed the copy has.
    pub(super) fn load_feed(&self) -> rusqlite::Result<()> {
        let definition = Definition::read(&mut Stored(&self.conn)).map_err(|error| error.0)?;
        self.capture().set_feed(definition);
        Ok(())
    }

    /// The approximate size of the feed's table.
    pub(super) fn feed_bytes(&self) -> rusqlite::Result<u64> {
        if self.capture().feed.definition().is_none() {
            return Ok(0);
        }
        Ok(read_head(&mut Stored(&self.conn)).map_err(|error| error.0)?.feed_bytes)
    }

    /// Runs a transaction that has a feed order.
    pub(super) fn follow_feed_order(
        &mut self,
        order: &FeedOrder,
        limits: &SqlLimits,
    ) -> Result<Vec<Rows>, ExecError> {
        self.stale = true;
        self.statements.authorizer.set_enforcing(false);
        let at = self.try_sql(|executor| read_meta(&executor.conn))?.at;
        self.write_feed(limits, |writer| writer.follow(order, at))
    }

    /// Appends the events of the current transaction to the feed.
    pub(super) fn append_to_feed(&mut self, limits: &SqlLimits) -> Result<(), ExecError> {
        let (definition, mut recorder) = {
            let feed = &mut self.capture().feed;
            if feed.recorder.is_empty() {
                return Ok(());
            }
            let Some(definition) = feed.definition().cloned() else { return Ok(()) };
            (definition, std::mem::take(&mut feed.recorder))
        };
        let read = |spool: &Spool, range: std::ops::Range<u64>| {
            let bytes = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
            spool.read(range.start, bytes).map_err(StoreError::from)
        };
        self.write_feed(limits, |writer| writer.append(&definition, &mut recorder, read))
    }

    fn write_feed<T>(
        &mut self,
        limits: &SqlLimits,
        write: impl FnOnce(FeedWriter<Writable<'_>>) -> Result<T, StoreError>,
    ) -> Result<T, ExecError> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let now = u64::try_from(now).unwrap_or(u64::MAX);
        self.statements.authorizer.set_enforcing(false);
        let changed = self.capture().size();
        self.capture().feed.is_writing = true;
        let written = write(FeedWriter::new(Writable(self), now, limits, changed));
        self.capture().feed.is_writing = false;
        self.set_capture_mode(CaptureMode::Off);
        let written = written.map_err(|error| self.statements.map_error(&error.0))?;
        self.check_capture().map(|()| written)
    }
}
