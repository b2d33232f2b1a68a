//! Registers the string functions of [`crate::execute::functions`] with SQLite, and
//! random functions that draw from a step's [inputs](super::inputs).

use std::ffi::{CStr, c_int};
use std::ptr;

use rusqlite::{Connection, ffi};

use crate::execute::functions::{self, TrimEnds};

type Context = *mut ffi::sqlite3_context;
type Arguments = *mut *mut ffi::sqlite3_value;
type Function = unsafe extern "C" fn(Context, c_int, Arguments);

/// Name, argument count and implementation. SQLite's overloads with other counts stay in place.
const FUNCTIONS: [(&CStr, c_int, Function); 6] = [
    (c"instr", 2, instr),
    (c"replace", 3, replace),
    (c"trim", 2, trim::<true, true>),
    (c"ltrim", 2, trim::<true, false>),
    (c"rtrim", 2, trim::<false, true>),
    (c"unhex", 2, unhex),
];

/// Like the built-in functions, these may be used anywhere in a schema.
const FLAGS: c_int = ffi::SQLITE_UTF8 | ffi::SQLITE_DETERMINISTIC | ffi::SQLITE_INNOCUOUS;

/// The text encoding of results.
#[expect(clippy::cast_possible_truncation, reason = "the value is 1")]
const UTF8: u8 = ffi::SQLITE_UTF8 as u8;

/// Registers the functions on `conn`.
pub(crate) fn install(conn: &Connection) -> rusqlite::Result<()> {
    register(conn, &FUNCTIONS, FLAGS)
}

/// Replaces `random()` and `randomblob()` on `conn`, and adds Django's `rand()`. They are usable in
/// defaults and triggers.
pub(crate) fn install_random(conn: &Connection) -> rusqlite::Result<()> {
    let functions: [(_, _, Function); 3] =
        [(c"rand", 0, rand), (c"random", 0, random), (c"randomblob", 1, randomblob)];
    register(conn, &functions, ffi::SQLITE_UTF8 | ffi::SQLITE_INNOCUOUS)
}

fn register(
    conn: &Connection,
    functions: &[(&CStr, c_int, Function)],
    flags: c_int,
) -> rusqlite::Result<()> {
    functions.iter().try_for_each(|&(name, arg_count, function)| {
        let (name, data, function) = (name.as_ptr(), ptr::null_mut(), Some(function));
        // SAFETY: the handle is open while `conn` is borrowed, the name is NUL-terminated, and the
        // callback is a static function without user data.
        super::check(unsafe {
            let db = conn.handle();
            ffi::sqlite3_create_function_v2(
                db, name, arg_count, flags, data, function, None, None, None,
            )
        })
    })
}

/// The context and arguments of one function call. Both are valid until the call returns.
struct FunctionCall {
    context: Context,
    values: Arguments,
}

/// A duplicate of a value, which can be converted to another type without affecting the original.
struct ValueCopy(*mut ffi::sqlite3_value);

impl Drop for ValueCopy {
    fn drop(&mut self) {
        // SAFETY: the pointer came from `sqlite3_value_dup`. Null is allowed.
        unsafe { ffi::sqlite3_value_free(self.0) }
    }
}

impl FunctionCall {
    /// The argument at index `index`, which must be less than the registered argument count.
    fn value(&self, index: usize) -> *mut ffi::sqlite3_value {
        // SAFETY: SQLite passes as many arguments as the function was registered with.
        unsafe { *self.values.add(index) }
    }

    fn type_of(&self, index: usize) -> c_int {
        // SAFETY: the value is valid during the call.
        unsafe { ffi::sqlite3_value_type(self.value(index)) }
    }

    fn copy(&self, index: usize) -> ValueCopy {
        // SAFETY: the value is valid during the call.
        ValueCopy(unsafe { ffi::sqlite3_value_dup(self.value(index)) })
    }

    fn text(&self, index: usize) -> Option<&[u8]> {
        // SAFETY: the value is valid during the call, and is not converted to another type
        // afterwards.
        unsafe { text(self.value(index)) }
    }

    fn blob(&self, index: usize) -> &[u8] {
        // SAFETY: the value is valid during the call, and is not converted to another type
        // afterwards.
        let (bytes, length) = unsafe {
            let bytes = ffi::sqlite3_value_blob(self.value(index)).cast::<u8>();
            (bytes, ffi::sqlite3_value_bytes(self.value(index)))
        };
        // SAFETY: SQLite reported `length` as the size of this BLOB.
        unsafe { slice(bytes, length) }
    }

    /// Returns an integer result. A position within a value always fits in an `i64`.
    fn result_int(&self, number: usize) {
        // SAFETY: the context is valid during the call.
        unsafe { ffi::sqlite3_result_int64(self.context, i64::try_from(number).unwrap_or(0)) }
    }

    fn out_of_memory(&self) {
        // SAFETY: the context is valid during the call.
        unsafe { ffi::sqlite3_result_error_nomem(self.context) }
    }

    /// Allocates a result buffer through SQLite, so that it counts towards the memory limit. Sets
    /// the call's error and returns `None` if that fails or the result would be too long.
    fn allocate(&self, bytes: usize) -> Option<SqliteBuffer> {
        // SAFETY: the context is valid during the call. Passing -1 only reads the limit.
        let longest = unsafe {
            let conn = ffi::sqlite3_context_db_handle(self.context);
            ffi::sqlite3_limit(conn, ffi::SQLITE_LIMIT_LENGTH, -1)
        };
        if usize::try_from(longest).is_ok_and(|longest| bytes > longest) {
            // SAFETY: the context is valid during the call.
            unsafe { ffi::sqlite3_result_error_toobig(self.context) };
            return None;
        }
        // SAFETY: this function has no preconditions. The extra byte avoids a null result for size
        // 0.
        let start = unsafe { ffi::sqlite3_malloc64(bytes as u64 + 1) }.cast::<u8>();
        if start.is_null() {
            self.out_of_memory();
            return None;
        }
        // SAFETY: `bytes + 1` bytes were just allocated.
        unsafe { ptr::write_bytes(start, 0, bytes + 1) };
        Some(SqliteBuffer { start, bytes })
    }
}

/// A zero-initialized buffer from SQLite's allocator.
struct SqliteBuffer {
    start: *mut u8,
    bytes: usize,
}

impl SqliteBuffer {
    fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: the buffer has this many initialized bytes, and `self` owns it exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.start, self.bytes) }
    }

    /// Releases ownership, for passing the buffer to SQLite.
    fn into_raw(self) -> *mut u8 {
        let start = self.start;
        std::mem::forget(self);
        start
    }
}

impl Drop for SqliteBuffer {
    fn drop(&mut self) {
        // SAFETY: the buffer came from SQLite's allocator, and `self` owns it exclusively.
        unsafe { ffi::sqlite3_free(self.start.cast()) }
    }
}

/// A value as text. Returns `None` for NULL or if memory runs out.
///
/// # Safety
/// The value must outlive the returned slice and must not be converted to another type meanwhile.
unsafe fn text<'v>(value: *mut ffi::sqlite3_value) -> Option<&'v [u8]> {
    // SAFETY: the caller guarantees that the value is valid. The length is read after the
    // conversion to text, as SQLite requires.
    unsafe {
        let bytes = ffi::sqlite3_value_text(value);
        (!bytes.is_null()).then(|| slice(bytes, ffi::sqlite3_value_bytes(value)))
    }
}

/// # Safety
/// If `length` is positive and `bytes` is not null, that many bytes must be valid for `'v`.
unsafe fn slice<'v>(bytes: *const u8, length: c_int) -> &'v [u8] {
    match usize::try_from(length) {
        // SAFETY: guaranteed by the caller.
        Ok(length) if length > 0 && !bytes.is_null() => unsafe {
            std::slice::from_raw_parts(bytes, length)
        },
        _ => &[],
    }
}

unsafe extern "C" fn random(context: Context, _: c_int, _: Arguments) {
    let mut bytes = [0; 8];
    super::inputs::fill_random(&mut bytes);
    // Like SQLite's, it never returns the one integer whose `abs()` overflows.
    let number = i64::from_le_bytes(bytes).max(-i64::MAX);
    // SAFETY: the context is valid during the call.
    unsafe { ffi::sqlite3_result_int64(context, number) }
}

/// A uniform number from 0 up to, but excluding, 1.
unsafe extern "C" fn rand(context: Context, _: c_int, _: Arguments) {
    let mut bytes = [0; 8];
    super::inputs::fill_random(&mut bytes);
    let number = (u64::from_le_bytes(bytes) >> 11) as f64 / (1_u64 << 53) as f64;
    // SAFETY: the context is valid during the call.
    unsafe { ffi::sqlite3_result_double(context, number) }
}

unsafe extern "C" fn randomblob(context: Context, _: c_int, values: Arguments) {
    let call = FunctionCall { context, values };
    // SAFETY: the value is valid during the call.
    let length = unsafe { ffi::sqlite3_value_int64(call.value(0)) }.max(1);
    let Some(mut blob) = call.allocate(usize::try_from(length).unwrap_or(usize::MAX)) else {
        return;
    };
    super::inputs::fill_random(blob.bytes());
    let (start, free) = (blob.into_raw().cast(), Some(ffi::sqlite3_free as _));
    // SAFETY: SQLite takes ownership of the buffer, which came from its allocator.
    unsafe { ffi::sqlite3_result_blob64(context, start, length.unsigned_abs(), free) }
}

unsafe extern "C" fn instr(context: Context, _: c_int, values: Arguments) {
    let call = FunctionCall { context, values };
    let types = [call.type_of(0), call.type_of(1)];
    if types.contains(&ffi::SQLITE_NULL) {
        return;
    }
    match types.map(|kind| kind == ffi::SQLITE_BLOB) {
        [true, true] => call.result_int(functions::position_in_blob(call.blob(0), call.blob(1))),
        [false, false] => match (call.text(0), call.text(1)) {
            (Some(text), Some(needle)) => {
                call.result_int(functions::position_in_text(text, needle))
            }
            _ => call.out_of_memory(),
        },
        // The BLOB is compared as text. Convert duplicates, so that later readers still see a BLOB.
        [_, _] => {
            let (haystack, pattern) = (call.copy(0), call.copy(1));
            // SAFETY: the duplicates live until the end of this block.
            match unsafe { (text(haystack.0), text(pattern.0)) } {
                // In UTF-16 a one-byte BLOB converts to empty text. SQLite then matches the first
                // NUL, which may be the text's terminator.
                (Some(text), Some([])) if !call.blob(1).is_empty() => {
                    call.result_int(functions::position_in_text(&[text, &[0]].concat(), &[0]));
                }
                (Some(text), Some(needle)) => {
                    call.result_int(functions::position_in_text(text, needle));
                }
                _ => call.out_of_memory(),
            }
        }
    }
}

unsafe extern "C" fn replace(context: Context, _: c_int, values: Arguments) {
    let call = FunctionCall { context, values };
    let (Some(text), Some(pattern)) = (call.text(0), call.text(1)) else { return };
    // Like SQLite, treat a pattern that starts with NUL as empty and ignore the third argument.
    if pattern.first().is_none_or(|first| *first == 0) {
        return result_text(&call, text);
    }
    let Some(replacement) = call.text(2) else { return };
    let Some(mut buffer) = call.allocate(functions::replaced_length(text, pattern, replacement))
    else {
        return;
    };
    functions::replace(text, pattern, replacement, buffer.bytes());
    let length = buffer.bytes as u64;
    // SAFETY: the context is valid during the call, and SQLite frees the buffer that it allocated.
    unsafe {
        let free = Some(ffi::sqlite3_free as unsafe extern "C" fn(_));
        ffi::sqlite3_result_text64(context, buffer.into_raw().cast(), length, free, UTF8);
    }
}

unsafe extern "C" fn trim<const LEFT: bool, const RIGHT: bool>(
    context: Context,
    _: c_int,
    values: Arguments,
) {
    let call = FunctionCall { context, values };
    let (Some(text), Some(characters)) = (call.text(0), call.text(1)) else { return };
    let ends = TrimEnds { left: LEFT, right: RIGHT };
    result_text(&call, functions::trimmed(text, characters, ends));
}

/// Returns a text result, which SQLite copies.
fn result_text(call: &FunctionCall, text: &[u8]) {
    let (start, length) = (text.as_ptr().cast(), text.len() as u64);
    // SAFETY: the context is valid during the call, and `text` is valid while SQLite copies it.
    unsafe {
        ffi::sqlite3_result_text64(call.context, start, length, ffi::SQLITE_TRANSIENT(), UTF8)
    }
}

unsafe extern "C" fn unhex(context: Context, _: c_int, values: Arguments) {
    let call = FunctionCall { context, values };
    let (Some(text), Some(ignored)) = (call.text(0), call.text(1)) else { return };
    let Some(mut buffer) = call.allocate(text.len() / 2) else { return };
    let mut length = 0;
    let put = |byte| {
        if let Some(slot) = buffer.bytes().get_mut(length) {
            *slot = byte;
            length += 1;
        }
    };
    if functions::unhex(text, ignored, put).is_none() {
        return;
    }
    // SAFETY: the context is valid during the call, and SQLite frees the buffer that it allocated.
    unsafe {
        let free = Some(ffi::sqlite3_free as unsafe extern "C" fn(_));
        ffi::sqlite3_result_blob64(context, buffer.into_raw().cast(), length as u64, free);
    }
}
