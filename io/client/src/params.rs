//! Conversion of Rust values to statement parameters.

use quorate_sql::{Statement, Value};

/// A value that can be bound to a statement parameter.
pub trait ToValue: Sync {
    /// Converts `self` to a SQLite value.
    fn to_value(&self) -> Value;
}

macro_rules! to_value {
    ($($($of:ty),+ => $convert:expr;)*) => {$($(
        impl ToValue for $of {
            fn to_value(&self) -> Value {
                let convert: fn(&Self) -> Value = $convert;
                convert(self)
            }
        }
    )+)*};
}

to_value! {
    i8, i16, i32, u8, u16, u32, bool => |n| Value::Integer(i64::from(*n));
    i64 => |n| Value::Integer(*n);
    f32 => |n| Value::Real(f64::from(*n));
    f64 => |n| Value::Real(*n);
    str, String => |text| Value::Text(text.to_owned());
    [u8], Vec<u8> => |bytes| Value::Blob(bytes.to_vec());
    Value => Value::clone;
}

impl<T: ToValue> ToValue for Option<T> {
    fn to_value(&self) -> Value {
        self.as_ref().map_or(Value::Null, ToValue::to_value)
    }
}

impl<T: ToValue + ?Sized> ToValue for &T {
    fn to_value(&self) -> Value {
        (**self).to_value()
    }
}

/// The parameters of a statement: `()` for none, a tuple or an array for positional parameters
/// (`?`), or a slice of pairs for named parameters (`:name`).
pub trait Params {
    /// Builds a statement from `sql` and these parameters.
    fn statement(self, sql: &str) -> Statement;
}

impl Params for () {
    fn statement(self, sql: &str) -> Statement {
        Statement::new(sql)
    }
}

impl<T: ToValue, const N: usize> Params for [T; N] {
    fn statement(self, sql: &str) -> Statement {
        Statement::with(sql, self.iter().map(ToValue::to_value).collect::<Vec<_>>())
    }
}

impl Params for Vec<Value> {
    fn statement(self, sql: &str) -> Statement {
        Statement::with(sql, self)
    }
}

impl Params for &[(&str, &dyn ToValue)] {
    fn statement(self, sql: &str) -> Statement {
        let named = self.iter().map(|(name, value)| ((*name).to_owned(), value.to_value()));
        Statement { sql: sql.to_owned(), named: named.collect(), ..Statement::default() }
    }
}

impl<const N: usize> Params for &[(&str, &dyn ToValue); N] {
    fn statement(self, sql: &str) -> Statement {
        self.as_slice().statement(sql)
    }
}

macro_rules! tuples {
    ($(($($of:ident $at:tt),+))*) => {$(
        impl<$($of: ToValue),+> Params for ($($of,)+) {
            fn statement(self, sql: &str) -> Statement {
                Statement::with(sql, vec![$(self.$at.to_value()),+])
            }
        }
    )*};
}

for_tuples!(tuples);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_converted_in_order() {
        let statement = (1, "two", None::<i64>, 4.5, vec![5_u8]).statement("?");
        let expected = [
            Value::Integer(1),
            Value::Text("two".to_owned()),
            Value::Null,
            Value::Real(4.5),
            Value::Blob(vec![5]),
        ];
        assert_eq!(statement.args, expected);
        let statement = (&[(":a", &1_i64 as &dyn ToValue), ("b", &"x")]).statement(":a");
        assert_eq!(statement.named[1], ("b".to_owned(), Value::Text("x".to_owned())));
        assert_eq!([1_i64, 2].statement("").args.len(), 2);
        assert!(().statement("SELECT 1").args.is_empty());
    }

    /// A web handler holds the parameters across an await point, so they must be `Send`.
    #[test]
    fn future_holding_named_parameters_is_send() {
        let is_send = |_: &dyn Send| {};
        is_send(&async {
            let id = 7;
            let params: &[(&str, &dyn ToValue)] = &[(":id", &id)];
            tokio::task::yield_now().await;
            params.statement(":id")
        });
    }
}
