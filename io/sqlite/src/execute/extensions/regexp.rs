//! `regexp(pattern, text)`, which SQLite calls for `text REGEXP pattern`.
//!
//! A match takes time proportional to the size of the compiled pattern times the length of the
//! text. SQLite cannot interrupt a function call, so that product is limited.

use std::borrow::Cow;

use regex_lite::{Regex, RegexBuilder};
use rusqlite::functions::Context;
use rusqlite::types::{Value, ValueRef};

use super::function_error;

const PATTERN_BYTES_MAX: usize = 16 * 1024;
/// Size classes of compiled patterns, in bytes. The library does not report the exact size.
const SIZE_CLASSES: [usize; 5] = [1 << 10, 1 << 12, 1 << 14, 1 << 16, 1 << 18];
/// The limit on size class times text length. The slowest such match takes a few seconds.
const WORK_MAX: u64 = 1 << 33;

struct Pattern {
    regex: Regex,
    text_bytes_max: u64,
}

impl Pattern {
    fn compile(pattern: &str) -> Result<Self, String> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(format!("regexp: the pattern is longer than {PATTERN_BYTES_MAX} bytes"));
        }
        let mut message = String::new();
        for size in SIZE_CLASSES {
            match RegexBuilder::new(pattern).size_limit(size).build() {
                Ok(regex) => return Ok(Self { regex, text_bytes_max: WORK_MAX / size as u64 }),
                Err(error) => message = format!("regexp: invalid pattern: {error}"),
            }
        }
        Err(message)
    }
}

pub(super) fn regexp(context: &Context<'_>) -> rusqlite::Result<Value> {
    let (Some(pattern), Some(text)) = (as_text(context.get_raw(0)), as_text(context.get_raw(1)))
    else {
        return Ok(Value::Null);
    };
    let pattern = context.get_or_create_aux(0, |_| Pattern::compile(&pattern))?;
    let (length, limit) = (text.len() as u64, pattern.text_bytes_max);
    if length > limit {
        return Err(function_error(format!(
            "regexp: the text has {length} bytes; the limit for this pattern is {limit}"
        )));
    }
    Ok(Value::Integer(pattern.regex.is_match(&text).into()))
}

fn as_text(value: ValueRef<'_>) -> Option<Cow<'_, str>> {
    match value {
        ValueRef::Null => None,
        ValueRef::Integer(integer) => Some(integer.to_string().into()),
        // Unlike `Display`, this keeps the `.0` of a whole number, as SQLite does.
        ValueRef::Real(real) => Some(format!("{real:?}").into()),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Some(String::from_utf8_lossy(bytes)),
    }
}
