//! libSQL's vector indexes, as an exact search.
//!
//! `CREATE INDEX i ON t(libsql_vector_idx(column, 'option=value', …))` creates an ordinary index on
//! an expression, so it is replicated, dumped and altered like any other. Its entries serve no
//! search. `vector_top_k` reads the column and the metric from its definition and scans the table.
//!
//! Computing an entry fails unless the vector fits the declared type of the column, so no statement
//! can leave a row that would fail every search.

use rusqlite::functions::Context;
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Connection, Error, OptionalExtension as _, Result};

use super::function_error;
use super::vector::Shape;
use crate::ffi::query_table::{Query, QueryTable};
use crate::replicate::tables::quoted;
use quorate_sql::lexer::{Token, lexemes};

/// The function that marks an index as a vector index.
pub(crate) const MARKER: &str = "libsql_vector_idx";
/// The start of the option that SQLite is patched to pass to [`MARKER`] in an index.
const COLUMN_TYPE: &str = "column_type=";

/// `vector_top_k(index, vector, k)`: the keys of the `k` nearest rows, nearest first.
pub(super) static TOP_K: QueryTable = QueryTable {
    declaration: c"CREATE TABLE x(idx HIDDEN, vector HIDDEN, k HIDDEN, id)",
    query: Query::Function { arguments: 3, build: search_query },
};

/// The definition of a vector index.
struct VectorIndex<'s> {
    /// The indexed column, as written.
    column: &'s str,
    /// Its name, without quotes.
    column_name: String,
    options: Vec<String>,
    /// The condition of a partial index.
    condition: Option<&'s str>,
}

impl<'s> VectorIndex<'s> {
    /// Parses a `CREATE INDEX` statement. Returns `None` for any other kind of index.
    fn parse(sql: &'s str) -> Option<Self> {
        let words = lexemes(sql);
        let open = words.iter().position(|word| word.token == Token::Other('('))?;
        let [marker, call, column, rest @ ..] = words.get(open + 1..)? else { return None };
        let options = rest.get(..rest.iter().position(|word| word.token == Token::Other(')'))?)?;
        let is_list = options.iter().step_by(2).all(|word| word.token == Token::Other(','));
        let condition = rest.iter().find(|word| word.token.is("where"));
        (marker.names(MARKER) && call.token == Token::Other('(') && is_list).then(|| Self {
            column: &sql[column.span.clone()],
            column_name: column.name().into(),
            options: options.iter().skip(1).step_by(2).map(|word| word.name().into()).collect(),
            condition: condition.map(|keyword| &sql[keyword.span.end..]),
        })
    }

    /// The declared type of the column in `table`. Empty if it has none.
    fn column_type(&self, conn: &Connection, table: &str) -> Result<String> {
        let query =
            "SELECT type FROM pragma_table_xinfo(?1, 'main') WHERE name = ?2 COLLATE NOCASE";
        let found = conn.query_row(query, [table, &self.column_name], |row| row.get(0));
        Ok(found.optional()?.unwrap_or_default())
    }
}

/// `libsql_vector_idx(v, options…)`: checks its arguments and returns the number of dimensions,
/// which keeps the entries of the index small.
pub(super) fn marker(context: &Context<'_>) -> Result<Value> {
    let options = (1..context.len()).map(|at| context.get(at)).collect::<Result<Vec<String>>>()?;
    distance_function(&options)?;
    match (!context.is_empty()).then(|| context.get_raw(0)) {
        None | Some(ValueRef::Null) => Ok(Value::Null),
        Some(value) => {
            let shape = Shape::of(value)?;
            let decltype = options.last().and_then(|option| option.strip_prefix(COLUMN_TYPE));
            decltype.map_or(Ok(()), |decltype| shape.check(decltype, "insert"))?;
            Ok(shape.dimensions.into())
        }
    }
}

/// The function that the `metric` option selects. Other options tune an approximate search, and
/// are ignored.
fn distance_function(options: &[String]) -> Result<&'static str> {
    options.iter().try_fold("vector_distance_cos", |function, option| {
        match option.to_ascii_lowercase().split_once('=') {
            Some(("metric", "cosine" | "cos")) => Ok("vector_distance_cos"),
            Some(("metric", "l2")) => Ok("vector_distance_l2"),
            Some(("metric", _)) | None => Err(error(&format!(
                "invalid option '{option}'; the metrics are 'metric=cosine' and 'metric=l2'"
            ))),
            Some(_) => Ok(function),
        }
    })
}

/// The query behind one call of `vector_top_k`.
fn search_query(conn: &Connection, arguments: &[ValueRef<'_>]) -> Result<String> {
    let [ValueRef::Text(name), vector, k] = arguments else {
        return Err(error("vector_top_k takes the name of an index, a vector and a row count"));
    };
    let is_count = match *k {
        ValueRef::Integer(k) => k >= 0,
        // JavaScript drivers send all numbers as reals.
        ValueRef::Real(k) => k >= 0.0 && k.fract() == 0.0,
        _ => false,
    };
    if !is_count {
        return Err(error("the row count of vector_top_k must be a non-negative integer"));
    }
    let name = String::from_utf8_lossy(name);
    let missing = || error(&format!("no such vector index: {name}"));
    let lookup = "SELECT tbl_name, sql FROM main.sqlite_schema WHERE type = 'index' \
        AND sql NOT NULL AND ?1 COLLATE NOCASE IN (name, 'main.' || name)";
    let found = conn.query_row(lookup, [&name], |row| Ok((row.get(0)?, row.get(1)?)));
    let (table, sql): (String, String) = found.optional()?.ok_or_else(missing)?;
    let index = VectorIndex::parse(&sql).ok_or_else(missing)?;
    Shape::of(*vector)?.check(&index.column_type(conn, &table)?, "search")?;
    let VectorIndex { column, options, condition, .. } = index;
    let (rowid, key) = match primary_key_without_rowid(conn, &table)?.as_slice() {
        [] => ("_rowid_", "_rowid_".to_owned()),
        [column] => ("row_number() OVER ()", quoted(column)),
        _ => return Err(error("a WITHOUT ROWID table must have a primary key of one column")),
    };
    let (table, condition) = (quoted(&table), condition.unwrap_or("1"));
    let distance = distance_function(&options)?;
    // The condition may end in a comment. A zero vector has no cosine distance.
    Ok(format!(
        "SELECT {rowid}, ?1, ?2, ?3, {key} FROM main.{table} \
         WHERE {column} NOT NULL AND ({condition}\n) \
         ORDER BY {distance}({column}, iif(typeof(?2) = 'text', vector32(?2), ?2)) NULLS LAST, {key} \
         LIMIT ?3"
    ))
}

/// The key columns of a `WITHOUT ROWID` table. Empty for any other table.
fn primary_key_without_rowid(conn: &Connection, table: &str) -> Result<Vec<String>> {
    // Given the name of a table, this pragma describes only such a key.
    let mut columns = conn.prepare("SELECT name FROM pragma_index_info(?1, 'main')")?;
    columns.query_map([table], |row| row.get(0))?.collect()
}

/// The name, the table and the SQL text of each index that may be a vector index.
fn candidates(conn: &Connection) -> Result<Vec<(String, String, String)>> {
    let list = "SELECT name, tbl_name, CAST(sql AS BLOB) FROM sqlite_schema \
        WHERE type = 'index' AND instr(lower(sql), ?1)";
    let read = |row: &rusqlite::Row<'_>| {
        Ok((row.get(0)?, row.get(1)?, String::from_utf8_lossy(&row.get::<_, Vec<u8>>(2)?).into()))
    };
    conn.prepare(list)?.query_map([MARKER], read)?.collect()
}

/// Fills the vector indexes of a file. libSQL leaves them empty and uses tables of its own.
pub(crate) fn rebuild_all(conn: &Connection) -> Result<()> {
    for (name, _, sql) in candidates(conn)? {
        if VectorIndex::parse(&sql).is_some() {
            conn.execute_batch(&format!("REINDEX main.{}", quoted(&name)))?;
        }
    }
    Ok(())
}

/// The error message for a vector index whose column has no vector type, and would accept no vector.
pub(crate) fn find_untyped_column(conn: &Connection) -> Result<Option<String>> {
    for (_, table, sql) in candidates(conn)? {
        if let Some(index) = VectorIndex::parse(&sql)
            && let Err(message) = Shape::declared(&index.column_type(conn, &table)?)
        {
            return Ok(Some(message));
        }
    }
    Ok(None)
}

fn error(message: &str) -> Error {
    function_error(format!("vector index: {message}"))
}
