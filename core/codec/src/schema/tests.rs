use super::*;
use crate::is_default;

/// Nests a type where a tracer could overlook it.
type Nested<T> = Result<u8, Vec<Result<String, Option<T>>>>;

macro_rules! roots {
    ($($fields:tt)*) => {{
        #[derive(Serialize, Deserialize)]
        struct Vote { $($fields)* }
        Roots::default().with::<Nested<Vote>>("vote")
    }};
}

fn released() -> Schema {
    Schema::parse(&roots!(term: u64, index: u64).schema.to_json())
}

#[test]
fn only_a_new_version_may_add_a_field() {
    assert_eq!(roots!(term: u64, index: u64).compare(&released(), false), Ok(()));
    let new = roots!(term: u64, index: u64, #[serde(default, skip_serializing_if = "is_default")] zone: u8);
    assert_eq!(new.compare(&released(), true), Ok(()));
    assert_eq!(
        new.compare(&released(), false).unwrap_err(),
        "vote.Err.Err.zone needs a new cluster version"
    );
}

#[test]
fn incompatible_changes_are_found() {
    for (changed, problem) in [
        (roots!(epoch: u64, index: u64), "term was renamed"),
        (roots!(index: u64, term: u64), "term was renamed, moved"),
        (roots!(term: u64), "index was renamed, moved or removed"),
        (roots!(term: u64, index: i64), "index has changed its type"),
        (roots!(term: u64, index: u64, zone: Option<u8>), "not omitted"),
        (roots!(term: u64, index: u64, #[serde(default)] zone: u8), "not omitted"),
    ] {
        let found = changed.compare(&released(), true).unwrap_err();
        assert!(found.contains(problem), "{found}");
    }
}

#[test]
fn bytes_with_a_later_field_or_variant_do_not_fit() {
    assert_eq!(released().check("vote", &[1, 1, 1, 1, 0b011, 7, 8]), Ok(()));
    assert_eq!(
        released().check("vote", &[1, 1, 1, 1, 0b111, 7, 8, 9]).unwrap_err(),
        "vote.Err.Err"
    );
    assert_eq!(released().check("vote", &[1, 1, 2]).unwrap_err(), "vote.Err");
}
