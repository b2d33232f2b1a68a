//! The table information needed to identify rows and replicate their values.

use rusqlite::Connection;
use rusqlite::types::Type;

use super::expressions::Expressions;

/// The value of `hidden` in `pragma_table_xinfo` for a STORED generated column.
const STORED: i64 = 3;

/// A column whose value is stored in the row: neither VIRTUAL nor an alias of the rowid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Column {
    /// Its name, quoted for SQL.
    pub(crate) name: String,
    /// Its index in the table, counting generated columns.
    pub(crate) number: usize,
    /// Whether it has REAL affinity.
    pub(crate) is_real: bool,
    /// Whether it is a STORED generated column.
    pub(crate) is_generated: bool,
}

/// A primary key column of a WITHOUT ROWID table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct KeyColumn {
    /// Its index in [`TableInfo::columns`].
    pub(crate) index: usize,
    /// The column with the key's collation, as SQL. Under the column's own collation, one value
    /// might match several rows.
    pub(crate) term: String,
    /// The name of that collation.
    pub(crate) collation: String,
    pub(crate) is_descending: bool,
}

/// The parts of a replicated table's definition that are needed to capture and apply its changes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct TableInfo {
    /// Its name as written in the schema.
    pub(crate) name: String,
    /// The SQL identifier for the rowid. `None` for a WITHOUT ROWID table.
    pub(crate) rowid: Option<String>,
    /// The columns whose values are replicated: the ordinary ones, then the STORED generated ones.
    pub(crate) columns: Vec<Column>,
    /// Filled in by [`Self::load_for_capture`] only.
    pub(crate) expressions: Expressions,
    /// The primary key of a WITHOUT ROWID table; otherwise empty.
    pub(crate) key: Vec<KeyColumn>,
}

/// Why a table cannot be loaded for replication.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TableError {
    /// Its definition is unsupported. Contains the message for the user.
    #[error("{0}")]
    Unsupported(String),
    /// SQLite failed, or the table does not exist.
    #[error(transparent)]
    Sql(#[from] rusqlite::Error),
}

/// Quotes an SQL identifier.
pub(crate) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

struct RawColumn {
    name: String,
    decltype: String,
    /// Its 1-based position in the primary key, or 0.
    key: i64,
    /// 0 for an ordinary column.
    hidden: i64,
}

impl TableInfo {
    /// Loads table `name`, which is spelled as in the schema of the main database.
    ///
    /// # Errors
    /// See [`TableError`].
    pub(crate) fn load(conn: &Connection, name: &str) -> Result<Self, TableError> {
        let (name, raw) = (name.to_owned(), raw_columns(conn, name)?);
        if raw.is_empty() {
            return Err(rusqlite::Error::QueryReturnedNoRows.into());
        }
        // Only such a table is also an index. `pragma_table_list` would go through all tables.
        let is_index = "SELECT 1 FROM pragma_index_xinfo(?1, 'main')";
        let without_rowid = conn.prepare_cached(is_index)?.exists([&name])?;
        let alias = if without_rowid { None } else { rowid_alias(conn, &name, &raw)? };
        let rowid = match alias {
            _ if without_rowid => None,
            Some(number) => Some(quoted(&raw[number].name)),
            None => Some(free_rowid_name(&raw).ok_or_else(|| hidden_rowid(&name))?.to_owned()),
        };
        let of_kind = |hidden: i64| -> Vec<Column> {
            raw.iter()
                .enumerate()
                .filter(|(number, column)| column.hidden == hidden && alias != Some(*number))
                .map(|(number, column)| Column {
                    name: quoted(&column.name),
                    number,
                    is_real: is_real(&column.decltype),
                    is_generated: hidden == STORED,
                })
                .collect()
        };
        let columns = [of_kind(0), of_kind(STORED)].concat();
        let key = if without_rowid { primary_key(conn, &name, &columns)? } else { Vec::new() };
        Ok(Self { name, rowid, columns, expressions: Expressions::default(), key })
    }

    /// Like [`Self::load_checked`], and also reads the expressions, which scans the schema.
    ///
    /// # Errors
    /// See [`TableError`].
    pub(crate) fn load_for_capture(conn: &Connection, name: &str) -> Result<Self, TableError> {
        let (table, raw) = (Self::load_checked(conn, name)?, raw_columns(conn, name)?);
        let names: Vec<&str> = raw.iter().map(|column| column.name.as_str()).collect();
        let is_stored = |number: usize| raw.get(number).is_some_and(|it| it.hidden == STORED);
        Ok(Self { expressions: Expressions::load(conn, name, &names, is_stored)?, ..table })
    }

    /// Loads a table, and checks that its changes can be captured. The applier skips that check,
    /// because it must apply whatever was committed.
    ///
    /// # Errors
    /// See [`TableError`].
    pub(crate) fn load_checked(conn: &Connection, name: &str) -> Result<Self, TableError> {
        let table = Self::load(conn, name)?;
        if table.rowid.is_none() && stored_columns(conn, name)? > raw_columns(conn, name)?.len() + 1
        {
            // Rows are stored key first. SQLite's preupdate hook reads only the table's column
            // count plus one, and reports NULL for anything beyond that.
            return Err(TableError::Unsupported(format!(
                "table {name} cannot be replicated: its primary key repeats columns with \
                     different collations more than once; use separate UNIQUE indexes for those"
            )));
        }
        Ok(table)
    }

    /// A `SELECT` of the rowid if there is one, and the replicated columns.
    pub(crate) fn select(&self) -> String {
        let mut names: Vec<&str> = Vec::with_capacity(self.columns.len() + 1);
        names.extend(self.rowid.as_deref());
        names.extend(self.columns.iter().map(|column| column.name.as_str()));
        format!("SELECT {} FROM main.{}", names.join(", "), quoted(&self.name))
    }

    /// The `WHERE` condition that identifies one row, with parameters numbered from `first`.
    pub(crate) fn row_condition(&self, first: usize) -> String {
        match &self.rowid {
            Some(rowid) => format!("{rowid} = ?{first}"),
            None => {
                let key = self.key.iter().zip(first..);
                let terms = key.map(|(column, number)| format!("{} = ?{number}", column.term));
                conjunction(&terms.collect::<Vec<_>>())
            }
        }
    }
}

/// Joins terms with AND as a balanced tree, because SQLite limits expression depth to 1,000.
pub(crate) fn conjunction(terms: &[String]) -> String {
    match terms {
        [] => "1".to_owned(),
        [term] => term.clone(),
        _ => {
            let (left, right) = terms.split_at(terms.len() / 2);
            format!("({} AND {})", conjunction(left), conjunction(right))
        }
    }
}

/// Whether a declared type has REAL affinity. See section 3.1 of
/// <https://www.sqlite.org/datatype3.html>.
fn is_real(decltype: &str) -> bool {
    let decltype = decltype.to_ascii_uppercase();
    let has = |parts: &[&str]| parts.iter().any(|part| decltype.contains(part));
    has(&["REAL", "FLOA", "DOUB"]) && !has(&["INT", "CHAR", "CLOB", "TEXT", "BLOB"])
}

fn raw_columns(conn: &Connection, table: &str) -> rusqlite::Result<Vec<RawColumn>> {
    conn.prepare_cached(
        "SELECT name, type, pk, hidden FROM pragma_table_xinfo(?1, 'main') ORDER BY cid",
    )?
    .query_map([table], |row| {
        Ok(RawColumn {
            name: row.get(0)?,
            decltype: match row.get_ref(1)?.data_type() {
                Type::Text => row.get(1)?,
                _ => String::new(),
            },
            key: row.get(2)?,
            hidden: row.get(3)?,
        })
    })?
    .collect()
}

/// The primary key of a WITHOUT ROWID table, as defined by its clustered index.
fn primary_key(
    conn: &Connection,
    table: &str,
    columns: &[Column],
) -> rusqlite::Result<Vec<KeyColumn>> {
    let mut statement = conn.prepare_cached(
        "SELECT x.cid, x.coll, x.desc
         FROM pragma_index_list(?1, 'main') AS i, pragma_index_xinfo(i.name, 'main') AS x
         WHERE i.origin = 'pk' AND x.key ORDER BY x.seqno",
    )?;
    let mut rows = statement.query([table])?;
    let mut key = Vec::new();
    while let Some(row) = rows.next()? {
        let (number, collation): (u16, String) = (row.get(0)?, row.get(1)?);
        let number = usize::from(number);
        let position = columns.iter().position(|column| column.number == number);
        let index = position.ok_or(rusqlite::Error::InvalidColumnIndex(number))?;
        let term = format!("{} COLLATE {}", columns[index].name, quoted(&collation));
        key.push(KeyColumn { index, term, collation, is_descending: row.get(2)? });
    }
    Ok(key)
}

/// The number of columns stored per row of a WITHOUT ROWID table.
fn stored_columns(conn: &Connection, table: &str) -> rusqlite::Result<usize> {
    conn.prepare_cached(
        "SELECT count(*) FROM pragma_index_list(?1, 'main') AS i, pragma_index_xinfo(i.name, 'main') AS x
         WHERE i.origin = 'pk'",
    )?
    .query_row([table], |row| Ok(usize::from(row.get::<_, u16>(0)?)))
}

/// The column that aliases the rowid: an INTEGER PRIMARY KEY without an index of its own. (`INTEGER
/// PRIMARY KEY DESC` has an index and is not an alias.)
fn rowid_alias(
    conn: &Connection,
    table: &str,
    columns: &[RawColumn],
) -> rusqlite::Result<Option<usize>> {
    let mut keys = columns.iter().enumerate().filter(|(_, column)| column.key > 0);
    let (Some((number, column)), None) = (keys.next(), keys.next()) else { return Ok(None) };
    if !column.decltype.eq_ignore_ascii_case("INTEGER") {
        return Ok(None);
    }
    let query = "SELECT 1 FROM pragma_index_list(?1, 'main') WHERE origin = 'pk'";
    let indexed = conn.prepare_cached(query)?.exists([table])?;
    Ok((!indexed).then_some(number))
}

fn hidden_rowid(table: &str) -> TableError {
    TableError::Unsupported(format!(
        "table {table} cannot be replicated: its columns rowid, oid and _rowid_ hide the rowid; \
         rename one of them, or declare an INTEGER PRIMARY KEY"
    ))
}

fn free_rowid_name(columns: &[RawColumn]) -> Option<&'static str> {
    ["rowid", "_rowid_", "oid"]
        .into_iter()
        .find(|name| !columns.iter().any(|column| column.name.eq_ignore_ascii_case(name)))
}
