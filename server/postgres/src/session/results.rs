//! Sends the result of a statement, as far as its client has asked for it.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{BufMut as _, BytesMut};
use pgwire::messages::data::{DataRow, FieldDescription, NoData, RowDescription};
use pgwire::messages::extendedquery::PortalSuspended;
use pgwire::messages::response::CommandComplete;
use quorate_client::spool::{RowAssembler, SpoolLease};
use quorate_sql::{Column, Rows, Value};

use super::{Run, Session};
use crate::error::{Code, Error};
use crate::link::Link;
use crate::values::{Type, encode};

/// A column without another source of its type gets that of its values in a spool's first rows.
const SAMPLE_BYTES: usize = 1024 * 1024;

/// Whether the value at `index` has the binary format. A single code applies to all values.
pub(super) fn is_binary(formats: &[i16], index: usize) -> bool {
    formats.get(if formats.len() == 1 { 0 } else { index }) == Some(&1)
}

/// The columns of a result, and their announced types.
pub(super) struct Shape {
    pub(super) columns: Vec<Column>,
    pub(super) types: Vec<Type>,
}

impl Shape {
    pub(super) fn new(
        columns: Vec<Column>,
        types: impl Iterator<Item = Option<Type>>,
    ) -> Arc<Self> {
        Arc::new(Self { columns, types: types.map(|it| it.unwrap_or(Type::Text)).collect() })
    }

    pub(super) fn description(&self, formats: &[i16]) -> RowDescription {
        let field = |(index, (column, of)): (usize, (&Column, &Type))| {
            FieldDescription::new(
                column.name.clone(),
                0,
                0,
                of.oid(),
                of.size(),
                -1,
                is_binary(formats, index).into(),
            )
        };
        RowDescription::new(self.columns.iter().zip(&self.types).enumerate().map(field).collect())
    }

    /// Appends each value of `row` after its length.
    pub(super) fn put_row(
        &self,
        row: &[Value],
        formats: &[i16],
        out: &mut BytesMut,
    ) -> Result<(), Error> {
        for (index, (value, (column, of))) in
            row.iter().zip(self.columns.iter().zip(&self.types)).enumerate()
        {
            out.put_i32(-1);
            if *value != Value::Null {
                let start = out.len();
                encode(value, (&column.name, *of), is_binary(formats, index), out)?;
                let length = i32::try_from(out.len() - start).unwrap_or(i32::MAX);
                out[start - 4..start].copy_from_slice(&length.to_be_bytes());
            }
        }
        Ok(())
    }

    pub(super) fn width(&self) -> i16 {
        self.columns.len().try_into().unwrap_or(i16::MAX)
    }
}

/// The rows that have yet to be sent.
pub(super) struct Cursor {
    rows: VecDeque<Vec<Value>>,
    spool: Option<Box<(RowAssembler, SpoolLease)>>,
    affected: u64,
}

impl Cursor {
    pub(super) fn new(Rows { rows, spooled, affected, .. }: Rows, link: &Link) -> Self {
        let open = |it: Box<quorate_sql::SpooledRows>| {
            let lease = link.leases.get(&it.id)?;
            Some(Box::new((RowAssembler::new(lease, *it), lease.clone())))
        };
        Self { rows: rows.into(), spool: spooled.and_then(open), affected }
    }

    /// Moves one row from the spool to `rows`, and returns its size.
    async fn fetch(&mut self) -> Result<Option<usize>, Error> {
        let Some(spool) = &mut self.spool else { return Ok(None) };
        let row =
            spool.0.next().await.map_err(|error| Error::new(Code("58030"), error.to_string()))?;
        let bytes = row.as_ref().map(|row| row.iter().map(Value::bytes).sum());
        self.spool.take_if(|_| row.is_none());
        self.rows.extend(row);
        Ok(bytes)
    }

    pub(super) async fn next(&mut self) -> Result<Option<Vec<Value>>, Error> {
        if self.rows.is_empty() {
            self.fetch().await?;
        }
        Ok(self.rows.pop_front())
    }

    /// Completes `types` by the values.
    pub(super) async fn shape(
        &mut self,
        columns: Vec<Column>,
        types: Vec<Option<Type>>,
    ) -> Result<Arc<Shape>, Error> {
        let mut sampled = 0;
        while sampled < SAMPLE_BYTES
            && types.contains(&None)
            && let Some(bytes) = self.fetch().await?
        {
            sampled += bytes;
        }
        let of_values =
            |index: usize| Type::of_values(self.rows.iter().filter_map(|row| row.get(index)));
        Ok(Shape::new(
            columns,
            types.into_iter().enumerate().map(|(index, of)| of.or_else(|| of_values(index))),
        ))
    }
}

impl Session {
    /// Answers `run` with the result of its statement, or without one with more of the earlier result.
    pub(super) async fn deliver(
        &mut self,
        mut run: Run,
        result: Option<Rows>,
    ) -> Result<(), Error> {
        let portal = &mut run.portal;
        if let Some(mut rows) = result {
            let columns = std::mem::take(&mut rows.columns);
            let cursor = portal.cursor.insert(Cursor::new(rows, &self.link));
            let shape =
                match portal.shape.take().or_else(|| portal.prepared.announced(run.describes)) {
                    Some(shape) if shape.columns == columns => shape,
                    Some(_) => return Err(Error::changed_columns()),
                    None => {
                        let types = portal.prepared.result_types(&columns);
                        let shape = cursor.shape(columns, types).await?;
                        portal.prepared.announce(&shape, false);
                        shape
                    }
                };
            (portal.shape, portal.args) = (Some(shape), Vec::new());
        }
        let (Some(shape), Some(cursor)) = (&portal.shape, &mut portal.cursor) else {
            unreachable!("the portal has run")
        };
        if run.describes && !shape.columns.is_empty() {
            self.wire.put(&shape.description(&portal.formats))?;
        } else if run.describes && !run.is_simple {
            self.wire.put(&NoData::new())?;
        }
        let (mut count, mut message) = (0, DataRow::new(BytesMut::new(), shape.width()));
        let mut start = self.wire.output.len();
        while count < run.limit
            && let Some(row) = cursor.next().await?
        {
            message.data.clear();
            // After rows and then an error, postgres.js leaves gaps in its next result.
            let encoded = shape.put_row(&row, &portal.formats, &mut message.data);
            encoded.inspect_err(|_| self.wire.output.truncate(start))?;
            self.wire.put(&message)?;
            count += 1;
            self.pace().await?;
            start = start.min(self.wire.output.len());
        }
        if count == run.limit && (!cursor.rows.is_empty() || cursor.spool.is_some()) {
            self.wire.put(&PortalSuspended::new())?;
        } else {
            let (tag, affected) = (portal.prepared.command.tag(), cursor.affected);
            self.wire.put(&CommandComplete::new(match tag {
                "INSERT" => format!("INSERT 0 {affected}"),
                "UPDATE" | "DELETE" => format!("{tag} {affected}"),
                "SELECT" => format!("{tag} {count}"),
                _ => tag.to_owned(),
            }))?;
        }
        self.conclude(run);
        Ok(())
    }

    /// Writes the output if there is much of it.
    pub(super) async fn pace(&mut self) -> Result<(), Error> {
        if self.wire.is_full() {
            self.wire.flush().await?;
            // Other clients share this thread, and a fast one would never make this task wait.
            tokio::task::yield_now().await;
            self.link.check_not_cancelled()?;
        }
        Ok(())
    }

    /// Sends the answers that have waited for `run`, and returns its portal if that may be used again.
    pub(super) fn conclude(&mut self, Run { portal, name, answers, .. }: Run) {
        self.wire.output.extend_from_slice(&answers);
        if let Some(name) =
            name.filter(|it| it.is_empty() || self.portals.len() < super::PORTALS_MAX)
        {
            self.portals.insert(name, portal);
        }
    }
}
