//! Decides whether a client's pragma is executed, answered without being executed, or refused.
//!
//! Clients share a copy's connections, whose settings replication and durability depend on. A
//! pragma that only tunes performance, or that sets the value already in effect, gets SQLite's
//! reply and changes nothing. Pragmas that change how statements behave are [`Setting`]s, which are
//! kept per client.
//!
//! All names are in lower case.

use quorate_sql::lexer::{Token, Tokens, first_word};
use quorate_sql::limits::MMAP_BYTES_MAX;
use quorate_sql::{Column, Rows, Value};

use super::settings::Setting;

/// Sets the value of `foreign_keys` with which every client of a shard starts. SQLite has no such pragma.
pub(crate) const DEFAULT_FOREIGN_KEYS: &str = "default_foreign_keys";

/// Pragmas that are allowed with or without an argument. All but `optimize` are read-only.
#[rustfmt::skip]
const QUERY_PRAGMAS: [&str; 21] = [
    "collation_list", "compile_options", "data_version", "database_list", "foreign_key_check",
    "foreign_key_list", "freelist_count", "function_list", "index_info", "index_list",
    "index_xinfo", "integrity_check", "module_list", "page_count", "pragma_list", "quick_check",
    "stats", "table_info", "table_list", "table_xinfo", "optimize",
];

/// Pragmas that are read-only without an argument, but change a setting with one.
#[rustfmt::skip]
const SETTING_PRAGMAS: [&str; 26] = [
    "analysis_limit", "application_id", "auto_vacuum", "automatic_index", "busy_timeout",
    "cache_size", "cache_spill", "cell_size_check", "checkpoint_fullfsync", "defer_foreign_keys",
    "encoding", "foreign_keys", "fullfsync", "journal_mode", "journal_size_limit", "locking_mode",
    "max_page_count", "mmap_size", "page_size", "schema_version", "soft_heap_limit", "synchronous",
    "temp_store", "threads", "user_version", "wal_autocheckpoint",
];

/// Settings that affect only speed, durability or file layout, and that return no row when set.
#[rustfmt::skip]
const SILENT_TUNING_PRAGMAS: [&str; 10] = [
    "auto_vacuum", "automatic_index", "cache_size", "cache_spill", "cell_size_check",
    "checkpoint_fullfsync", "fullfsync", "page_size", "synchronous", "temp_store",
];

/// Flags that are always off for clients.
const DISABLED_FLAGS: [&str; 3] = ["count_changes", "empty_result_callbacks", "writable_schema"];

/// SQLite's remaining pragmas, and those with which a client would expect to encrypt the file.
#[rustfmt::skip]
const REFUSED_PRAGMAS: [&str; 9] = [
    "data_store_directory", "default_cache_size", "hard_heap_limit", "lock_proxy_file",
    "temp_store_directory", "hexkey", "hexrekey", "key", "rekey",
];

/// SQLite's default upper limit for `threads`.
const THREADS_MAX: i64 = 8;

/// The result of a pragma that is not executed: the columns of its single row, or none.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct PragmaReply(Vec<(String, ReplyValue)>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReplyValue {
    Integer(i64),
    Text(&'static str),
}

impl PragmaReply {
    /// A reply with one column.
    pub(crate) fn integer(column: &str, value: i64) -> Self {
        Self(vec![(column.to_owned(), ReplyValue::Integer(value))])
    }

    pub(crate) fn to_rows(&self) -> Rows {
        let columns = self.0.iter().map(|(name, _)| Column { name: name.clone(), decltype: None });
        let values = self.0.iter().map(|(_, value)| match *value {
            ReplyValue::Integer(number) => Value::Integer(number),
            ReplyValue::Text(text) => Value::Text(text.to_owned()),
        });
        let rows = if self.0.is_empty() { Vec::new() } else { vec![values.collect()] };
        Rows { columns: columns.collect(), rows, ..Rows::default() }
    }
}

/// The reply to a pragma that is accepted without being executed. `None` for any other pragma.
pub(crate) fn reply(name: &str, value: Option<&str>) -> Option<PragmaReply> {
    match name {
        "wal_checkpoint" => {
            let zero = |column: &str| (column.to_owned(), ReplyValue::Integer(0));
            Some(PragmaReply(["busy", "log", "checkpointed"].map(zero).to_vec()))
        }
        "incremental_vacuum" | "shrink_memory" => Some(PragmaReply::default()),
        // SQLite ignores unknown pragmas.
        _ if !is_known(name) => Some(PragmaReply::default()),
        _ => setting_reply(name, value?),
    }
}

fn setting_reply(name: &str, value: &str) -> Option<PragmaReply> {
    use ReplyValue::{Integer, Text};
    let is = |words: &[&str]| words.iter().any(|word| value.eq_ignore_ascii_case(word));
    let number = value.trim().parse::<i64>().unwrap_or(0);
    let row = |column: &str, value| Some(PragmaReply(vec![(column.to_owned(), value)]));
    let no_row = |accepted: bool| accepted.then(PragmaReply::default);
    match name {
        "busy_timeout" => row("timeout", Integer(number.max(0))),
        "analysis_limit" | "soft_heap_limit" | "wal_autocheckpoint" => {
            row(name, Integer(number.max(0)))
        }
        "journal_size_limit" => row(name, Integer(number.max(-1))),
        "mmap_size" => row(name, Integer(number.clamp(0, MMAP_BYTES_MAX))),
        "threads" => row(name, Integer(number.clamp(0, THREADS_MAX))),
        // SQLite also reports the current mode when it cannot switch to the requested one.
        "journal_mode" => row(name, Text("wal")),
        "locking_mode" => row(name, Text("normal")),
        "encoding" => no_row(is(&["utf-8", "utf8"])),
        _ if DISABLED_FLAGS.contains(&name) => no_row(!parse_bool(value)),
        _ => no_row(SILENT_TUNING_PRAGMAS.contains(&name)),
    }
}

fn is_known(name: &str) -> bool {
    let lists: [&[&str]; 4] = [&QUERY_PRAGMAS, &SETTING_PRAGMAS, &DISABLED_FLAGS, &REFUSED_PRAGMAS];
    lists.iter().any(|list| list.contains(&name))
        || name == DEFAULT_FOREIGN_KEYS
        || Setting::named(name).is_some()
}

/// Parses a boolean pragma argument.
pub(crate) fn parse_bool(value: &str) -> bool {
    ["on", "yes", "true"].iter().any(|word| value.eq_ignore_ascii_case(word))
        || value.parse::<i64>().is_ok_and(|number| number != 0)
}

/// Whether a pragma may be executed, because it only reads or because its effect is replicated.
pub(crate) fn is_executed(name: &str, value: Option<&str>) -> bool {
    let replicated = ["application_id", "defer_foreign_keys", "foreign_keys", "user_version"];
    QUERY_PRAGMAS.contains(&name)
        || replicated.contains(&name)
        || (value.is_some() && name == DEFAULT_FOREIGN_KEYS)
        || (value.is_none() && SETTING_PRAGMAS.contains(&name))
}

/// Whether the statement `sql` may change how the statements of other clients behave, which only an
/// admin of the database may do.
#[must_use]
pub fn changes_defaults(sql: &str) -> bool {
    let is_named = |token: Token<'_>| {
        super::schema_text::name(token)
            .is_some_and(|it| it.eq_ignore_ascii_case(DEFAULT_FOREIGN_KEYS))
    };
    // The engine trims a statement of more kinds of whitespace than SQL has.
    first_word(sql.trim()).eq_ignore_ascii_case("pragma") && Tokens(sql.trim()).any(is_named)
}

/// Whether a pragma is read-only regardless of its argument.
pub(crate) fn is_read_only(name: &str) -> bool {
    name != "optimize" && QUERY_PRAGMAS.contains(&name)
}

/// Whether a pragma only reads when it has no argument.
pub(crate) fn is_readable_setting(name: &str) -> bool {
    SETTING_PRAGMAS.contains(&name)
}

#[cfg(test)]
mod tests {
    use super::is_known;
    use crate::testing::open_plain;

    /// A pragma that a new version of SQLite adds must not be ignored as unknown.
    #[test]
    #[cfg_attr(feature = "sqlite-debug", ignore = "a debug build has further pragmas")]
    fn every_pragma_of_sqlite_is_classified() {
        let conn = open_plain(":memory:");
        let mut list = conn.prepare("PRAGMA pragma_list").unwrap();
        let names = list.query_map([], |row| row.get::<_, String>(0)).unwrap();
        let others: Vec<_> = names.map(Result::unwrap).filter(|name| !is_known(name)).collect();
        assert_eq!(others, ["incremental_vacuum", "shrink_memory", "wal_checkpoint"]);
    }
}
