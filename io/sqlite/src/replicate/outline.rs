//! Describes a copy's content, so that a copy in another cluster can be checked for all of it.
//!
//! The other copy *includes* this one if it has each of its schema objects, and each table begins with
//! the same rows. It may have more of both. The description grows with the schema, not with the rows.
//!
//! Content alone cannot tell an update in the other copy from one in this copy, nor an insert there
//! from a delete here. A copy that was loaded from a file therefore records its `Origin`, which
//! takes precedence.

use std::collections::BTreeMap;
use std::path::Path;

use quorate_cluster::wire::Outline;
use quorate_engine::Fault;
use quorate_raft::ids::Index;
use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::hash::{Sink, table, table_fault};
use super::tables::{TableError, TableInfo};
use crate::errors::fault;
use crate::files::open::{self, BEGIN, ConnectionRole, META, read_meta, run};

/// SQLite's own tables are left out, because an insert changes the rows of `sqlite_sequence`.
const OBJECTS: &str = "SELECT type, name FROM sqlite_schema \
    WHERE name NOT GLOB 'sqlite_*' AND name NOT GLOB '_quorate*' ORDER BY type, name";
const DEFINITION: &str = "SELECT sql, rootpage FROM sqlite_schema WHERE rowid = ?1";
const ROWIDS: &str = "SELECT CAST(type AS BLOB), CAST(name AS BLOB), rowid FROM sqlite_schema";

/// The type, name and number of rows of a schema object. Other releases decode this and [`Digest`].
type Object = (String, String, i64);
/// The objects, their hash, and `user_version`, which counts an application's migrations.
type Digest = (Vec<Object>, [u8; 32], i64);

/// The file from which a copy was loaded: its log position, if it was a backup, and the hash and the
/// `user_version` of its [`Digest`].
type Origin = (Option<Index>, [u8; 32], i64);

/// Outlines the committed content of the copy at `path`.
pub fn of(path: &Path) -> Result<Outline, Fault> {
    let conn = snapshot(path)?;
    let digest = whole_digest(&conn).map_err(table_fault)?;
    let at = read_meta(&conn).map_err(fault)?.at.index;
    Ok(Outline { at, digest: quorate_codec::encode(&(at, digest)).into() })
}

/// Whether the copy that `outlined` describes is an older state of the one at `path`.
pub fn is_included(path: &Path, outlined: &[u8]) -> Result<bool, Fault> {
    let Ok((at, (objects, hash, version))) = quorate_codec::decode::<(Index, Digest)>(outlined)
    else {
        return Ok(false);
    };
    let conn = snapshot(path)?;
    match read_origin(&conn).map_err(fault)? {
        Some((_, loaded, loaded_version)) if (loaded, loaded_version) == (hash, version) => {
            return Ok(true);
        }
        // The outlined copy has changed since the backup, so neither continues the other.
        Some((Some(backed_up), ..)) if at > backed_up => return Ok(false),
        _ => {}
    }
    let (_, own_hash, own_version) = digest(&conn, objects).map_err(table_fault)?;
    Ok(own_hash == hash && own_version >= version)
}

/// Records the present content as the origin of a file that is being loaded, and that was a backup up
/// to `at`. Release 0.3.0 names the columns that it uses, so this one needs no gate.
pub(crate) fn record_origin(conn: &Connection, at: Option<Index>) -> Result<(), TableError> {
    let (_, hash, version) = whole_digest(conn)?;
    let origin: Origin = (at, hash, version);
    conn.execute_batch(&format!("ALTER TABLE {META} ADD COLUMN origin BLOB"))?;
    conn.execute(&format!("UPDATE {META} SET origin = ?1"), [quorate_codec::encode(&origin)])?;
    Ok(())
}

fn read_origin(conn: &Connection) -> rusqlite::Result<Option<Origin>> {
    if !conn.column_exists(None, META, "origin")? {
        return Ok(None);
    }
    let origin: Vec<u8> =
        conn.query_row(&format!("SELECT origin FROM {META}"), [], |row| row.get(0))?;
    Ok(quorate_codec::decode(&origin).ok())
}

fn whole_digest(conn: &Connection) -> Result<Digest, TableError> {
    let mut list = conn.prepare(OBJECTS)?;
    let objects = list.query_map([], |row| Ok((row.get(0)?, row.get(1)?, i64::MAX)))?;
    digest(conn, objects.collect::<Result<_, _>>()?)
}

fn snapshot(path: &Path) -> Result<Connection, Fault> {
    let conn = open::connect(path, ConnectionRole::Reader)?;
    run(&conn, BEGIN).map_err(fault)?;
    Ok(conn)
}

/// Hashes those of `objects` that exist, each with at most the given number of rows.
fn digest(conn: &Connection, mut objects: Vec<Object>) -> Result<Digest, TableError> {
    let (mut sink, mut definition) = (Sink::new(), conn.prepare(DEFINITION)?);
    // The schema has no index.
    let rowids: BTreeMap<(Vec<u8>, Vec<u8>), i64> = conn
        .prepare(ROWIDS)?
        .query_map([], |row| Ok(((row.get(0)?, row.get(1)?), row.get(2)?)))?
        .collect::<Result<_, _>>()?;
    for (kind, name, rows) in &mut objects {
        let mut found =
            definition.query([rowids.get(&(kind.clone().into(), name.clone().into()))])?;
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
