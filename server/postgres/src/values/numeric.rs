//! Decimal numbers. SQLite has none, so each is an integer or a double, or it is refused.

use bytes::{Buf as _, BufMut as _, BytesMut};
use quorate_sql::Value;

const NEGATIVE: u16 = 0x4000;
const INFINITY: u16 = 0xd000;
const NEGATIVE_INFINITY: u16 = 0xf000;
/// More digits than the exact decimal form of any double has.
const DIGITS_MAX: usize = 800;

/// The digits of a decimal number from the first to the last that is not zero.
fn significant(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    String::from_iter(mantissa.chars().filter(char::is_ascii_digit)).trim_matches('0').to_owned()
}

/// The value that `text` spells, or `None` if a double would round it. `real` is the nearest one.
pub(super) fn exact(text: &str, real: f64) -> Option<Value> {
    if let Ok(integer) = text.parse() {
        return Some(Value::Integer(integer));
    }
    let digits = significant(text);
    // Drivers write a double with the fewest digits that identify it, with 17, or with all.
    let is_exact = digits == significant(&format!("{real:e}"))
        || [16, DIGITS_MAX].iter().any(|count| digits == significant(&format!("{real:.count$e}")));
    is_exact.then_some(Value::Real(real))
}

/// Reads the binary format, whose digits are in base 10,000, into the text format.
pub(super) fn to_text(mut bytes: &[u8]) -> Option<String> {
    let (count, weight) = (bytes.try_get_u16().ok()?, i32::from(bytes.try_get_i16().ok()?));
    let (sign, scale) = (bytes.try_get_u16().ok()?, bytes.try_get_u16().ok()?);
    let sign = match sign {
        0 => "",
        NEGATIVE => "-",
        INFINITY => return Some("Infinity".to_owned()),
        NEGATIVE_INFINITY => return Some("-Infinity".to_owned()),
        _ => return Some("NaN".to_owned()),
    };
    // One group before the point, even if the first of the number comes after it.
    let mut digits = "0000".repeat(usize::try_from(-weight).unwrap_or(0));
    for _ in 0..count {
        digits += &format!("{:04}", bytes.try_get_u16().ok().filter(|it| *it < 10_000)?);
    }
    let point = 4 * (usize::try_from(weight).unwrap_or(0) + 1);
    let length = (point + usize::from(scale)).max(digits.trim_end_matches('0').len());
    digits += &"0".repeat(length.saturating_sub(digits.len()));
    let start = digits[..point - 1].find(|it| it != '0').unwrap_or(point - 1);
    let (whole, fraction) = (&digits[start..point], &digits[point..length]);
    let separator = if fraction.is_empty() { "" } else { "." };
    bytes.is_empty().then(|| format!("{sign}{whole}{separator}{fraction}"))
}

/// Writes `text`, which is a number without an exponent or an infinity, in the binary format.
pub(super) fn put_binary(text: &str, out: &mut BytesMut) -> Option<()> {
    let (is_negative, text) = text.strip_prefix('-').map_or((false, text), |rest| (true, rest));
    if text == "Infinity" {
        [0, 0, if is_negative { NEGATIVE_INFINITY } else { INFINITY }, 0]
            .iter()
            .for_each(|it| out.put_u16(*it));
        return Some(());
    }
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let [before, after] = [whole, fraction].map(|it| it.len().next_multiple_of(4));
    let padded = format!("{whole:0>before$}{fraction:0<after$}");
    let group =
        |digits: &[u8]| digits.iter().fold(0, |sum, digit| sum * 10 + u16::from(digit - b'0'));
    let groups = Vec::from_iter(padded.as_bytes().chunks(4).map(group));
    let start = groups.iter().position(|it| *it != 0).unwrap_or(0);
    let end = groups.iter().rposition(|it| *it != 0).map_or(0, |last| last + 1);
    out.put_u16((end - start).try_into().ok()?);
    out.put_i16(i16::try_from(before / 4).ok()? - 1 - i16::try_from(start).ok()?);
    out.put_u16(if is_negative { NEGATIVE } else { 0 });
    out.put_u16(fraction.len().try_into().ok()?);
    groups[start..end].iter().for_each(|it| out.put_u16(*it));
    Some(())
}
