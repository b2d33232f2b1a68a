//! The definition of a table's column, for `sqlite3_table_column_metadata` and for blob handles.

use quorate_sql::Value;
use quorate_sql::lexer::{Tokens, lexemes};

use crate::connection::RemoteConnection;
use crate::error::{Error, Result, code};
use crate::schema_edit::{elements, outermost};
use crate::text::quoted;

/// The names of the rowid, unless a column has taken them.
const ROWID_NAMES: [&str; 3] = ["_rowid_", "rowid", "oid"];

pub(crate) struct Table {
    pub(crate) schema: String,
    pub(crate) name: String,
    /// `table`, `view`, `virtual` or `shadow`.
    pub(crate) kind: String,
    pub(crate) has_rowid: bool,
    pub(crate) columns: Vec<Column>,
}

#[derive(Clone, Default)]
pub(crate) struct Column {
    pub(crate) name: String,
    pub(crate) declared_type: String,
    pub(crate) is_not_null: bool,
    pub(crate) is_key: bool,
    /// Whether it is generated, or a hidden one of a virtual table.
    pub(crate) is_hidden: bool,
}

/// The results of `sqlite3_table_column_metadata`.
#[derive(Default)]
pub(crate) struct Metadata {
    pub(crate) column: Column,
    pub(crate) collation: Option<String>,
    pub(crate) is_autoincrement: bool,
}

impl Table {
    /// Finds a table or a view as SQLite does: without a `schema`, a temporary one comes first.
    pub(crate) fn find(
        remote: &mut RemoteConnection,
        schema: Option<&str>,
        name: &str,
    ) -> Result<Option<Self>> {
        use Value::{Integer, Text};
        const QUERY: &str = "SELECT t.schema, t.name, t.type, t.wr, c.name, c.type, c.\"notnull\", c.pk, c.hidden
            FROM (SELECT * FROM pragma_table_list(?1) WHERE ifnull(schema = lower(?2), 1) ORDER BY schema DESC LIMIT 1) AS t,
                 pragma_table_xinfo(t.name, t.schema) AS c ORDER BY c.cid";
        let schema = schema.map_or(Value::Null, |it| Text(it.to_owned()));
        let mut table = None;
        for row in remote.rows(QUERY, vec![Text(name.to_owned()), schema])? {
            let [
                Text(schema),
                Text(name),
                Text(kind),
                without_rowid,
                Text(column),
                Text(declared),
                not_null,
                key,
                hidden,
            ] = &row[..]
            else {
                return Err(Error::new(code::ERROR, "the schema is not valid UTF-8"));
            };
            let [is_without_rowid, is_not_null, is_key, is_hidden] =
                [without_rowid, not_null, key, hidden].map(|it| *it != Integer(0));
            let (name, declared_type) = (name.clone(), declared.clone());
            let table = table.get_or_insert_with(|| Self {
                schema: schema.clone(),
                name,
                kind: kind.clone(),
                has_rowid: !is_without_rowid,
                columns: Vec::new(),
            });
            table.columns.push(Column {
                name: column.clone(),
                declared_type,
                is_not_null,
                is_key,
                is_hidden,
            });
        }
        Ok(table)
    }

    pub(crate) fn position(&self, column: &str) -> Option<usize> {
        self.columns.iter().position(|it| it.name.eq_ignore_ascii_case(column))
    }

    /// A name by which a statement can refer to the rowid.
    pub(crate) fn rowid_name(&self) -> Option<&'static str> {
        ROWID_NAMES.into_iter().find(|name| self.position(name).is_none())
    }

    /// The name in SQL, with its schema.
    pub(crate) fn path(&self) -> String {
        format!("{}.{}", quoted(&self.schema), quoted(&self.name))
    }
}

/// See <https://www.sqlite.org/c3ref/table_column_metadata.html>.
pub(crate) fn of_column(
    remote: &mut RemoteConnection,
    schema: Option<&str>,
    table_name: &str,
    column_name: Option<&str>,
) -> Result<Metadata> {
    let unknown = || {
        let message =
            format!("no such table column: {table_name}.{}", column_name.unwrap_or_default());
        Error::new(code::ERROR, message)
    };
    let table = Table::find(remote, schema, table_name)?
        .filter(|it| it.kind != "view")
        .ok_or_else(unknown)?;
    let rowid = Column { declared_type: "INTEGER".to_owned(), is_key: true, ..Column::default() };
    let Some(column_name) = column_name else {
        return Ok(Metadata { column: rowid, ..Metadata::default() });
    };
    // A key that is not the rowid has an index.
    let query = format!(
        "SELECT sql, EXISTS (SELECT 1 FROM pragma_index_list(?1, ?2) WHERE origin = 'pk')
         FROM {}.sqlite_master WHERE type = 'table' AND name = ?1",
        quoted(&table.schema)
    );
    let found = remote
        .rows(&query, [&table.name, &table.schema].map(|it| Value::Text(it.clone())).to_vec())?;
    let (sql, has_key_index) = match &found.concat()[..] {
        [Value::Text(sql), has_index] if table.kind != "virtual" => {
            (sql.clone(), *has_index != Value::Integer(0))
        }
        _ => (String::new(), true),
    };
    let alias = table.columns.iter().position(|it| it.is_key && !has_key_index);
    let is_rowid =
        table.has_rowid && ROWID_NAMES.iter().any(|it| it.eq_ignore_ascii_case(column_name));
    let at = match (table.position(column_name), alias) {
        (Some(at), _) => at,
        (None, Some(at)) if is_rowid => at,
        (None, None) if is_rowid => return Ok(Metadata { column: rowid, ..Metadata::default() }),
        (None, _) => return Err(unknown()),
    };
    let definition =
        elements(&sql).and_then(|all| Some(&sql[all.get(at)?.1.clone()])).unwrap_or_default();
    let words = lexemes(definition);
    let collations = outermost(&words).filter(|(_, word)| word.token.is("collate"));
    Ok(Metadata {
        column: table.columns[at].clone(),
        collation: collations
            .last()
            .and_then(|(at, _)| Some(words.get(at + 1)?.name().into_owned())),
        is_autoincrement: Some(at) == alias && Tokens(&sql).any(|it| it.is("autoincrement")),
    })
}
