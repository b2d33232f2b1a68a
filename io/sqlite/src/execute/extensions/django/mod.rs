//! The functions that Django's SQLite backend defines in its own process, where a server cannot
//! call them. `rand` is with the other [random functions](crate::ffi::functions), and SQLite
//! has `sign` and the remaining math functions.

mod arithmetic;
mod calendar;
mod moment;
mod text;
mod variance;
mod zone;

use rusqlite::functions::Context;
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Connection, Result};

use super::{FLAGS, Function, call, function_error};

/// Name, argument count and implementation of the functions that are NULL if any argument is.
const STRICT: [(&str, i32, Function); 17] = [
    ("bitxor", 2, |call| Ok((call.get::<i64>(0)? ^ call.get::<i64>(1)?).into())),
    ("cot", 1, |call| arithmetic::divide(1.0, libm::tan(call.get(0)?))),
    ("django_date_extract", 2, calendar::extract),
    ("django_format_dtdelta", 3, arithmetic::combine),
    ("django_time_diff", 2, arithmetic::time_diff),
    ("django_time_extract", 2, calendar::time_extract),
    ("django_timestamp_diff", 2, arithmetic::timestamp_diff),
    ("lpad", 3, text::pad::<true>),
    ("md5", 1, text::digest::<md5::Md5>),
    ("repeat", 2, text::repeat),
    ("reverse", 1, text::reverse),
    ("rpad", 3, text::pad::<false>),
    ("sha1", 1, text::sha1),
    ("sha224", 1, text::digest::<sha2::Sha224>),
    ("sha256", 1, text::digest::<sha2::Sha256>),
    ("sha384", 1, text::digest::<sha2::Sha384>),
    ("sha512", 1, text::digest::<sha2::Sha512>),
];

/// The functions whose last two arguments are time zones, which may be NULL.
const ZONED: [(&str, i32, Function); 6] = [
    ("django_date_trunc", 4, calendar::date_trunc),
    ("django_datetime_cast_date", 3, calendar::cast_date),
    ("django_datetime_cast_time", 3, calendar::cast_time),
    ("django_datetime_extract", 4, calendar::extract),
    ("django_datetime_trunc", 4, calendar::datetime_trunc),
    ("django_time_trunc", 4, calendar::time_trunc),
];

pub(super) fn install(conn: &Connection) -> Result<()> {
    for (functions, zones) in [(&STRICT[..], 0), (&ZONED[..], 2)] {
        for &(name, arguments, function) in functions {
            let checked = move |context: &Context<'_>| {
                if (0..context.len() - zones).any(|at| context.get_raw(at) == ValueRef::Null) {
                    return Ok(Value::Null);
                }
                function(context).map_err(|error| match error {
                    rusqlite::Error::SqliteFailure(..) => error,
                    _ => function_error(format!("{name}: {error}")),
                })
            };
            conn.create_scalar_function(name, arguments, FLAGS, move |it| call(checked, it))?;
        }
    }
    variance::install(conn)
}

/// An argument that must be valid text.
fn text_at<'c>(context: &'c Context<'_>, at: usize) -> Result<&'c str> {
    let text = context.get_raw(at).as_str();
    text.map_err(|_| function_error(format!("argument {} must be text", at + 1)))
}
