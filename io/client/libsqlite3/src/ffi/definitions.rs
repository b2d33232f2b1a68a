//! The exported functions that define functions, collations and modules, and the calls of such functions.
//!
//! A definition is made on the stand-in, which owns the program's pointers, and is noted for the server.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_uint};
use std::ptr::null_mut;

use quorate_sql::Value;
use quorate_sql::application::{Function, Operand};

use super::Opaque;
use super::process::{is_remote, with_db};
use super::statements::utf16;
use super::system::{Db, DbPtr, Scratch, Stmt, StmtPtr, TRANSIENT, UTF8, read_value};
use super::unsupported::refuse;
use crate::error::{Error, Result, code};
use crate::functions::Additions;
use crate::text::quoted;

/// The bits of a function's flags that choose its text encoding.
const ENCODING: c_uint = 0xff;

/// # Safety
/// `name` must be null or end with NUL.
pub(super) unsafe fn name8(name: *const c_char) -> Option<String> {
    // SAFETY: guaranteed by the caller.
    (!name.is_null()).then(|| unsafe { CStr::from_ptr(name) }.to_string_lossy().into_owned())
}

/// # Safety
/// As for [`name8`].
unsafe fn name16(name: *const u16) -> Option<String> {
    // SAFETY: guaranteed by the caller.
    unsafe { utf16(name, -1) }
}

/// Exports functions that call the system's, and then `note` if that has succeeded. The system's may call a
/// destructor of the program, so it runs first.
macro_rules! definitions {
    ($(fn $name:ident($read:ident: $text:ty $(, $argument:ident: $type:ty)*) => $note:expr;)*) => {$(replace! {
        fn $name(db: DbPtr, name: $text $(, $argument: $type)*) -> c_int {
            is_remote(db).then_some(())?;
            let code = system!($name(db => DbPtr, name => $text $(, $argument => $type)*) -> c_int);
            if code != code::OK {
                return Some(code);
            }
            let Some(name) = $read(name) else { return Some(code) };
            let noted = with_db(db, |it| $note(it.remote.additions_mut(), name.to_ascii_lowercase()));
            Some(noted.map_or(code::MISUSE, |()| code))
        }
    })*};
}

fn function(
    arity: c_int,
    flags: c_uint,
    scalar: Opaque,
    step: Opaque,
) -> impl FnOnce(&mut Additions, String) {
    move |additions, name| {
        let (arity, flags, is_aggregate) =
            (u16::try_from(arity).ok(), flags & !ENCODING, !step.is_null());
        // A deleted function hides a built-in one. The stand-in then gives SQLite's error for each call.
        let call = || {
            format!(
                "SELECT {}({})",
                quoted(&name),
                vec!["NULL"; arity.map_or(1, usize::from)].join(",")
            )
        };
        let is_built_in = || Scratch::open(":memory:").is_ok_and(|it| it.prepare(&call()).is_ok());
        let is_defined = is_aggregate || !scalar.is_null() || is_built_in();
        additions.set_function(
            Function { name, arity, flags, is_aggregate, is_fallback: false },
            is_defined,
        );
    }
}

fn collation(compare: Opaque) -> impl FnOnce(&mut Additions, String) {
    move |additions, name| additions.set_collation(name, !compare.is_null())
}

fn module(methods: Opaque) -> impl FnOnce(&mut Additions, String) {
    move |additions, name| additions.set_module(name, !methods.is_null())
}

definitions! {
    fn sqlite3_create_function(
        name8: *const c_char, arity: c_int, flags: c_uint, data: Opaque, call: Opaque, step: Opaque, end: Opaque
    ) => function(arity, flags, call, step);
    fn sqlite3_create_function16(
        name16: *const u16, arity: c_int, flags: c_uint, data: Opaque, call: Opaque, step: Opaque, end: Opaque
    ) => function(arity, flags, call, step);
    fn sqlite3_create_function_v2(
        name8: *const c_char, arity: c_int, flags: c_uint, data: Opaque, call: Opaque, step: Opaque, end: Opaque,
        destroy: Opaque
    ) => function(arity, flags, call, step);
    fn sqlite3_create_window_function(
        name8: *const c_char, arity: c_int, flags: c_uint, data: Opaque, step: Opaque, end: Opaque,
        value: Opaque, inverse: Opaque, destroy: Opaque
    ) => function(arity, flags, null_mut(), step);
    fn sqlite3_create_collation(name8: *const c_char, encoding: c_int, data: Opaque, compare: Opaque)
        => collation(compare);
    fn sqlite3_create_collation16(name16: *const u16, encoding: c_int, data: Opaque, compare: Opaque)
        => collation(compare);
    fn sqlite3_create_collation_v2(
        name8: *const c_char, encoding: c_int, data: Opaque, compare: Opaque, destroy: Opaque
    ) => collation(compare);
    fn sqlite3_create_module(name8: *const c_char, methods: Opaque, data: Opaque) => module(methods);
    fn sqlite3_create_module_v2(name8: *const c_char, methods: Opaque, data: Opaque, destroy: Opaque)
        => module(methods);
}

replace! {
    fn sqlite3_drop_modules(db: DbPtr, keep: Opaque) -> c_int {
        refuse(db, "sqlite3_drop_modules")
    }
    fn sqlite3_value_frombind(value: Opaque) -> c_int {
        HAS_ASKED_FOR_ORIGIN.set(true);
        None
    }
}

thread_local! {
    /// Whether a function has asked if an argument is a bound parameter, which the server does not say.
    static HAS_ASKED_FOR_ORIGIN: Cell<bool> = const { Cell::new(false) };
}

/// The only table that a statement of the stand-in reads.
pub(super) const ROWS: &str = "quorate_rows";
const FRAME: &CStr = c"quorate_frame";

/// The arguments and the result of one call.
#[derive(Default)]
struct Frame {
    rows: Vec<Vec<Operand>>,
    result: Cell<Option<Result<Operand>>>,
}

/// A statement of the stand-in that calls one of the program's functions. That thus gets SQLite's own
/// context and values.
pub(crate) struct Invocation {
    /// Dropped before the frame, to which it points.
    stmt: Stmt,
    frame: Box<Frame>,
}

impl Invocation {
    pub(crate) fn prepare(db: &Db, function: &Function, width: u16) -> Result<Self> {
        let row = if function.is_aggregate { "i" } else { "0" };
        let arguments =
            Vec::from_iter((0..width).map(|at| format!("quorate_argument(?2, {row}, {at})")));
        let mut sql = format!(
            "SELECT quorate_result(?2, {}({}))",
            quoted(&function.name),
            arguments.join(",")
        );
        if function.is_aggregate {
            let numbers = format!("SELECT 0 UNION ALL SELECT i + 1 FROM {ROWS} WHERE i < ?1");
            sql = format!("WITH RECURSIVE {ROWS}(i) AS ({numbers}) {sql} FROM {ROWS} WHERE i < ?1");
        }
        Ok(Self { stmt: db.prepare(&sql)?, frame: Box::default() })
    }

    /// Sets the arguments, and returns the statement to run.
    pub(crate) fn start(&mut self, rows: Vec<Vec<Operand>>) -> Result<StmtPtr> {
        self.stmt.bind(&[Value::Integer(rows.len().try_into().unwrap_or(i64::MAX))])?;
        HAS_ASKED_FOR_ORIGIN.set(false);
        *self.frame = Frame { rows, result: Cell::new(None) };
        // SAFETY: the frame outlives the statement, and the name is static.
        unsafe {
            system!(sqlite3_bind_pointer(
                self.stmt.as_ptr() => StmtPtr, 2 => c_int, (&raw const *self.frame).cast() => *const u8,
                FRAME.as_ptr() => *const c_char, null_mut() => Opaque
            ) -> c_int);
        }
        Ok(self.stmt.as_ptr())
    }

    /// The outcome of the call, once the statement has run.
    pub(crate) fn finish(&self) -> Result<Operand> {
        self.stmt.expect(self.stmt.reset(), code::OK)?;
        match self.frame.result.take() {
            _ if HAS_ASKED_FOR_ORIGIN.get() => Err(Error::unsupported("sqlite3_value_frombind")),
            Some(Ok(Operand { value: Value::Null, subtype: b'p' })) => {
                Err(Error::unsupported("a function that returns a pointer"))
            }
            Some(result) => result,
            None => Err(Error::new(code::ERROR, "a function has no result")),
        }
    }
}

/// Defines the functions that an [`Invocation`] uses.
pub(super) fn install(db: &Db) -> std::result::Result<(), c_int> {
    const SUBTYPE: c_int = 0x10_0000;
    const RESULT_SUBTYPE: c_int = 0x100_0000;
    db.define("quorate_argument", 3, RESULT_SUBTYPE, argument)?;
    db.define("quorate_result", 2, SUBTYPE, result)
}

/// # Safety
/// `value` must be an argument of a running function.
unsafe fn frame<'a>(value: Opaque) -> Option<&'a Frame> {
    // SAFETY: only a live frame is bound under this name.
    unsafe {
        system!(sqlite3_value_pointer(value => Opaque, FRAME.as_ptr() => *const c_char) -> Opaque)
            .cast::<Frame>()
            .as_ref()
    }
}

unsafe extern "C" fn argument(context: Opaque, _: c_int, values: *const Opaque) {
    // SAFETY: SQLite passes three values, and copies the given number of bytes.
    unsafe {
        let [row, at] = [1, 2]
            .map(|at| system!(sqlite3_value_int(*values.add(at) => Opaque) -> c_uint) as usize);
        let Some(Operand { value, subtype }) =
            frame(*values).and_then(|it| it.rows.get(row)?.get(at))
        else {
            return;
        };
        let text = |it: &[u8]| {
            system!(sqlite3_result_text64(
                context => Opaque, it.as_ptr() => *const u8, it.len() as u64 => u64, TRANSIENT => isize, UTF8 => u8
            ));
        };
        match value {
            Value::Null => {}
            Value::Integer(it) => system!(sqlite3_result_int64(context => Opaque, *it => i64)),
            Value::Real(it) => system!(sqlite3_result_double(context => Opaque, *it => f64)),
            Value::Text(it) => text(it.as_bytes()),
            Value::RawText(it) => text(it),
            Value::Blob(it) => system!(sqlite3_result_blob64(
                context => Opaque, it.as_ptr() => *const u8, it.len() as u64 => u64, TRANSIENT => isize
            )),
        }
        if *subtype != 0 {
            system!(sqlite3_result_subtype(context => Opaque, (*subtype).into() => c_uint));
        }
    }
}

unsafe extern "C" fn result(_: Opaque, _: c_int, values: *const Opaque) {
    // SAFETY: SQLite passes two values.
    unsafe {
        let (Some(frame), value) = (frame(*values), *values.add(1)) else { return };
        let subtype = system!(sqlite3_value_subtype(value => Opaque) -> c_uint).to_le_bytes()[0];
        frame.result.set(Some(read_value(value).map(|value| Operand { value, subtype })));
    }
}
