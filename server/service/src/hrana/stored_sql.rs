//! SQL texts that a client has stored and refers to by ID.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::proto::{Error, SqlText};

/// Maximum number of stored texts.
const TEXTS_MAX: usize = 128;

/// The stored SQL of one HTTP stream or one WebSocket connection.
#[derive(Default, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct StoredSql(BTreeMap<i32, String>);

impl StoredSql {
    /// Stores `sql`, unless the total size would exceed `bytes_max`.
    pub(super) fn store(&mut self, id: i32, sql: String, bytes_max: usize) -> Result<(), Error> {
        if self.0.contains_key(&id) {
            return Err(Error::malformed(format!("\"sql_id\" {id} is in use: close it first")));
        }
        if self.0.len() >= TEXTS_MAX || self.bytes() + sql.len() > bytes_max {
            let message = format!(
                "stored SQL limit exceeded ({TEXTS_MAX} texts and {bytes_max} bytes); send this \
                 SQL inline instead"
            );
            return Err(Error::new("SQL_STORE_TOO_LARGE", message));
        }
        self.0.insert(id, sql);
        Ok(())
    }

    pub(super) fn close(&mut self, id: i32) {
        self.0.remove(&id);
    }

    /// Total size of the texts.
    pub(super) fn bytes(&self) -> usize {
        self.0.values().map(String::len).sum()
    }

    /// Copies the texts that `sources` refer to.
    pub(super) fn subset<'s>(&self, sources: impl IntoIterator<Item = &'s SqlText>) -> Self {
        let mut subset = BTreeMap::new();
        for (id, sql) in sources.into_iter().filter_map(|text| self.0.get_key_value(&text.sql_id?))
        {
            subset.entry(*id).or_insert_with(|| sql.clone());
        }
        Self(subset)
    }

    /// Resolves inline or stored SQL text.
    pub(super) fn resolve<'s>(&'s self, source: &'s SqlText) -> Result<&'s str, Error> {
        match (&source.sql, source.sql_id) {
            (Some(sql), None) => Ok(sql),
            (None, Some(id)) => match self.0.get(&id) {
                Some(sql) => Ok(sql),
                None => Err(Error::malformed(format!("no SQL is stored under \"sql_id\" {id}"))),
            },
            _ => Err(Error::malformed("specify exactly one of \"sql\" and \"sql_id\"")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_sql_is_available_until_closed() {
        let (mut stored, by_id) = (StoredSql::default(), SqlText { sql: None, sql_id: Some(1) });
        stored.store(1, "SELECT 1".to_owned(), 100).unwrap();
        assert_eq!(stored.resolve(&by_id).unwrap(), "SELECT 1");
        assert_eq!(stored.store(1, String::new(), 100).unwrap_err().code, "HRANA_PROTO_ERROR");
        let both = SqlText { sql: Some("SELECT 1".to_owned()), sql_id: Some(1) };
        assert!(stored.resolve(&both).is_err());
        assert!(stored.resolve(&SqlText { sql: None, sql_id: None }).is_err());
        stored.close(1);
        assert_eq!(stored.resolve(&by_id).unwrap_err().code, "HRANA_PROTO_ERROR");
    }

    #[test]
    fn stored_sql_is_limited() {
        for (count, bytes) in [(2, 50), (128, 0)] {
            let mut stored = StoredSql::default();
            for id in 0..count {
                stored.store(id, "x".repeat(bytes), 100).unwrap();
            }
            let error = stored.store(count, "x".to_owned(), 100).unwrap_err();
            assert_eq!(error.code, "SQL_STORE_TOO_LARGE");
        }
    }
}
