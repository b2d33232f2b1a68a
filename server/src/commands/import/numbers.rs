//! Reads numbers as files spell them.

use std::borrow::Cow;

/// A real keeps at most this many decimal digits.
const REAL_DIGITS_MAX: usize = 17;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Number {
    Integer(i64),
    Real(f64),
}

/// The characters that mark a number's fraction and group its digits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct NumberFormat {
    pub(super) decimal: char,
    pub(super) thousands: Option<char>,
}

impl NumberFormat {
    /// The format of SQL, JSON and exports.
    pub(crate) const PLAIN: Self = Self { decimal: '.', thousands: None };

    /// Reads a number in any spelling, such as ` +007` or `1E3`. One that is too large for an
    /// integer is a real.
    pub(super) fn parse(self, text: &str) -> Option<Number> {
        parse_plain(&self.to_plain(text.trim())?)
    }

    /// Reads an integer, which may be written as `3.0`. `1.000` may be a thousand, and `1.2E+11` may
    /// have been rounded by a spreadsheet, so neither is accepted.
    pub(super) fn parse_integer(self, text: &str) -> Option<i64> {
        let text = self.to_plain(text.trim())?;
        let whole = text.strip_suffix(".0").or_else(|| text.strip_suffix(".00"));
        whole.unwrap_or(&text).parse().ok()
    }

    /// Reads a number unless its spelling suggests a code, whose digits a number would lose: `007`,
    /// `+4930123`, `1E5`, or more digits than a number has.
    pub(crate) fn parse_quantity(self, text: &str) -> Option<Number> {
        let text = self.to_plain(text.trim())?;
        let number = parse_plain(&text)?;
        let digits = text.strip_prefix('-').unwrap_or(&text);
        let is_code = matches!(digits.as_bytes(), [b'+', ..] | [b'0', b'0'..=b'9', ..]);
        let is_quantity = match number {
            Number::Integer(_) => true,
            Number::Real(real) if real.is_infinite() => digits == "Inf",
            Number::Real(real) => {
                (digits.contains(['.', '-', '+']) || format!("{real:?}") == text)
                    && !exceeds_real(digits)
            }
        };
        (is_quantity && !is_code).then_some(number)
    }

    /// Whether `text` is a number, but not a [quantity](Self::parse_quantity).
    pub(super) fn is_code(self, text: &str) -> bool {
        text.contains(|c: char| c.is_ascii_digit())
            && self.parse(text).is_some()
            && self.parse_quantity(text).is_none()
    }

    /// Whether `text` is a number that neither an integer nor a real can hold.
    pub(super) fn has_too_many_digits(self, text: &str) -> bool {
        exceeds_real(text) && matches!(self.parse(text), Some(Number::Real(_)))
    }

    /// The options with which `text`, which is no number in this format, would be one.
    pub(crate) fn advice(self, text: &str) -> Option<String> {
        let digits = text.trim().trim_start_matches('-');
        let is_mark = |c: char| matches!(c, '.' | ',' | '\'') || c.is_whitespace();
        if !digits.starts_with(|c: char| c.is_ascii_digit())
            || !digits.chars().all(|c| c.is_ascii_digit() || is_mark(c))
        {
            return None;
        }
        let formats = [
            ('.', None, "neither --decimal-comma nor --thousands"),
            (',', None, "--decimal-comma"),
            ('.', Some(','), "--thousands ','"),
            (',', Some('.'), "--decimal-comma --thousands '.'"),
            ('.', Some(' '), "--thousands ' '"),
            (',', Some(' '), "--decimal-comma --thousands ' '"),
            ('.', Some('\''), "--thousands \"'\""),
        ];
        let fitting = formats.into_iter().filter(|&(decimal, thousands, _)| {
            let format = Self { decimal, thousands };
            format != self && format.parse_quantity(text).is_some()
        });
        let mut values = Vec::new();
        let distinct = fitting.filter(|&(decimal, thousands, _)| {
            let value = Self { decimal, thousands }.parse(text);
            value != self.parse(text) && !values.contains(&value) && {
                values.push(value);
                true
            }
        });
        let options = Vec::from_iter(distinct.map(|(.., options)| options));
        (!options.is_empty()).then(|| options.join(" or "))
    }

    /// Rewrites a number in the format [`Self::PLAIN`], unless its marks are out of place.
    fn to_plain(self, text: &str) -> Option<Cow<'_, str>> {
        if self == Self::PLAIN {
            return Some(text.into());
        }
        let (whole, fraction) =
            text.split_once(self.decimal).map_or((text, None), |(whole, rest)| (whole, Some(rest)));
        // Spreadsheets group with no-break spaces where they show a space.
        let is_mark =
            |c: char| self.thousands.is_some_and(|it| it == c || it == ' ' && c.is_whitespace());
        let mut groups = whole.split(is_mark);
        let mut plain = groups.next()?.to_owned();
        let may_group = (1..=3).contains(&plain.trim_start_matches(['+', '-', '0']).len());
        for group in groups {
            plain += Some(group).filter(|group| may_group && group.len() == 3)?;
        }
        if plain.contains('.') {
            return None;
        }
        Some(fraction.map_or_else(|| plain.clone(), |digits| format!("{plain}.{digits}")).into())
    }
}

fn exceeds_real(number: &str) -> bool {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    let significant = mantissa.trim_matches(|c: char| !matches!(c, '1'..='9'));
    significant.bytes().filter(u8::is_ascii_digit).count() > REAL_DIGITS_MAX
}

fn parse_plain(text: &str) -> Option<Number> {
    match text.parse() {
        Ok(integer) => Some(Number::Integer(integer)),
        Err(_) => text.parse().ok().filter(|real: &f64| !real.is_nan()).map(Number::Real),
    }
}

#[cfg(test)]
mod tests {
    use super::Number::{Integer, Real};
    use super::*;

    const PLAIN: NumberFormat = NumberFormat::PLAIN;

    #[test]
    fn marks_are_accepted_only_in_their_places() {
        let german = NumberFormat { decimal: ',', thousands: Some('.') };
        assert_eq!(german.parse("-1.234.567,50"), Some(Real(-1_234_567.5)));
        assert_eq!(german.parse("1.234"), Some(Integer(1234)));
        for text in ["1.5", "1234.567", "0.123", "1,2,3", "1,234.5", "01.02.2024", ""] {
            assert_eq!(german.parse(text), None, "{text}");
        }
        assert_eq!(NumberFormat { decimal: ',', thousands: None }.parse("1.234"), None);
        let french = NumberFormat { decimal: ',', thousands: Some(' ') };
        assert_eq!(french.parse("1\u{202f}234,5"), Some(Real(1234.5)));
    }

    #[test]
    fn integers_are_exact_or_refused() {
        assert_eq!([" 007", "+7", "7.0"].map(|text| PLAIN.parse_integer(text)), [Some(7); 3]);
        for text in ["7.5", "1.000", "1.23457E+11", "9223372036854775808", "NaN"] {
            assert_eq!(PLAIN.parse_integer(text), None, "{text}");
        }
    }

    #[test]
    fn codes_are_not_quantities() {
        for text in ["01067", "+4930123", "1E5", "12345678901234567890", "infinity", "1e999"] {
            assert_eq!(PLAIN.parse_quantity(text), None, "{text}");
        }
        for real in [0.1, -1e21, 1e-7, f64::MAX, 5e-324, 0.300_000_000_000_000_04] {
            assert_eq!(PLAIN.parse_quantity(&format!("{real:?}")), Some(Real(real)));
        }
    }

    #[test]
    fn advice_names_each_reading_of_an_ambiguous_number() {
        assert_eq!(PLAIN.advice("12,50").unwrap(), "--decimal-comma");
        assert_eq!(PLAIN.advice("1,234").unwrap(), "--decimal-comma or --thousands ','");
        assert_eq!(PLAIN.advice("1.000").unwrap(), "--decimal-comma --thousands '.'");
        assert_eq!(PLAIN.advice("1,2,3"), None);
    }
}
