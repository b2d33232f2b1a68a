//! Describes a copy's content, so that a copy in another cluster can be checked for all of it.
//!
//! The other copy *includes* this one if it has each of its schema objects, and each table begins with
//! the same rows. It may have more of both. The description grows with the schema, not with the rows.

use std::path::Path;

use quorate_core::engine::Fault;
use quorate_core::wire::Outline;
use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::hash::{Sink, table, table_fault};
use super::tables::{TableError, TableInfo};
use crate::sqlite::errors::fault;
use crate::sqlite::files::open::{self, BEGIN, ConnectionRole, read_meta, run};

/// SQLite's own tables are left out, because an insert changes the rows of `sqlite_sequence`.
const OBJECTS: &str = "SELECT type, name FROM sqlite_schema \
    WHERE name NOT GLOB 'sqlite_*' AND name NOT GLOB '_quorate*'";
const DEFINITION: &str = "SELECT sql, rootpage FROM sqlite_schema WHERE type = ?1 AND name = ?2";

/// The type, name and number of rows of a schema object. Other releases decode this and [`Digest`].
type Object = (String, String, i64);
/// The objects, their hash, and `user_version`, which counts an application's migrations.
type Digest = (Vec<Object>, [u8; 32], i64);

/// Outlines the committed content of the copy at `path`.
pub(crate) fn of(path: &Path) -> Result<Outline, Fault> {
    let conn = snapshot(path)?;
    let list = || -> rusqlite::Result<Vec<Object>> {
        let mut objects = conn.prepare(OBJECTS)?;
        objects.query_map([], |row| Ok((row.get(0)?, row.get(1)?, i64::MAX)))?.collect()
    };
    let digest = digest(&conn, list().map_err(fault)?).map_err(table_fault)?;
    let at = read_meta(&conn).map_err(fault)?.at.index;
    Ok(Outline { at, digest: quorate_codec::encode(&digest).into() })
}

/// Whether the copy at `path` includes the one that `outlined` describes.
pub(crate) fn is_included(path: &Path, outlined: &[u8]) -> Result<bool, Fault> {
    let Ok((objects, hash, version)) = quorate_codec::decode::<Digest>(outlined) else {
        return Ok(false);
    };
    let (_, own_hash, own_version) = digest(&snapshot(path)?, objects).map_err(table_fault)?;
    Ok(own_hash == hash && own_version >= version)
}

fn snapshot(path: &Path) -> Result<Connection, Fault> {
    let conn = open::connect(path, ConnectionRole::Reader)?;
    run(&conn, BEGIN).map_err(fault)?;
    Ok(conn)
}

/// Hashes those of `objects` that exist, each with at most the given number of rows.
fn digest(conn: &Connection, mut objects: Vec<Object>) -> Result<Digest, TableError> {
    let (mut sink, mut definition) = (Sink::new(), conn.prepare(DEFINITION)?);
    for (kind, name, rows) in &mut objects {
        let mut found = definition.query([&*kind, &*name])?;
        let Some(object) = found.next()? else {
            sink.value(ValueRef::Null);
            continue;
        };
        sink.value(object.get_ref(0)?);
        // A virtual table has no root page. Its rows are in its shadow tables.
        *rows = match kind == "table" && object.get::<_, i64>(1)? > 0 {
            true => table(conn, &TableInfo::load(conn, name)?, *rows, &mut sink)?,
            false => 0,
        };
    }
    let version = conn.query_row("PRAGMA user_version", [], |row| row.get(0))?;
    Ok((objects, sink.finish(), version))
}
