//! The *image* of a connection's temporary objects: their definitions and rows, which the client keeps
//! between requests.
//!
//! Sending and restoring an image takes far longer than a short statement. A connection therefore
//! [withholds](WITHHELD) it from statements that cannot use it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::lexer::lexemes;
use crate::{SqlError, SqlErrorKind, StatementKind};

/// Stands for an image that the client has not sent. A server refuses a statement that needs it after
/// all. Release 0.3 refuses any, because this is not a valid image.
pub const WITHHELD: Bytes = Bytes::from_static(&[0xff]);

/// Whether a server has to restore objects from `image`.
#[must_use]
pub fn has_objects(image: &[u8]) -> bool {
    !image.is_empty() && *image != WITHHELD
}

/// Whether `error` may have been caused by [`WITHHELD`]. SQLite's own errors have a code.
pub(crate) fn may_need_image(error: &SqlError) -> bool {
    error.kind == SqlErrorKind::Statement && error.code == 0 && error.missing.is_none()
}

/// A table, view, index or trigger. An image is a list of these, in order of creation.
#[derive(Debug, Serialize, Deserialize)]
pub struct TempObject<V = StoredValue> {
    /// Its name in `sqlite_temp_schema`.
    pub name: String,
    /// Its SQL text there.
    pub definition: String,
    /// For a table, the columns that `values` fill, starting with the rowid if it has one.
    pub columns: Vec<String>,
    /// The values of all rows, one row after the other.
    pub values: Vec<V>,
}

/// Whether `definition` is that of a trigger, which statements run without naming it.
#[must_use]
pub fn is_trigger(definition: &str) -> bool {
    definition.starts_with("CREATE TRIGGER ")
}

/// A value whose text need not be UTF-8.
#[derive(Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "these are SQLite's types")]
pub enum StoredValue {
    Null,
    Integer(i64),
    Real(f64),
    Text(Vec<u8>),
    Blob(Vec<u8>),
}

/// The form of a large image, from cluster version 31 on. A baton carries it with every request.
#[derive(Debug, Serialize, Deserialize)]
pub struct PackedImage<'a> {
    names: Option<TempNames>,
    /// The plain image, compressed with Zstandard.
    #[serde(with = "serde_bytes")]
    pub compressed: &'a [u8],
}

impl<'a> PackedImage<'a> {
    /// The first byte. A plain image begins with the number of its objects, and has at least one.
    const MARKER: u8 = 0;

    /// The packed form of `plain`.
    #[must_use]
    pub fn encode(plain: &[u8], compressed: &'a [u8]) -> Vec<u8> {
        quorate_codec::append(&Self { names: TempNames::of(plain), compressed }, vec![Self::MARKER])
    }

    /// Returns `None` if `image` is plain or malformed.
    #[must_use]
    pub fn decode(image: &'a [u8]) -> Option<Self> {
        quorate_codec::decode(image.strip_prefix(&[Self::MARKER])?).ok()
    }
}

/// The names of the objects in an image.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct TempNames(Vec<String>);

impl TempNames {
    /// Returns `None` if no statement can do without `image`, or there is nothing to withhold.
    pub(crate) fn of(image: &[u8]) -> Option<Self> {
        /// Reads a [`StoredValue`] without copying it.
        #[derive(Deserialize)]
        #[expect(dead_code, reason = "the values are only skipped")]
        enum Skipped<'a> {
            Null,
            Integer(i64),
            Real(f64),
            Text(&'a [u8]),
            Blob(&'a [u8]),
        }
        if let Some(packed) = PackedImage::decode(image) {
            return packed.names;
        }
        let objects: Vec<TempObject<Skipped<'_>>> = quorate_codec::decode(image).ok()?;
        objects
            .into_iter()
            .map(|it| (!is_trigger(&it.definition)).then_some(it.name))
            .collect::<Option<_>>()
            .map(Self)
    }

    /// Whether `sql` may use one of the objects, or may list them. Views and triggers of the main
    /// database cannot refer to them.
    pub(crate) fn may_concern(&self, sql: &str) -> bool {
        use StatementKind::{Dml, Query, With};
        let is_relevant = |name: &str| {
            let name = name.to_ascii_lowercase();
            ["temp", "dbstat", "explain"].contains(&name.as_str())
                || name.starts_with("sqlite_temp_")
                || name.starts_with("pragma_")
                || self.0.iter().any(|it| it.eq_ignore_ascii_case(&name))
        };
        !matches!(StatementKind::of(sql), Query | With | Dml)
            || lexemes(sql).iter().any(|it| is_relevant(&it.name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(name: &str, definition: &str) -> Vec<u8> {
        let (name, definition) = (name.to_owned(), definition.to_owned());
        let values = vec![StoredValue::Text(vec![200; 300]), StoredValue::Integer(-1)];
        quorate_codec::encode(&vec![TempObject { name, definition, columns: vec![], values }])
    }

    #[test]
    fn image_is_withheld_only_from_statements_that_cannot_see_it() {
        let plain = image("My \"t\"", "CREATE TABLE x(a)");
        let names = TempNames::of(&plain).unwrap();
        assert_eq!(TempNames::of(&PackedImage::encode(&plain, b"opaque")), Some(names.clone()));
        for sql in
            ["SELECT * FROM t", "UPDATE my SET a = 'temperature'", "WITH a AS (SELECT 1) SELECT 2"]
        {
            assert!(!names.may_concern(sql), "{sql}");
        }
        for sql in [
            r#"SELECT * FROM "my ""T""""#,
            r#"SELECT * FROM [my "t"]"#,
            r#"DELETE FROM 'my "t"'"#,
            "SELECT * FROM TEMP.sqlite_schema",
            "SELECT * FROM sqlite_temp_master",
            "SELECT * FROM Pragma_table_list",
            "PRAGMA table_list",
            "CREATE TABLE other(a)",
            "SAVEPOINT a",
        ] {
            assert!(names.may_concern(sql), "{sql}");
        }
    }

    #[test]
    fn image_with_a_trigger_is_never_withheld_and_the_placeholder_is_no_image() {
        assert_eq!(
            TempNames::of(&image("a", "CREATE TRIGGER a DELETE ON t BEGIN SELECT 1; END")),
            None
        );
        assert_eq!((TempNames::of(&WITHHELD), TempNames::of(&[])), (None, None));
    }
}
