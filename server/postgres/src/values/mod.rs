//! PostgreSQL's types, and the SQLite values that they stand for.

mod decode;
mod encode;
mod numeric;
#[cfg(test)]
mod tests;
mod time;

use quorate_sql::Value;

pub(crate) use self::decode::{Input, text_of};
pub(crate) use self::encode::encode;

/// A type that can be announced for a result or a parameter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Type {
    Bool,
    Int8,
    Float8,
    Numeric,
    Text,
    Json,
    Bytea,
    Uuid,
    Date,
    Time,
    Timestamp,
    Timestamptz,
}

/// The types that a client may give a parameter: the OID, the name, and the type that is read in the same
/// way. The first entry for each [`Type`] is its own.
pub(crate) const TYPES: [(u32, &str, Type); 20] = [
    (16, "bool", Type::Bool),
    (20, "int8", Type::Int8),
    (701, "float8", Type::Float8),
    (1700, "numeric", Type::Numeric),
    (25, "text", Type::Text),
    (114, "json", Type::Json),
    (17, "bytea", Type::Bytea),
    (2950, "uuid", Type::Uuid),
    (1082, "date", Type::Date),
    (1083, "time", Type::Time),
    (1114, "timestamp", Type::Timestamp),
    (1184, "timestamptz", Type::Timestamptz),
    (21, "int2", Type::Int8),
    (23, "int4", Type::Int8),
    (700, "float4", Type::Float8),
    (18, "char", Type::Text),
    (19, "name", Type::Text),
    (1042, "bpchar", Type::Text),
    (1043, "varchar", Type::Text),
    (3802, "jsonb", Type::Json),
];

impl Type {
    fn entry(self) -> (u32, &'static str, Self) {
        TYPES[self as usize]
    }

    pub(crate) fn oid(self) -> u32 {
        self.entry().0
    }

    pub(crate) fn name(self) -> &'static str {
        self.entry().1
    }

    /// The size of a value in bytes, or -1 if that varies. JDBC splits a batch whose results may be long.
    pub(crate) fn size(self) -> i16 {
        match self {
            Self::Bool => 1,
            Self::Date => 4,
            Self::Int8 | Self::Float8 | Self::Time | Self::Timestamp | Self::Timestamptz => 8,
            Self::Uuid => 16,
            Self::Numeric | Self::Text | Self::Json | Self::Bytea => -1,
        }
    }

    pub(crate) fn of_oid(oid: u32) -> Option<Self> {
        TYPES.iter().find(|it| it.0 == oid).map(|it| it.2)
    }

    /// The type of a column that is declared so. Apart from some exact names, this follows
    /// <https://www.sqlite.org/datatype3.html#determination_of_column_affinity>.
    pub(crate) fn of_declared(declared: &str) -> Option<Self> {
        let declared = declared.to_ascii_lowercase();
        let has = |parts: &[&str]| parts.iter().any(|part| declared.contains(part));
        Some(match declared.split(['(', ' ']).next()? {
            "point" | "interval" => return None,
            _ if has(&["int"]) => Self::Int8,
            _ if has(&["char", "clob", "text"]) => Self::Text,
            _ if has(&["blob", "bytea"]) => Self::Bytea,
            _ if has(&["real", "floa", "doub"]) => Self::Float8,
            "numeric" | "decimal" | "number" | "money" => Self::Numeric,
            "bool" | "boolean" => Self::Bool,
            "json" | "jsonb" => Self::Json,
            "uuid" => Self::Uuid,
            "date" => Self::Date,
            "time" => Self::Time,
            "timestamptz" => Self::Timestamptz,
            "timestamp" if has(&["with time zone"]) => Self::Timestamptz,
            "timestamp" | "datetime" => Self::Timestamp,
            _ => return None,
        })
    }

    /// The type that holds all of `values`, or else that of the first. `None` if all are NULL.
    pub(crate) fn of_values<'a>(values: impl Iterator<Item = &'a Value>) -> Option<Self> {
        let types = values.filter_map(|value| match value {
            Value::Null => None,
            Value::Integer(_) => Some(Self::Int8),
            Value::Real(_) => Some(Self::Float8),
            Value::Text(_) | Value::RawText(_) => Some(Self::Text),
            Value::Blob(_) => Some(Self::Bytea),
        });
        types.reduce(|all, next| if (all, next) == (Self::Int8, Self::Float8) { next } else { all })
    }

    /// The type that holds the values of both.
    pub(crate) fn union(self, other: Self) -> Option<Self> {
        let is_number = |it| matches!(it, Self::Bool | Self::Int8 | Self::Float8 | Self::Numeric);
        match (self, other) {
            _ if self == other => Some(self),
            _ if !is_number(self) || !is_number(other) => None,
            (Self::Numeric, _) | (_, Self::Numeric) => Some(Self::Numeric),
            (Self::Float8, _) | (_, Self::Float8) => Some(Self::Float8),
            _ => Some(Self::Int8),
        }
    }
}
