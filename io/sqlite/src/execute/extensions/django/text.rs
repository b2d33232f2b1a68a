//! Text functions. Lengths count code points.

use rusqlite::functions::Context;
use rusqlite::types::Value;
use rusqlite::{Error, Result, ffi};

use super::text_at;
use crate::execute::statement::LENGTH_MAX;
use crate::ffi::memory;

/// `lpad(text, length, fill)` and `rpad`. A longer text is cut at its end, and a negative length
/// counts from there.
pub(super) fn pad<const LEFT: bool>(context: &Context<'_>) -> Result<Value> {
    let (text, fill) = (text_at(context, 0)?, text_at(context, 2)?);
    let (present, wanted) = (text.chars().count(), context.get::<isize>(1)?);
    let length = usize::try_from(wanted).unwrap_or_else(|_| present.saturating_add_signed(wanted));
    let (missing, period) = (length.saturating_sub(present), fill.chars().count().max(1));
    let (text, times) = (prefix(text, length), missing / period);
    let rest = prefix(fill, missing % period);
    build(fill.len().saturating_mul(times).saturating_add(rest.len() + text.len()), || {
        let mut padded = fill.repeat(times);
        padded.reserve_exact(rest.len() + text.len());
        padded.push_str(rest);
        padded.insert_str(if LEFT { padded.len() } else { 0 }, text);
        padded
    })
}

/// `repeat(text, count)`: `text` repeated `count` times. A negative count is treated as zero.
pub(super) fn repeat(context: &Context<'_>) -> Result<Value> {
    let (text, times) = (text_at(context, 0)?, context.get::<isize>(1)?.max(0).unsigned_abs());
    build(text.len().saturating_mul(times), || text.repeat(times))
}

/// `reverse(text)`: the code points of `text` in reverse order.
pub(super) fn reverse(context: &Context<'_>) -> Result<Value> {
    let text = text_at(context, 0)?;
    build(text.len(), || text.chars().rev().collect())
}

/// The hash of a text, in hexadecimal.
pub(super) fn digest<D: sha2::Digest>(context: &Context<'_>) -> Result<Value> {
    Ok(hex::encode(D::digest(text_at(context, 0)?)).into())
}

pub(super) fn sha1(context: &Context<'_>) -> Result<Value> {
    let algorithm = &ring::digest::SHA1_FOR_LEGACY_USE_ONLY;
    Ok(hex::encode(ring::digest::digest(algorithm, text_at(context, 0)?.as_bytes())).into())
}

fn prefix(text: &str, characters: usize) -> &str {
    text.char_indices().nth(characters).map_or(text, |(end, _)| &text[..end])
}

/// Makes a result of `bytes` bytes, unless that exceeds a limit.
fn build(bytes: usize, make: impl FnOnce() -> String) -> Result<Value> {
    let failure = |code| Error::SqliteFailure(ffi::Error::new(code), None);
    let bytes = u32::try_from(bytes).ok().filter(|bytes| u64::from(*bytes) <= LENGTH_MAX);
    let text = memory::reserved(bytes.ok_or(failure(ffi::SQLITE_TOOBIG))?, make);
    text.map(Value::Text).ok_or(failure(ffi::SQLITE_NOMEM))
}
