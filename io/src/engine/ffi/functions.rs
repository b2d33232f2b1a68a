//! Functions of SQL in place of SQLite's own: see [`crate::engine::functions`], which computes them.

use std::ffi::{CStr, c_int};
use std::ptr;

use rusqlite::{Connection, Error, ffi};

use crate::engine::functions::{self, Ends};

type Function =
    unsafe extern "C" fn(*mut ffi::sqlite3_context, c_int, *mut *mut ffi::sqlite3_value);

/// Their names, how many values they take, and what is called. SQLite's own of the same name that take
/// another number of values stay.
const FUNCTIONS: [(&CStr, c_int, Function); 6] = [
    (c"instr", 2, instr),
    (c"replace", 3, replace),
    (c"trim", 2, trim::<true, true>),
    (c"ltrim", 2, trim::<true, false>),
    (c"rtrim", 2, trim::<false, true>),
    (c"unhex", 2, unhex),
];

/// As SQLite's own, they may stand wherever a schema has functions.
const FLAGS: c_int = ffi::SQLITE_UTF8 | ffi::SQLITE_DETERMINISTIC | ffi::SQLITE_INNOCUOUS;

/// The encoding of what they answer.
#[expect(clippy::cast_possible_truncation, reason = "it is 1")]
const UTF8: u8 = ffi::SQLITE_UTF8 as u8;

/// Has statements on `conn` call these.
pub(crate) fn install(conn: &Connection) -> rusqlite::Result<()> {
    FUNCTIONS
        .into_iter()
        .try_for_each(|(name, values, function)| create(conn, name, values, FLAGS, function))
}

fn create(
    conn: &Connection,
    name: &CStr,
    values: c_int,
    flags: c_int,
    function: Function,
) -> rusqlite::Result<()> {
    // SAFETY: the handle is open for as long as `conn` is borrowed; the name ends with a NUL, and the functions
    // live as long as the process and need nothing else.
    let rc = unsafe {
        ffi::sqlite3_create_function_v2(
            conn.handle(),
            name.as_ptr(),
            values,
            flags,
            ptr::null_mut(),
            Some(function),
            None,
            None,
            None,
        )
    };
    match rc {
        ffi::SQLITE_OK => Ok(()),
        rc => Err(Error::SqliteFailure(ffi::Error::new(rc), None)),
    }
}

/// The values of one call. SQLite lends them, and the context, for as long as the call lasts.
struct Call {
    context: *mut ffi::sqlite3_context,
    values: *mut *mut ffi::sqlite3_value,
}

/// A copy of a value, which may be read as another type than the value itself.
struct Copied(*mut ffi::sqlite3_value);

impl Drop for Copied {
    fn drop(&mut self) {
        // SAFETY: it came from `sqlite3_value_dup`, and may be null.
        unsafe { ffi::sqlite3_value_free(self.0) }
    }
}

impl Call {
    /// The value `at`, which must be less than the number with which the function is registered.
    fn value(&self, at: usize) -> *mut ffi::sqlite3_value {
        // SAFETY: SQLite gives as many values as the function takes.
        unsafe { *self.values.add(at) }
    }

    fn type_of(&self, at: usize) -> c_int {
        // SAFETY: the value is lent for the call.
        unsafe { ffi::sqlite3_value_type(self.value(at)) }
    }

    fn copy(&self, at: usize) -> Copied {
        // SAFETY: the value is lent for the call.
        Copied(unsafe { ffi::sqlite3_value_dup(self.value(at)) })
    }

    fn text(&self, at: usize) -> Option<&[u8]> {
        // SAFETY: the value is lent for the call, and nothing reads it as another type after this.
        unsafe { text(self.value(at)) }
    }

    fn blob(&self, at: usize) -> &[u8] {
        // SAFETY: as above.
        let (bytes, length) = unsafe {
            let bytes = ffi::sqlite3_value_blob(self.value(at)).cast::<u8>();
            (bytes, ffi::sqlite3_value_bytes(self.value(at)))
        };
        // SAFETY: SQLite says how many bytes are there.
        unsafe { slice(bytes, length) }
    }

    /// The answer is a number. That of a place in a value always fits.
    fn number(&self, number: usize) {
        // SAFETY: the context is that of this call.
        unsafe { ffi::sqlite3_result_int64(self.context, i64::try_from(number).unwrap_or(0)) }
    }

    fn out_of_memory(&self) {
        // SAFETY: as above.
        unsafe { ffi::sqlite3_result_error_nomem(self.context) }
    }

    /// Memory of SQLite's for an answer, which counts as what the transaction uses. `None`: there is none,
    /// or the answer would be too long, and that has been told.
    fn room(&self, bytes: usize) -> Option<Room> {
        // SAFETY: as above; -1 only asks.
        let longest = unsafe {
            let conn = ffi::sqlite3_context_db_handle(self.context);
            ffi::sqlite3_limit(conn, ffi::SQLITE_LIMIT_LENGTH, -1)
        };
        if usize::try_from(longest).is_ok_and(|longest| bytes > longest) {
            // SAFETY: as above.
            unsafe { ffi::sqlite3_result_error_toobig(self.context) };
            return None;
        }
        // SAFETY: it may be called at any time. One more, for nothing is given for none.
        let start = unsafe { ffi::sqlite3_malloc64(bytes as u64 + 1) }.cast::<u8>();
        if start.is_null() {
            self.out_of_memory();
            return None;
        }
        // SAFETY: so many bytes are there.
        unsafe { ptr::write_bytes(start, 0, bytes + 1) };
        Some(Room { start, bytes })
    }
}

/// Memory of SQLite's, filled with zeros at first.
struct Room {
    start: *mut u8,
    bytes: usize,
}

impl Room {
    fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: so many bytes are there, are initialised, and are this one's alone.
        unsafe { std::slice::from_raw_parts_mut(self.start, self.bytes) }
    }

    /// Gives it to SQLite.
    fn leave(self) -> *mut u8 {
        let start = self.start;
        std::mem::forget(self);
        start
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        // SAFETY: it came from SQLite's allocator, and nobody else has it.
        unsafe { ffi::sqlite3_free(self.start.cast()) }
    }
}

/// A value as text; `None` for NULL, or without memory.
///
/// # Safety
/// The value must be there for as long as the text is used, and not be read as another type.
unsafe fn text<'v>(value: *mut ffi::sqlite3_value) -> Option<&'v [u8]> {
    // SAFETY: the value is there. The length is that of the text once it is one.
    unsafe {
        let bytes = ffi::sqlite3_value_text(value);
        (!bytes.is_null()).then(|| slice(bytes, ffi::sqlite3_value_bytes(value)))
    }
}

/// # Safety
/// So many bytes must be there for as long as they are used, unless there are none.
unsafe fn slice<'v>(bytes: *const u8, length: c_int) -> &'v [u8] {
    match usize::try_from(length) {
        // SAFETY: by the contract of this function.
        Ok(length) if length > 0 && !bytes.is_null() => unsafe {
            std::slice::from_raw_parts(bytes, length)
        },
        _ => &[],
    }
}

unsafe extern "C" fn instr(
    context: *mut ffi::sqlite3_context,
    _: c_int,
    values: *mut *mut ffi::sqlite3_value,
) {
    let call = Call { context, values };
    let types = [call.type_of(0), call.type_of(1)];
    if types.contains(&ffi::SQLITE_NULL) {
        return;
    }
    match types.map(|of| of == ffi::SQLITE_BLOB) {
        [true, true] => call.number(functions::position_in_blob(call.blob(0), call.blob(1))),
        [false, false] => match (call.text(0), call.text(1)) {
            (Some(text), Some(needle)) => call.number(functions::position_in_text(text, needle)),
            _ => call.out_of_memory(),
        },
        // The BLOB is taken for text, and must not become one for whoever reads it next.
        [_, _] => {
            let (whole, part) = (call.copy(0), call.copy(1));
            // SAFETY: the copies are there until the end of the block.
            match unsafe { (text(whole.0), text(part.0)) } {
                // One byte is no character where text is UTF-16. SQLite looks for it to the first NUL, or to
                // the one behind the text.
                (Some(text), Some([])) if !call.blob(1).is_empty() => {
                    call.number(functions::position_in_text(&[text, &[0]].concat(), &[0]));
                }
                (Some(text), Some(needle)) => {
                    call.number(functions::position_in_text(text, needle));
                }
                _ => call.out_of_memory(),
            }
        }
    }
}

unsafe extern "C" fn replace(
    context: *mut ffi::sqlite3_context,
    _: c_int,
    values: *mut *mut ffi::sqlite3_value,
) {
    let call = Call { context, values };
    let (Some(text), Some(pattern)) = (call.text(0), call.text(1)) else { return };
    // As SQLite has it, one that begins with a NUL is empty, and then nobody asks for the third.
    if pattern.first().is_none_or(|first| *first == 0) {
        return answer_text(&call, text);
    }
    let Some(by) = call.text(2) else { return };
    let Some(mut room) = call.room(functions::replaced_length(text, pattern, by)) else { return };
    functions::replace(text, pattern, by, room.bytes());
    let length = room.bytes as u64;
    // SAFETY: the context is that of this call. SQLite frees what it has given.
    unsafe {
        let free = Some(ffi::sqlite3_free as unsafe extern "C" fn(_));
        ffi::sqlite3_result_text64(context, room.leave().cast(), length, free, UTF8);
    }
}

unsafe extern "C" fn trim<const LEFT: bool, const RIGHT: bool>(
    context: *mut ffi::sqlite3_context,
    _: c_int,
    values: *mut *mut ffi::sqlite3_value,
) {
    let call = Call { context, values };
    let (Some(text), Some(characters)) = (call.text(0), call.text(1)) else { return };
    let ends = Ends { left: LEFT, right: RIGHT };
    answer_text(&call, functions::trimmed(text, characters, ends));
}

/// The answer is a part of a value, which SQLite copies.
fn answer_text(call: &Call, text: &[u8]) {
    // SAFETY: the context is that of this call, and the text is there while it is copied.
    unsafe {
        ffi::sqlite3_result_text64(
            call.context,
            text.as_ptr().cast(),
            text.len() as u64,
            ffi::SQLITE_TRANSIENT(),
            UTF8,
        );
    }
}

unsafe extern "C" fn unhex(
    context: *mut ffi::sqlite3_context,
    _: c_int,
    values: *mut *mut ffi::sqlite3_value,
) {
    let call = Call { context, values };
    let (Some(text), Some(between)) = (call.text(0), call.text(1)) else { return };
    let Some(mut room) = call.room(text.len() / 2) else { return };
    let mut length = 0;
    let put = |byte| {
        if let Some(place) = room.bytes().get_mut(length) {
            *place = byte;
            length += 1;
        }
    };
    if functions::unhex(text, between, put).is_none() {
        return;
    }
    // SAFETY: the context is that of this call. SQLite frees what it has given.
    unsafe {
        let free = Some(ffi::sqlite3_free as unsafe extern "C" fn(_));
        ffi::sqlite3_result_blob64(context, room.leave().cast(), length as u64, free);
    }
}
