use bytes::BytesMut;
use proptest::prelude::*;

use super::*;
use crate::error::Code;

fn round_trip(value: &Value, of: Type, is_binary: bool) -> Result<Value, Code> {
    let mut bytes = BytesMut::new();
    encode(value, ("c", of), is_binary, &mut bytes).map_err(|it| it.code)?;
    Input { of, is_inferred: false }.decode(&bytes, is_binary).map_err(|it| it.code)
}

fn text(text: &str) -> Value {
    Value::Text(text.to_owned())
}

proptest! {
    #[test]
    fn numbers_keep_their_value(integer: i64, real in proptest::num::f64::ANY, is_binary: bool) {
        for of in [Type::Int8, Type::Numeric] {
            prop_assert_eq!(round_trip(&Value::Integer(integer), of, is_binary), Ok(Value::Integer(integer)));
        }
        prop_assume!(!real.is_nan());
        prop_assert_eq!(round_trip(&Value::Real(real), Type::Float8, is_binary), Ok(Value::Real(real)));
        let nearest = match round_trip(&Value::Real(real), Type::Numeric, is_binary) {
            Ok(Value::Integer(it)) => it as f64,
            Ok(Value::Real(it)) => it,
            other => panic!("{other:?}"),
        };
        prop_assert_eq!(nearest, real);
    }

    #[test]
    fn any_bytes_are_a_value_or_an_error(bytes: Vec<u8>, text: String, at in 0..TYPES.len()) {
        let input = Input { of: TYPES[at].2, is_inferred: false };
        for result in [input.decode(&bytes, true), input.decode(&bytes, false), input.text(&text)] {
            prop_assert!(result.err().is_none_or(|it| it.code.0.starts_with("22")));
        }
    }
}

#[test]
fn each_type_is_at_its_place_in_the_table() {
    assert!(TYPES.iter().all(|(_, _, it)| it.entry().2 == *it));
}

#[test]
fn value_that_a_type_would_change_does_not_fit() {
    for (of, value) in [
        (Type::Int8, Value::Real(2.0)),
        (Type::Int8, text("1")),
        (Type::Float8, Value::Integer((1 << 53) + 1)),
        (Type::Bool, Value::Integer(2)),
        (Type::Text, Value::Integer(1)),
        (Type::Text, text("a\0b")),
        (Type::Text, Value::RawText(vec![0xff])),
        (Type::Bytea, text("a")),
        (Type::Date, text("2026-12-31 10:00:00")),
        (Type::Timestamp, text("2026-12-31 10:00:00.123456789")),
        (Type::Timestamp, Value::Integer(1_700_000_000)),
        (Type::Uuid, text("12")),
    ] {
        for is_binary in [false, true] {
            assert_eq!(round_trip(&value, of, is_binary), Err(Code::TYPE_MISMATCH), "{value:?}");
        }
    }
}

#[test]
fn times_are_stored_as_sqlite_writes_them() {
    for (of, is_inferred, sent, stored) in [
        (Type::Timestamp, false, "2026-12-31T23:00:00.5", "2026-12-31 23:00:00.500"),
        (Type::Timestamp, true, "2026-12-31 23:00:00-05", "2026-12-31 23:00:00"),
        (Type::Timestamptz, true, "2026-12-31 23:00:00-05:30", "2027-01-01 04:30:00"),
        (Type::Timestamptz, true, "2026-12-31T23:00:00.000Z", "2026-12-31 23:00:00"),
        (Type::Timestamp, true, "2026-12-31T23:00", "2026-12-31T23:00"),
        (Type::Date, true, "0999-12-31 +01", "0999-12-31"),
        (Type::Time, false, "23:59:59.000001", "23:59:59.000001"),
    ] {
        assert_eq!(Input { of, is_inferred }.text(sent), Ok(text(stored)), "{sent}");
        if !stored.contains('T') {
            assert_eq!(
                [true, false].map(|it| round_trip(&text(stored), of, it)),
                [Ok(text(stored)), Ok(text(stored))]
            );
        }
    }
}

#[test]
fn decimal_is_refused_if_a_double_would_round_it() {
    let read =
        |text| Input { of: Type::Numeric, is_inferred: false }.text(text).map_err(|it| it.code);
    assert_eq!(read("19.990"), Ok(Value::Real(19.99)));
    assert_eq!(
        read("0.1000000000000000055511151231257827021181583404541015625"),
        Ok(Value::Real(0.1))
    );
    for text in ["0.12345678901234567890", "9223372036854775809", "1e999", "1e-999", "NaN"] {
        assert_eq!(read(text), Err(Code::OUT_OF_RANGE), "{text}");
    }
}
