//! Saves and restores the [image](quorate_sql::temp) of a connection's temporary objects.
//!
//! An image comes from the client and is not trusted. Restoring it can only create objects in the
//! `temp` schema and insert rows there, under the authorizer and the limits of the request.

use bytes::Bytes;
use quorate_sql::SqlErrorKind;
use quorate_sql::temp::{PackedImage, StoredValue, TempObject, is_trigger};
use rusqlite::config::DbConfig;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error, ErrorCode, OptionalExtension as _, params_from_iter};

use super::authorizer::is_reserved;
use super::statement::StatementCache;
use crate::errors::{ExecError, fault, refusal};
use crate::ffi::memory;
use crate::replicate::tables::quoted;
use quorate_sql::lexer;

/// Maximum size of an image, which travels with the requests that use it.
const IMAGE_BYTES_MAX: usize = 1024 * 1024;

/// How definitions in `sqlite_temp_schema` begin. The object's name follows.
#[rustfmt::skip]
const DEFINITION_PREFIXES: [&str; 6] = [
    "CREATE TABLE ", "CREATE VIEW ", "CREATE INDEX ", "CREATE UNIQUE INDEX ", "CREATE TRIGGER ",
    "CREATE VIRTUAL TABLE ",
];

/// SQLite creates this table together with the first `AUTOINCREMENT` table. It outlasts the last one, and
/// still hides that of the main database.
const SEQUENCES: &str = "sqlite_sequence";
const CREATE_SEQUENCES: &str =
    "CREATE TABLE temp.[for sqlite_sequence](id INTEGER PRIMARY KEY AUTOINCREMENT);
                                DROP TABLE temp.[for sqlite_sequence]";

fn stored(value: ValueRef<'_>) -> StoredValue {
    match value {
        ValueRef::Null => StoredValue::Null,
        ValueRef::Integer(number) => StoredValue::Integer(number),
        ValueRef::Real(number) => StoredValue::Real(number),
        ValueRef::Text(bytes) => StoredValue::Text(bytes.to_vec()),
        ValueRef::Blob(bytes) => StoredValue::Blob(bytes.to_vec()),
    }
}

fn borrowed(value: &StoredValue) -> ValueRef<'_> {
    match value {
        StoredValue::Null => ValueRef::Null,
        StoredValue::Integer(number) => ValueRef::Integer(*number),
        StoredValue::Real(number) => ValueRef::Real(*number),
        StoredValue::Text(bytes) => ValueRef::Text(bytes),
        StoredValue::Blob(bytes) => ValueRef::Blob(bytes),
    }
}

/// The image of the temporary objects of `conn`. Empty if there are none.
pub(crate) fn save(conn: &Connection, statements: &StatementCache) -> Result<Bytes, ExecError> {
    let sql_error = |error: Error| statements.map_error(&error);
    let shadow = "SELECT name FROM pragma_table_list WHERE schema = 'temp' AND type = 'shadow'";
    let shadow = conn.query_row(shadow, [], |row| row.get::<_, String>(0)).optional();
    if let Some(shadow) = shadow.map_err(sql_error)? {
        let table = shadow.rsplit_once('_').map_or("", |(table, _)| table);
        let message = format!(
            "temporary virtual table {table} cannot outlive its transaction; no changes were made. \
             Create and drop it between BEGIN and COMMIT"
        );
        return Err(refusal(SqlErrorKind::Unsupported, message));
    }
    let image = match read_objects(conn).map_err(sql_error)? {
        Some(objects) if objects.is_empty() => Some(Vec::new()),
        Some(objects) => Some(quorate_codec::encode(&objects)),
        None => None,
    };
    image.filter(|image| image.len() <= IMAGE_BYTES_MAX).map(Bytes::from).ok_or_else(|| {
        let message = format!(
            "temporary tables that outlive a transaction may hold {IMAGE_BYTES_MAX} bytes; no \
             changes were made. Create and drop larger ones between BEGIN and COMMIT"
        );
        refusal(SqlErrorKind::TooLarge, message)
    })
}

/// Compresses an image if it is large.
pub(crate) fn pack(plain: Bytes) -> Bytes {
    const BYTES_MIN: usize = 2048;
    let compressed = (plain.len() >= BYTES_MIN).then(|| zstd::bulk::compress(&plain, 1).ok());
    let packed = compressed.flatten().map(|it| PackedImage::encode(&plain, &it));
    packed.filter(|it| it.len() < plain.len()).map_or(plain, Bytes::from)
}

fn decode(image: &[u8]) -> Option<Vec<TempObject>> {
    match PackedImage::decode(image) {
        Some(it) => {
            quorate_codec::decode(&zstd::bulk::decompress(it.compressed, IMAGE_BYTES_MAX).ok()?)
                .ok()
        }
        None => quorate_codec::decode(Some(image).filter(|it| it.len() <= IMAGE_BYTES_MAX)?).ok(),
    }
}

/// Returns `None` as soon as the objects are known to exceed the size limit.
fn read_objects(conn: &Connection) -> rusqlite::Result<Option<Vec<TempObject>>> {
    let mut list = conn.prepare(
        "SELECT name, sql, type = 'table' AND rootpage > 0 FROM sqlite_temp_schema
         WHERE sql NOT NULL AND name NOT GLOB 'sqlite_stat*'
         ORDER BY name = 'sqlite_sequence', rowid",
    )?;
    let (mut objects, mut bytes) = (Vec::new(), 0);
    for entry in list.query_map([], |row| <(String, String, bool)>::try_from(row))? {
        let (name, definition, has_rows) = entry?;
        let mut object = TempObject { name, definition, columns: Vec::new(), values: Vec::new() };
        if has_rows {
            object.columns = stored_columns(conn, &object.name)?;
            let (columns, table) = (column_list(&object.columns), quoted(&object.name));
            let mut select = conn.prepare(&format!("SELECT {columns} FROM temp.{table}"))?;
            let mut rows = select.raw_query();
            while let Some(row) = rows.next()? {
                for index in 0..object.columns.len() {
                    // rusqlite would panic if SQLite could not allocate the value.
                    let value = memory::unlimited(|| row.get_ref(index))?;
                    bytes += 1 + value.as_bytes().map_or(0, <[u8]>::len);
                    if bytes > IMAGE_BYTES_MAX {
                        return Ok(None);
                    }
                    object.values.push(stored(value));
                }
            }
        }
        objects.push(object);
    }
    Ok(Some(objects))
}

/// A name for the rowid, if the table has an accessible one, and the columns that are not generated.
fn stored_columns(conn: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    conn.prepare(
        "SELECT min(column1) FROM (VALUES ('rowid'), ('_rowid_'), ('oid'))
         WHERE column1 NOT IN (SELECT lower(name) FROM pragma_table_xinfo(?1, 'temp'))
           AND (SELECT NOT wr FROM pragma_table_list(?1) WHERE schema = 'temp')
         HAVING count(*) > 0
         UNION ALL SELECT name FROM pragma_table_info(?1, 'temp')",
    )?
    .query_map([table], |row| row.get(0))?
    .collect()
}

fn column_list(columns: &[String]) -> String {
    columns.iter().map(|name| quoted(name)).collect::<Vec<_>>().join(", ")
}

/// Creates the objects of `image` in the open transaction. Leaves the authorizer enforcing. Returns
/// whether they depend on the image alone: a trigger is left out if its table has been dropped.
pub(crate) fn restore(
    conn: &Connection,
    statements: &StatementCache,
    image: &[u8],
) -> Result<bool, ExecError> {
    let objects = decode(image).ok_or_else(malformed)?;
    // The rows were checked, or deliberately not checked, when they were written.
    let foreign_keys = conn.db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY).map_err(fault)?;
    let enforce = |on: bool| {
        statements.authorizer.set_enforcing(false);
        let configure = || {
            conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, on && foreign_keys)?;
            conn.pragma_update(None, "ignore_check_constraints", !on)
        };
        let configured = statements.watch.suspended(|| memory::unlimited(configure));
        statements.authorizer.set_enforcing(true);
        configured.map_err(fault)
    };
    enforce(false)?;
    statements.authorizer.reset();
    let result = objects.iter().try_for_each(|object| restore_object(conn, statements, object));
    enforce(true)?;
    result.and_then(|()| check_names(conn, statements))?;
    Ok(!objects.iter().any(|object| is_trigger(&object.definition)))
}

fn restore_object(
    conn: &Connection,
    statements: &StatementCache,
    object: &TempObject,
) -> Result<(), ExecError> {
    let TempObject { name, definition, columns, values } = object;
    let (prefix, rest) = DEFINITION_PREFIXES
        .iter()
        .find_map(|prefix| Some((*prefix, definition.strip_prefix(prefix)?)))
        .ok_or_else(malformed)?;
    if lexer::Script(definition).take(2).count() != 1 {
        return Err(malformed());
    }
    let table = quoted(name);
    let create = || {
        if name == SEQUENCES {
            if !conn.table_exists(Some("temp"), SEQUENCES)? {
                conn.execute_batch(CREATE_SEQUENCES)?;
            }
            conn.execute(&format!("DELETE FROM temp.{table}"), [])?;
        } else {
            conn.execute(&format!("{prefix}temp.{rest}"), [])?;
        }
        if columns.is_empty() {
            return Ok(());
        }
        let (list, parameters) = (column_list(columns), vec!["?"; columns.len()].join(", "));
        let sql = format!("INSERT OR ABORT INTO temp.{table}({list}) VALUES({parameters})");
        let mut insert = conn.prepare(&sql)?;
        values.chunks(columns.len()).try_for_each(|row| {
            insert.execute(params_from_iter(row.iter().map(borrowed))).map(drop)
        })
    };
    match create() {
        // A trigger's table has been dropped since.
        Err(error) if prefix.contains("TRIGGER") && is_invalid(&error) => Ok(()),
        result => result.map_err(|error| statements.map_error(&error)),
    }
}

/// Whether SQLite rejected a statement with its generic error code.
fn is_invalid(error: &Error) -> bool {
    match error {
        Error::SqliteFailure(error, _) | Error::SqlInputError { error, .. } => {
            error.code == ErrorCode::Unknown
        }
        _ => false,
    }
}

/// Fails if a temporary object would hide a table that the engine's own statements use.
pub(crate) fn check_names(conn: &Connection, statements: &StatementCache) -> Result<(), ExecError> {
    let query = "SELECT name FROM sqlite_temp_schema
                 WHERE lower(name) GLOB '_quorate*' OR lower(name) GLOB 'pragma_*'";
    let found = conn.query_row(query, [], |row| row.get::<_, String>(0)).optional();
    let Some(name) = found.map_err(|error| statements.map_error(&error))? else { return Ok(()) };
    let owner = if is_reserved(&name) { "Quorate" } else { "SQLite's pragma functions" };
    Err(refusal(SqlErrorKind::Unsupported, format!("the name {name} is reserved for {owner}")))
}

fn malformed() -> ExecError {
    refusal(SqlErrorKind::Statement, "the temporary tables sent with the request are malformed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_image_has_the_limit_of_a_plain_one() {
        for (bytes, fits) in [(100_000, true), (IMAGE_BYTES_MAX, false)] {
            let (name, definition, columns) = Default::default();
            let table = TempObject {
                name,
                definition,
                columns,
                values: vec![StoredValue::Blob(vec![7; bytes])],
            };
            let packed = pack(quorate_codec::encode(&vec![table]).into());
            assert!(packed.len() < 1000);
            assert_eq!(decode(&packed).is_some(), fits);
        }
    }

    #[test]
    fn encodings_match_the_recorded_schemas() {
        quorate_codec::schema::Roots::default()
            .with::<Vec<TempObject>>("image")
            .assert_recorded("temp-image", quorate_raft::version::ClusterVersion::READABLE);
    }
}
