//! The rows of a result that the program has yet to read.

use std::sync::Arc;
use std::{mem, vec};

use quorate_client::spool::RowAssembler;
use quorate_sql::{Rows, Value};

use crate::cluster::Database;
use crate::error::{Error, Result, code};
use crate::transport::Link;

/// The unread rows of a statement that has run. Other statements do not affect them.
pub(crate) struct Cursor {
    inline: vec::IntoIter<Vec<Value>>,
    spooled: Option<(Arc<Database>, RowAssembler)>,
}

impl Cursor {
    /// The rows of a result that has just arrived over `link`.
    pub(crate) fn new(link: &Link, Rows { rows, spooled, .. }: Rows) -> Self {
        let database = link.last_database();
        let spooled = spooled.and_then(|rows| {
            let start = async { RowAssembler::new(&database.client.lease(rows.id), *rows) };
            Some((Arc::clone(database), database.wait_for(start, || false)?))
        });
        Self { inline: rows.into_iter(), spooled }
    }

    pub(crate) fn collect(mut self, link: &Link) -> Result<Vec<Vec<Value>>> {
        std::iter::from_fn(|| self.next(link).transpose()).collect()
    }

    pub(crate) fn next(&mut self, link: &Link) -> Result<Option<Vec<Value>>> {
        match &mut self.spooled {
            None => Ok(self.inline.next()),
            Some((database, _)) if database.is_inherited() => {
                Err(Error::new(code::IOERR_READ, "the remaining rows belong to the parent process"))
            }
            Some((database, rows)) => database
                .wait_for(rows.next(), || link.should_stop())
                .ok_or_else(Error::interrupted)?
                .map_err(|error| Error::new(code::IOERR_READ, error)),
        }
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        // Dropping it would wake the parent's runtime.
        mem::forget(self.spooled.take_if(|(database, _)| database.is_inherited()));
    }
}
