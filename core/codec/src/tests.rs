use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

#[derive(PartialEq, Debug, Serialize, Deserialize)]
enum Shape {
    Unit,
    Newtype(Option<i64>),
    Tuple(bool, f64),
    Named { text: String, map: BTreeMap<u8, u128> },
}

#[test]
fn the_bytes_never_change() {
    let named = Shape::Named { text: "é".into(), map: [(200, 300)].into() };
    let value = vec![Shape::Unit, Shape::Newtype(Some(-2)), Shape::Tuple(true, 2.0), named];
    let bytes =
        b"\x04\x00\x01\x01\x03\x02\x01\0\0\0\0\0\0\0\x40\x03\x03\x02\xc3\xa9\x01\xc8\xac\x02";
    assert_eq!(encode(&value), bytes);
    assert_eq!(decode(bytes), Ok(value));
    for length in 0..bytes.len() {
        assert_eq!(take::<Vec<Shape>>(&bytes[..length]), Err(Error::UnexpectedEnd));
    }
}

#[test]
fn unknown_missing_and_trailing_parts_are_errors() {
    assert!(decode::<Shape>(&[3, 0b11, 0, 0]).is_ok());
    for bytes in [&[4][..], &[3, 0b111, 0, 0], &[3, 0b10, 0], &[3, 0b01, 0], &[0, 0]] {
        assert!(decode::<Shape>(bytes).is_err(), "{bytes:?}");
    }
}

macro_rules! sparse {
    ($($field:ident)*) => {
        #[derive(PartialEq, Debug, Serialize, Deserialize)]
        struct Sparse {
            $(#[serde(default, skip_serializing_if = "is_default")] $field: u8,)*
        }

        fn sparse([$($field),*]: [u8; 9]) -> Sparse {
            Sparse { $($field),* }
        }
    };
}

// The mask takes one or two bytes.
sparse!(a b c d e f g h i);

proptest! {
    #[test]
    fn any_fields_can_be_omitted(values in prop::collection::vec(prop::array::uniform9(0..3_u8), 0..4)) {
        let values = Vec::from_iter(values.into_iter().map(sparse));
        let bytes = encode(&values);
        prop_assert_eq!(encoded_len(&values), bytes.len());
        prop_assert_eq!(decode(&bytes), Ok(values));
    }
}
