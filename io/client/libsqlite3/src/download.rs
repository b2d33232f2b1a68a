//! Rebuilds a database in a temporary file, for the backup API, `VACUUM INTO` and `sqlite3_serialize`.
//!
//! It is read with ordinary queries in one transaction. The file therefore holds exactly what its user may
//! read: neither free pages nor Quorate's own tables.

use quorate_sql::{Position, Value};

use crate::connection::RemoteConnection;
use crate::error::{Error, Result, code};
use crate::ffi::system::Scratch;
use crate::text::quoted;

const SEQUENCES: &str = "sqlite_sequence";
/// Stands for a download among the open queries. No handle has this address.
const ID: usize = 1;

/// The position of the state that a download would now have, unless that is a transaction's.
pub(crate) fn position(remote: &mut RemoteConnection) -> Result<Option<Position>> {
    let read = remote.query("SELECT 1", Vec::new());
    let at = remote.link.snapshot.position();
    remote.release_snapshot_if_unused();
    read.and(Ok(at))
}

/// Returns the main database as `remote` sees it, with the same rowids, and its [`position`].
pub(crate) fn rebuild(remote: &mut RemoteConnection) -> Result<(Scratch, Option<Position>)> {
    let copy = Scratch::open("")?;
    remote.flush_blobs()?;
    remote.hold_snapshot(ID);
    let filled = fill(&copy, remote);
    let at = remote.link.snapshot.position();
    remote.close_query(ID);
    filled.map(|()| (copy, at))
}

fn fill(copy: &Scratch, remote: &mut RemoteConnection) -> Result<()> {
    let run = |sql: &str| copy.query(sql, &[]).map(drop);
    for name in ["page_size", "auto_vacuum", "user_version", "application_id"] {
        if let [Value::Integer(value)] =
            remote.rows(&format!("PRAGMA main.{name}"), Vec::new())?.concat()[..]
        {
            run(&format!("PRAGMA {name} = {value}"))?;
        }
    }
    let setup = [
        "PRAGMA foreign_keys = OFF",
        "PRAGMA ignore_check_constraints = ON",
        "PRAGMA writable_schema = ON",
        "BEGIN",
    ];
    setup.into_iter().try_for_each(run)?;
    let objects = remote
        .rows("SELECT * FROM main.sqlite_master WHERE sql NOT NULL ORDER BY rowid", Vec::new())?;
    let mut has_sequences = false;
    for object in objects {
        match &object[..] {
            // Views, triggers and virtual tables are only text. They take no effect until the schema is reloaded.
            [.., Value::Integer(0) | Value::Null, _] => {
                _ = copy.query("INSERT INTO sqlite_master VALUES(?, ?, ?, ?, ?)", &object)?
            }
            [_, Value::Text(name), ..] if name == SEQUENCES => {
                run(&format!("CREATE TABLE IF NOT EXISTS {SEQUENCES}(name,seq)"))?;
                has_sequences = true;
            }
            [Value::Text(kind), Value::Text(name), _, _, Value::Text(sql)] => {
                run(sql)?;
                if kind == "table" {
                    copy_rows(copy, remote, name)?;
                }
            }
            _ => return Err(Error::new(code::ERROR, "the schema is not valid UTF-8")),
        }
    }
    if has_sequences {
        run(&format!("DELETE FROM {SEQUENCES}"))?;
        copy_rows(copy, remote, SEQUENCES)?;
    }
    run("COMMIT")
}

fn copy_rows(copy: &Scratch, remote: &mut RemoteConnection, table: &str) -> Result<()> {
    let table = quoted(table);
    let (mut stored, mut rowids) = (Vec::new(), vec!["rowid", "_rowid_", "oid"]);
    for column in copy.query(&format!("PRAGMA table_xinfo({table})"), &[])? {
        if let [_, Value::Text(name), .., Value::Integer(generated)] = &column[..] {
            rowids.retain(|it| !it.eq_ignore_ascii_case(name));
            stored.extend((*generated == 0).then(|| quoted(name)));
        }
    }
    let rowid =
        rowids.first().filter(|it| copy.prepare(&format!("SELECT {it} FROM {table}")).is_ok());
    stored.extend(rowid.map(ToString::to_string));
    let (columns, places) = (stored.join(","), vec!["?"; stored.len()].join(","));
    let insert =
        copy.prepare(&format!("INSERT OR ABORT INTO {table}({columns}) VALUES({places})"))?;
    let mut rows = remote.query(&format!("SELECT {columns} FROM main.{table}"), Vec::new())?;
    while let Some(row) = rows.next(&remote.link)? {
        insert.rows(&row)?;
    }
    Ok(())
}
