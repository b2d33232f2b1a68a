//! The rows of a result that the program has yet to read.

use std::sync::Arc;
use std::{mem, vec};

use quorate_client::spool::SpoolReader;
use quorate_sql::{Rows, Value};

use crate::cluster::Database;
use crate::error::{Error, Result, code};
use crate::row::Cells;
use crate::transport::Link;

/// The unread rows of a statement that has run. Other statements do not affect them.
pub(crate) struct Cursor {
    inline: vec::IntoIter<Vec<Value>>,
    spooled: Option<(Arc<Database>, SpoolReader)>,
    /// The number of values in a spooled row.
    width: usize,
}

impl Cursor {
    /// The rows of a result that has just arrived over `link`.
    pub(crate) fn new(link: &Link, Rows { rows, spooled, .. }: Rows) -> Self {
        let database = link.last_database();
        let width = spooled.as_ref().map_or(0, |rows| rows.width);
        let spooled = spooled.and_then(|rows| {
            let start = async { database.client.lease(rows.id).read(*rows) };
            Some((Arc::clone(database), database.wait_for(start, || false)?))
        });
        Self { inline: rows.into_iter(), spooled, width }
    }

    pub(crate) fn collect(mut self, link: &Link) -> Result<Vec<Vec<Value>>> {
        std::iter::from_fn(|| self.next(link).transpose()).collect()
    }

    pub(crate) fn next(&mut self, link: &Link) -> Result<Option<Vec<Value>>> {
        if self.spooled.is_none() {
            return Ok(self.inline.next());
        }
        let mut row = Cells::default();
        Ok(self.next_into(link, &mut row)?.then(|| row.to_values()))
    }

    /// Replaces the content of `row` by the next one, and returns whether there is one.
    pub(crate) fn next_into(&mut self, link: &Link, row: &mut Cells) -> Result<bool> {
        row.clear();
        let Some((database, reader)) = &mut self.spooled else {
            let values = self.inline.next();
            values.iter().flatten().for_each(|value| row.push(value.into()));
            return Ok(values.is_some());
        };
        if database.is_inherited() {
            return Err(Error::new(
                code::IOERR_READ,
                "the remaining rows belong to the parent process",
            ));
        }
        let lost = |error| Error::new(code::IOERR_READ, error);
        loop {
            while let Some(cell) = reader.next_cell().map_err(lost)? {
                row.push(cell);
                if row.width() == self.width {
                    return Ok(true);
                }
            }
            let page = database.wait_for(reader.next_page(), || link.should_stop());
            if !page.ok_or_else(Error::interrupted)?.map_err(lost)? {
                return Ok(false);
            }
        }
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        // Dropping it would wake the parent's runtime.
        mem::forget(self.spooled.take_if(|(database, _)| database.is_inherited()));
    }
}
