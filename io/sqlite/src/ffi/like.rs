//! A replacement for SQLite's `like` function, for clients that set `case_sensitive_like`.
//!
//! SQLite's own pragma makes the function nondeterministic for the rest of the connection's life,
//! after which a schema that uses `LIKE` in an index or a generated column cannot be loaded. The
//! built-in function cannot be reinstated either, so turning the setting off also installs this one.

use std::ffi::{CStr, CString, c_int};
use std::ptr;

use rusqlite::{Connection, ffi};

/// Replaces `like` on `conn`. Fails if a statement or a BLOB handle is active.
pub(crate) fn install(conn: &Connection, case_sensitive: bool) -> rusqlite::Result<()> {
    let flags = ffi::SQLITE_UTF8 | ffi::SQLITE_DETERMINISTIC | ffi::SQLITE_INNOCUOUS;
    let function = Some(if case_sensitive { like::<true> } else { like::<false> });
    [2, 3].into_iter().try_for_each(|count| {
        // SAFETY: the handle is open while `conn` is borrowed, and the callback is a static
        // function without user data.
        super::check(unsafe {
            let (db, name, data) = (conn.handle(), c"like".as_ptr(), ptr::null_mut());
            ffi::sqlite3_create_function_v2(
                db, name, count, flags, data, function, None, None, None,
            )
        })
    })
}

/// `like(pattern, text)` and `like(pattern, text, escape)`.
unsafe extern "C" fn like<const CASE_SENSITIVE: bool>(
    context: *mut ffi::sqlite3_context,
    count: c_int,
    values: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: the context and `count` values are valid during the call. Each value is converted
    // once, to a NUL-terminated text that stays valid, and SQLite copies error messages.
    unsafe {
        let text = |index: usize| {
            let text = ffi::sqlite3_value_text(*values.add(index));
            (!text.is_null()).then(|| CStr::from_ptr(text.cast()))
        };
        let db = ffi::sqlite3_context_db_handle(context);
        let longest = ffi::sqlite3_limit(db, ffi::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, -1);
        if ffi::sqlite3_value_bytes(*values) > longest {
            let message = c"LIKE or GLOB pattern too complex";
            return ffi::sqlite3_result_error(context, message.as_ptr(), -1);
        }
        // The third argument, if there is one, is the `ESCAPE` expression.
        let escape = if count == 3 { text(2).map(CStr::to_bytes) } else { Some(&[][..]) };
        let Some(escape) = escape else { return };
        // Count its characters, which are the bytes other than UTF-8 continuation bytes.
        if count == 3 && escape.iter().filter(|byte| **byte & 0xc0 != 0x80).count() != 1 {
            let message = c"ESCAPE expression must be a single character";
            return ffi::sqlite3_result_error(context, message.as_ptr(), -1);
        }
        let (Some(pattern), Some(text)) = (text(0), text(1)) else { return };
        // The usual case, in which other clients of this connection would pay for the translation.
        let matches = if !CASE_SENSITIVE && escape.is_empty() {
            ffi::sqlite3_strlike(pattern.as_ptr(), text.as_ptr(), 0) == 0
        } else {
            to_glob(pattern.to_bytes(), escape, CASE_SENSITIVE)
                .is_some_and(|glob| ffi::sqlite3_strglob(glob.as_ptr(), text.as_ptr()) == 0)
        };
        ffi::sqlite3_result_int(context, matches.into());
    }
}

/// The equivalent `GLOB` pattern, or `None` if `pattern` ends with `escape` and matches nothing.
fn to_glob(mut pattern: &[u8], escape: &[u8], case_sensitive: bool) -> Option<CString> {
    let mut glob = Vec::with_capacity(pattern.len());
    while !pattern.is_empty() {
        let escaped = if escape.is_empty() { None } else { pattern.strip_prefix(escape) };
        let (&byte, rest) = escaped.unwrap_or(pattern).split_first()?;
        match byte {
            b'%' if escaped.is_none() => glob.push(b'*'),
            b'_' if escaped.is_none() => glob.push(b'?'),
            b'*' | b'?' | b'[' => glob.extend([b'[', byte, b']']),
            _ if byte.is_ascii_alphabetic() && !case_sensitive => {
                glob.extend([b'[', byte.to_ascii_lowercase(), byte.to_ascii_uppercase(), b']']);
            }
            _ => glob.push(byte),
        }
        pattern = rest;
    }
    CString::new(glob).ok()
}

#[cfg(test)]
mod tests {
    use crate::testing::open_plain;

    #[test]
    fn results_match_the_built_in_function() {
        let sql = "
            WITH s(s) AS (VALUES (''), ('a'), ('A'), ('%'), ('_'), ('é'), ('['), ('*'), ('?'), (']')),
                 t(t) AS (SELECT x.s || y.s FROM s x, s y UNION ALL VALUES (NULL), (1.5), (x'61ff'))
            SELECT group_concat(concat(a.t LIKE b.t, a.t LIKE b.t || '%', a.t LIKE b.t ESCAPE 'é',
                                       a.t LIKE b.t ESCAPE '%', a.t LIKE '%' || b.t ESCAPE 'a'))
            FROM t a, t b";
        for case_sensitive in [false, true] {
            let (built_in, replaced) = (open_plain(":memory:"), open_plain(":memory:"));
            built_in.pragma_update(None, "case_sensitive_like", case_sensitive).unwrap();
            super::install(&replaced, case_sensitive).unwrap();
            let results = |conn: &rusqlite::Connection| -> String {
                conn.query_row(sql, [], |row| row.get(0)).unwrap()
            };
            assert!(results(&replaced) == results(&built_in), "case_sensitive: {case_sensitive}");
        }
    }
}
