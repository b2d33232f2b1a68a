//! Matches the fields of a file with the columns of a table, and converts their values.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use quorate_node::sql::Value;

use super::numbers::{Number, NumberFormat};
use super::options::ImportOptions;
use super::record::{Spelling, is_same_name, shown};
use crate::commands::script::literals::parse_blob_literal;

/// The values that a column is meant for, according to its declared type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ColumnKind {
    Integer,
    Real,
    /// A number whose digits matter.
    Decimal,
    Boolean,
    /// ISO 8601 text, a Unix time or a Julian day, which SQLite's functions read.
    Date,
    Text,
    /// A BLOB or any other value.
    Untyped,
    /// A type that SQLite does not know, such as `UUID` or `JSON`.
    Other,
}

impl ColumnKind {
    /// Follows SQLite's rules for affinity, and subdivides `NUMERIC`.
    pub(crate) fn of(declared: &str) -> Self {
        let declared = declared.to_ascii_uppercase();
        let has = |parts: &[&str]| parts.iter().any(|part| declared.contains(part));
        match declared.as_str() {
            _ if has(&["POINT", "INTERVAL"]) => Self::Other,
            _ if has(&["INT"]) => Self::Integer,
            _ if has(&["CHAR", "CLOB", "TEXT"]) => Self::Text,
            "" | "ANY" => Self::Untyped,
            _ if has(&["BLOB"]) => Self::Untyped,
            _ if has(&["REAL", "FLOA", "DOUB"]) => Self::Real,
            _ if has(&["NUMERIC", "NUMBER", "DECIMAL", "MONEY"]) => Self::Decimal,
            _ if has(&["BOOL"]) => Self::Boolean,
            _ if has(&["DATE", "TIMESTAMP"]) => Self::Date,
            _ => Self::Other,
        }
    }

    /// Whether an import without `--mixed-types` accepts this stored value.
    pub(crate) fn fits(self, value: &Value) -> bool {
        match (self, value) {
            (Self::Untyped | Self::Other, _) | (_, Value::Null) => true,
            (_, Value::Blob(_)) => false,
            // A smaller number is a year, a day and month, or the serial number of a spreadsheet.
            (Self::Date, Value::Integer(integer)) => {
                *integer == 0 || integer.unsigned_abs() >= 1_000_000
            }
            (Self::Date, Value::Real(real)) => real.abs() >= 1e6,
            (Self::Text, _)
            | (_, Value::Integer(_))
            | (Self::Real | Self::Decimal, Value::Real(_)) => true,
            (Self::Date, Value::Text(text)) => is_iso_date(text),
            _ => false,
        }
    }
}

/// A column that takes values.
#[derive(Clone, Debug)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) kind: ColumnKind,
    pub(super) is_required: bool,
    /// Whether it is part of the primary key.
    pub(super) is_key: bool,
}

impl Column {
    /// Converts a field.
    ///
    /// # Errors
    /// The value does not fit. The message names the column, and any option that would help.
    pub(super) fn value(
        &self,
        (text, spelling): (&str, Spelling),
        options: &ImportOptions,
    ) -> Result<Value, String> {
        use ColumnKind::{Boolean, Date, Decimal, Integer, Other, Real, Text, Untyped};
        let numbers =
            if spelling == Spelling::Number { NumberFormat::PLAIN } else { options.numbers() };
        let as_text = || Value::Text(text.to_owned());
        let is_sqlite3 = options.sqlite3.is_some() && !options.create;
        let fitting = match (self.kind, spelling) {
            (_, Spelling::Null) => Some(Value::Null),
            (kind, Spelling::Base64) => {
                let bytes = STANDARD_NO_PAD.decode(text.trim_end_matches('='));
                let blob =
                    Value::Blob(bytes.map_err(|_| format!("{} is not base64", shown(text)))?);
                (kind.fits(&blob) || options.mixed_types).then_some(blob)
            }
            (Text | Untyped, Spelling::Plain)
                if text.is_empty() && (is_sqlite3 || self.is_required) =>
            {
                Some(as_text())
            }
            (_, Spelling::Plain) if text.is_empty() => Some(Value::Null),
            (Text, Spelling::Plain) if options.mixed_types => {
                Some(parse_blob_literal(text).map_or_else(as_text, Value::Blob))
            }
            // SQLite turns such text into a number, as `123e4567` into an infinity.
            (Other, Spelling::Plain | Spelling::Text) if NumberFormat::PLAIN.is_code(text) => None,
            (Text, _) | (Untyped | Other, Spelling::Text) => Some(as_text()),
            (Untyped, Spelling::Plain) if is_sqlite3 => Some(as_text()),
            (Untyped | Other, _) => Some(untyped_value(text, spelling, numbers)),
            (_, Spelling::Text) if options.mixed_types => Some(as_text()),
            _ if text.trim().is_empty() => Some(Value::Null),
            (Integer, Spelling::Number) if text.contains(['e', 'E']) => {
                let plain = text.parse().ok().filter(|real: &f64| real.abs() < 1e15);
                plain.and_then(|real| real.to_string().parse().ok()).map(Value::Integer)
            }
            (Integer | Boolean, _) => {
                numbers.parse_integer(text).or_else(|| self.truth(text)).map(Value::Integer)
            }
            (Date, _) if is_iso_date(text) => Some(as_text()),
            (Date, _) => numbers.parse(text).map(Value::from).filter(|value| Date.fits(value)),
            (Decimal, _) if numbers.has_too_many_digits(text) => None,
            (Real | Decimal, _) => numbers.parse(text).map(Value::from),
        };
        let mixed = || options.mixed_types.then(|| untyped_value(text, spelling, numbers));
        fitting.or_else(mixed).ok_or_else(|| self.misfit(text, spelling, numbers))
    }

    fn truth(&self, text: &str) -> Option<i64> {
        let words: &[_] = match self.kind {
            ColumnKind::Boolean => &["false", "true", "no", "yes", "f", "t", "n", "y"],
            _ => &["false", "true"],
        };
        let found = words.iter().position(|word| text.trim().eq_ignore_ascii_case(word));
        found.map(|index| i64::from(index % 2 == 1))
    }

    fn misfit(&self, text: &str, spelling: Spelling, numbers: NumberFormat) -> String {
        let expected = match self.kind {
            ColumnKind::Integer => "an integer of 64 bits",
            ColumnKind::Boolean => "true, false, 1 or 0",
            ColumnKind::Date => "a date such as 2026-12-31",
            ColumnKind::Text => "text",
            ColumnKind::Decimal => "a number of up to 17 digits",
            ColumnKind::Other => "text that SQLite does not turn into a number (declare it TEXT)",
            ColumnKind::Real | ColumnKind::Untyped => "a number",
        };
        let advice = match numbers.advice(text) {
            Some(options) if spelling != Spelling::Number => {
                format!("If it is a number, use {options}")
            }
            _ if is_null_word(text) => format!("If it stands for NULL, use --null '{text}'"),
            _ => "To store it nevertheless, use --mixed-types".to_owned(),
        };
        let found = if spelling == Spelling::Base64 { "a BLOB".to_owned() } else { shown(text) };
        format!("column {:?} takes {expected}, not {found}. {advice}", self.name)
    }
}

impl From<Number> for Value {
    fn from(number: Number) -> Self {
        match number {
            Number::Integer(integer) => Self::Integer(integer),
            Number::Real(real) => Self::Real(real),
        }
    }
}

/// The value that a field spells, where no column suggests a type.
pub(super) fn untyped_value(text: &str, spelling: Spelling, numbers: NumberFormat) -> Value {
    let value = match spelling {
        // A real would lose the last digits of a long integer.
        Spelling::Number if text.contains(['.', 'e', 'E']) => numbers.parse(text).map(Value::from),
        Spelling::Number | Spelling::Plain => {
            let number = numbers.parse_quantity(text).map(Value::from);
            number.or_else(|| parse_blob_literal(text).map(Value::Blob))
        }
        Spelling::Text | Spelling::Base64 | Spelling::Null => None,
    };
    value.unwrap_or_else(|| Value::Text(text.to_owned()))
}

/// Whether programs write `text` for a missing value.
pub(super) fn is_null_word(text: &str) -> bool {
    let words = ["null", "na", "n/a", "#n/a", "nan", "none", "nil", "-", "\\N"];
    words.iter().any(|word| text.eq_ignore_ascii_case(word))
}

fn is_iso_date(text: &str) -> bool {
    let is_digit = |(index, byte): (usize, &u8)| matches!(index, 4 | 7) || byte.is_ascii_digit();
    matches!(text.as_bytes(), [_, _, _, _, b'-', _, _, b'-', _, _, ..])
        && text.as_bytes()[..10].iter().enumerate().all(is_digit)
}

/// Whether the field with this name is to be imported.
pub(super) fn is_wanted(name: &str, options: &ImportOptions) -> bool {
    !name.is_empty() && !options.ignore.iter().any(|ignored| is_same_name(ignored, name))
}

/// Pairs the index of each wanted field with that of its column, in the order of the columns.
///
/// # Errors
/// A name is that of no column, or two are that of the same one.
pub(super) fn match_names(
    names: &[String],
    columns: &[Column],
    options: &ImportOptions,
) -> Result<Vec<(usize, usize)>, String> {
    let mut pairs = Vec::new();
    for (field, name) in names.iter().enumerate().filter(|(_, name)| is_wanted(name, options)) {
        let similar =
            Vec::from_iter((0..columns.len()).filter(|&at| is_same_name(&columns[at].name, name)));
        let exact = similar.iter().find(|&&at| columns[at].name.eq_ignore_ascii_case(name));
        let Some(&column) = exact.or(if let [only] = &similar[..] { Some(only) } else { None })
        else {
            let known = Vec::from_iter(columns.iter().map(|column| column.name.as_str()));
            let is_header = names.iter().any(|name| known.iter().any(|it| is_same_name(it, name)));
            let advice = match is_header {
                true => format!("To leave it out, use --ignore {name:?}"),
                false => "If titles precede the header, use --skip N; if the file has no header, \
                          --no-header; if its names differ, --skip 1 --columns"
                    .to_owned(),
            };
            let known = known.join(", ");
            return Err(format!(
                "the table has no column {} to fill, only {known}. {advice}",
                shown(name)
            ));
        };
        if pairs.iter().any(|(_, taken)| *taken == column) {
            return Err(format!("column {:?} occurs twice", columns[column].name));
        }
        pairs.push((field, column));
    }
    pairs.sort_unstable_by_key(|(_, column)| *column);
    Ok(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(declared: &str, text: &str, spelling: Spelling) -> Result<Value, String> {
        let column = Column {
            name: "c".into(),
            kind: ColumnKind::of(declared),
            is_required: false,
            is_key: false,
        };
        column.value((text, spelling), &ImportOptions::default())
    }

    #[test]
    fn values_take_the_type_of_their_column() {
        use Spelling::{Number, Plain, Text};
        for (declared, text, spelling, expected) in [
            ("INTEGER", "", Plain, Value::Null),
            ("BIGINT", "", Text, Value::Null),
            ("INTEGER", " 007 ", Text, Value::Integer(7)),
            ("INTEGER", "1e3", Number, Value::Integer(1000)),
            ("BOOLEAN", "Yes", Plain, Value::Integer(1)),
            ("DECIMAL(9,2)", "1.50", Plain, Value::Real(1.5)),
            ("DATETIME", "2026-01-02 03:04", Plain, Value::Text("2026-01-02 03:04".into())),
            ("TEXT", "1.50", Number, Value::Text("1.50".into())),
            ("TEXT", "", Plain, Value::Null),
            ("TEXT", "", Text, Value::Text(String::new())),
            ("", "007", Plain, Value::Text("007".into())),
            ("", "7", Text, Value::Text("7".into())),
            ("BLOB", "x'00ff'", Plain, Value::Blob(vec![0, 255])),
        ] {
            assert_eq!(value(declared, text, spelling), Ok(expected), "{declared} {text}");
        }
    }

    #[test]
    fn misfits_name_the_option_that_helps() {
        for (declared, text, option) in [
            ("REAL", "12,50", "--decimal-comma"),
            ("INTEGER", "1,000", "--thousands ','"),
            ("INTEGER", "NA", "--null 'NA'"),
            ("INTEGER", "1.5", "--mixed-types"),
            ("DATE", "01/02/2026", "--mixed-types"),
            ("DATE", "45322", "a date"),
            ("UUID", "123e4567", "declare it TEXT"),
            ("DECIMAL(20,2)", "12345678901234567.89", "17 digits"),
        ] {
            let error = value(declared, text, Spelling::Plain).unwrap_err();
            assert!(error.contains(option), "{error}");
        }
    }
}
