//! Addresses with wildcards and ranges: `10.3.16.*`, `10.3.10.4-18`, `fe80::1-ff`.
//!
//! As in Hazelcast, each octet (IPv4) or group (IPv6) is a number, a range or `*`, and an IPv6
//! scope (`%eth0`) is dropped.

use std::fmt;
use std::net::IpAddr;

/// The inclusive range of values that one octet or group matches.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Part {
    low: u16,
    high: u16,
}

impl Part {
    fn contains(self, number: u16) -> bool {
        (self.low..=self.high).contains(&number)
    }

    fn is_single(self) -> bool {
        self.low == self.high
    }
}

/// A set of addresses of one family.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct AddressPattern(Parts);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Parts {
    V4([Part; 4]),
    V6([Part; 8]),
}

/// The syntax of an address pattern, for error messages.
pub(crate) const PATTERN_SYNTAX: &str = "an address whose parts are numbers, ranges or *, such as \
     10.3.10.7, 10.3.16.*, 10.3.10.4-18 or fe80::1-ff";

impl AddressPattern {
    /// Parses a pattern. Returns `None` if it is invalid.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        match text.rsplit_once(':') {
            None => v4(text),
            Some((prefix, mapped)) if mapped.contains('.') => {
                if prefix.eq_ignore_ascii_case("::ffff") { v4(mapped) } else { None }
            }
            Some(_) => v6(text),
        }
    }

    /// Whether the pattern matches `address`. An IPv4-mapped IPv6 address is treated as IPv4.
    #[must_use]
    pub fn matches(&self, address: IpAddr) -> bool {
        match (&self.0, address.to_canonical()) {
            (Parts::V4(parts), IpAddr::V4(address)) => {
                parts.iter().zip(address.octets()).all(|(part, n)| part.contains(u16::from(n)))
            }
            (Parts::V6(parts), IpAddr::V6(address)) => {
                parts.iter().zip(address.segments()).all(|(part, n)| part.contains(n))
            }
            _ => false,
        }
    }

    /// Whether the pattern is valid in a member list: an IPv4 address in which only the last octet
    /// may be a range or `*`, or a single IPv6 address.
    #[must_use]
    pub fn is_listable(&self) -> bool {
        match &self.0 {
            Parts::V4(parts) => parts[..3].iter().all(|part| part.is_single()),
            Parts::V6(parts) => parts.iter().all(|part| part.is_single()),
        }
    }

    /// Returns the number of matching addresses, saturating at `u64::MAX`.
    #[must_use]
    pub fn count(&self) -> u64 {
        let parts: &[Part] = match &self.0 {
            Parts::V4(parts) => parts,
            Parts::V6(parts) => parts,
        };
        let sizes = parts.iter().map(|part| u64::from(part.high - part.low) + 1);
        sizes.fold(1, u64::saturating_mul)
    }

    /// Iterates over the addresses in ascending order. Only the last octet or group varies, so the
    /// result is complete only if the pattern [`is_listable`](Self::is_listable).
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let parts = self.0.clone();
        let (Parts::V4([.., last]) | Parts::V6([.., last])) = parts;
        (last.low..=last.high).filter_map(move |number| match parts {
            Parts::V4([a, b, c, _]) => {
                let [a, b, c, d] = [a.low, b.low, c.low, number].map(u8::try_from);
                Some(IpAddr::from([a.ok()?, b.ok()?, c.ok()?, d.ok()?]))
            }
            Parts::V6([a, b, c, d, e, f, g, _]) => {
                Some(IpAddr::from([a.low, b.low, c.low, d.low, e.low, f.low, g.low, number]))
            }
        })
    }
}

fn v4(text: &str) -> Option<AddressPattern> {
    let parts: Vec<Part> =
        text.split('.').map(|piece| part(piece, 10, 255)).collect::<Option<_>>()?;
    Some(AddressPattern(Parts::V4(parts.try_into().ok()?)))
}

fn v6(text: &str) -> Option<AddressPattern> {
    let text = text.split_once('%').map_or(text, |(address, _)| address);
    let groups = |side: &str| -> Option<Vec<Part>> {
        if side.is_empty() {
            return Some(Vec::new());
        }
        side.split(':').map(|piece| part(piece, 16, u16::MAX)).collect()
    };
    let parts = match text.split_once("::") {
        None => groups(text)?,
        Some((left, right)) => {
            let (mut left, right) = (groups(left)?, groups(right)?);
            let missing = 8_usize.checked_sub(left.len() + right.len()).filter(|n| *n > 0)?;
            left.extend(std::iter::repeat_n(Part { low: 0, high: 0 }, missing));
            left.extend(right);
            left
        }
    };
    Some(AddressPattern(Parts::V6(parts.try_into().ok()?)))
}

fn part(piece: &str, radix: u32, max: u16) -> Option<Part> {
    if piece == "*" {
        return Some(Part { low: 0, high: max });
    }
    let number = |text: &str| {
        // `from_str_radix` accepts a sign, which is not valid in an address.
        let digits = text.chars().all(|c| c.is_digit(radix));
        u16::from_str_radix(text, radix).ok().filter(|n| digits && *n <= max)
    };
    let (low, high) = piece.split_once('-').unwrap_or((piece, piece));
    let (low, high) = (number(low)?, number(high)?);
    (low <= high).then_some(Part { low, high })
}

impl fmt::Display for AddressPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (parts, separator, max): (&[Part], _, _) = match &self.0 {
            Parts::V4(parts) => (parts, '.', 255),
            Parts::V6(parts) => (parts, ':', u16::MAX),
        };
        for (at, part) in parts.iter().enumerate() {
            if at > 0 {
                write!(f, "{separator}")?;
            }
            match (part.low, part.high, separator) {
                (0, high, _) if high == max => f.write_str("*")?,
                (low, high, '.') if low == high => write!(f, "{low}")?,
                (low, high, '.') => write!(f, "{low}-{high}")?,
                (low, high, _) if low == high => write!(f, "{low:x}")?,
                (low, high, _) => write!(f, "{low:x}-{high:x}")?,
            }
        }
        Ok(())
    }
}
