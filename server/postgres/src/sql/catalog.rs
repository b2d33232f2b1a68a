//! Fixed answers to the queries that drivers send by themselves. Any other query of a catalog fails.

use quorate_sql::{Column, Rows, Value};

use super::tokens::Tokens;
use crate::settings::VERSION;
use crate::values::TYPES;

/// A result whose columns are declared so. An empty declaration stands for text.
pub(crate) fn table(columns: &[(&str, &str)], rows: Vec<Vec<Value>>) -> Rows {
    let column = |(name, declared): &(&str, &str)| Column {
        name: (*name).to_owned(),
        decltype: Some(if declared.is_empty() { "TEXT" } else { declared }.to_owned()),
    };
    Rows { columns: columns.iter().map(column).collect(), rows, ..Rows::default() }
}

fn text(text: impl Into<String>) -> Value {
    Value::Text(text.into())
}

/// The rows of `pg_type` that Npgsql loads.
fn types_for_npgsql() -> Rows {
    let columns =
        ["nspname", "oid", "typname", "typtype", "typnotnull", "elemtypoid"].map(|it| (it, ""));
    let row = |(oid, name, _): &(u32, &str, _)| {
        vec![
            text("pg_catalog"),
            text(oid.to_string()),
            text(*name),
            text("b"),
            text("f"),
            Value::Null,
        ]
    };
    table(&columns, TYPES.iter().map(row).collect())
}

/// Those that Postgrex loads. It knows a type by the names of its functions.
fn types_for_postgrex() -> Rows {
    let columns = [
        "oid",
        "typname",
        "typsend",
        "typreceive",
        "typoutput",
        "typinput",
        "typelem",
        "rngsubtype",
        "array",
    ];
    let row = |(oid, name, _): &(u32, &str, _)| {
        let has_underscore =
            ["json", "uuid", "date", "time", "numeric"].iter().any(|it| name.starts_with(it));
        let functions = ["send", "recv", "out", "in"]
            .map(|it| format!("{name}{}{it}", if has_underscore { "_" } else { "" }));
        let all = [oid.to_string(), (*name).to_owned()]
            .into_iter()
            .chain(functions)
            .chain(["0", "0", "{}"].map(String::from));
        all.map(text).collect()
    };
    table(&columns.map(|it| (it, "")), TYPES.iter().map(row).collect())
}

pub(super) fn answer(tokens: &Tokens<'_>) -> Option<Rows> {
    let one = |name, declared, value| Some(table(&[(name, declared)], vec![vec![value]]));
    if tokens.len() == 4 && tokens.has(2, "( )") {
        return match tokens.word(1).to_ascii_lowercase().as_str() {
            "version" => one("version", "", text(format!("PostgreSQL protocol {VERSION}"))),
            "pg_is_in_recovery" => one("pg_is_in_recovery", "BOOLEAN", Value::Integer(0)),
            "pg_advisory_unlock_all" => one("pg_advisory_unlock_all", "", text("")),
            _ => None,
        };
    }
    let selects =
        |list| tokens.has(1, list) && (0..tokens.len()).any(|at| tokens.is(at, "pg_type"));
    let none = |columns: &[&str]| {
        Some(table(&Vec::from_iter(columns.iter().map(|it| (*it, ""))), Vec::new()))
    };
    match () {
        () if selects("ns . nspname , t . oid , t . typname , t . typtype") => {
            Some(types_for_npgsql())
        }
        () if selects("typ . oid , att . attname , att . atttypid from") => {
            none(&["oid", "attname", "atttypid"])
        }
        () if selects("pg_type . oid , enumlabel from")
            || selects("typ . oid , enumlabel from") =>
        {
            none(&["oid", "enumlabel"])
        }
        () if selects("t . oid , t . typname , t . typsend , t . typreceive , t . typoutput") => {
            Some(types_for_postgrex())
        }
        // postgres.js asks for the types of arrays, and psqlODBC for that of large objects.
        () if selects("b . oid , b . typarray from") => none(&["oid", "typarray"]),
        () if selects("oid , typbasetype from pg_type where typname = 'lo'") => {
            none(&["oid", "typbasetype"])
        }
        () => None,
    }
}
