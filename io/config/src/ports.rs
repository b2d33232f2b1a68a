//! Settings for the listening port and for the source ports of outgoing connections.

/// `<port>`: the port on which a node listens for peers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Port {
    /// The first port that is tried.
    pub first: u16,
    /// Whether to try the next port if one is in use.
    pub auto_increment: bool,
    /// The number of ports to try. Ignored without auto-increment.
    pub count: u16,
}

impl Default for Port {
    /// Port 2434, with auto-increment over 100 ports.
    fn default() -> Self {
        Self { first: 2434, auto_increment: true, count: 100 }
    }
}

impl Port {
    /// The ports to try, in order: at least one, none above 65535.
    pub fn ports(self) -> impl Iterator<Item = u16> + use<> {
        let count = if self.auto_increment { self.count.max(1) } else { 1 };
        self.first..=self.first.saturating_add(count - 1)
    }
}

/// Parses a port from 1 to 65535, written without a sign.
pub(super) fn parse_port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port > 0 && !text.starts_with('+'))
}

/// The syntax of `<ports>` in `<outbound-ports>`, for error messages.
pub(crate) const PORTS_SYNTAX: &str = "comma-separated ports or port ranges from 1 to 65535, such as 33000-35000,37000, or * or 0 \
     for any port";

/// Parses ports and ranges such as `33000-35000,37000` into sorted, merged ranges. An empty result
/// means any port, which Hazelcast writes as `*` or `0`. Returns `None` if `text` is invalid.
#[must_use]
pub fn parse_outbound_ports(text: &str) -> Option<Vec<(u16, u16)>> {
    let mut ranges = Vec::new();
    for piece in text.split([',', ';', ' ', '\t', '\n', '\r']).filter(|piece| !piece.is_empty()) {
        if piece == "*" || piece == "0" {
            return Some(Vec::new());
        }
        let (low, high) = piece.split_once('-').unwrap_or((piece, piece));
        let (low, high) = (parse_port(low)?, parse_port(high)?);
        if low > high {
            return None;
        }
        ranges.push((low, high));
    }
    Some(merge_ranges(ranges))
}

/// Sorts ranges and merges those that overlap or are adjacent.
pub(crate) fn merge_ranges(mut ranges: Vec<(u16, u16)>) -> Vec<(u16, u16)> {
    ranges.sort_unstable();
    let mut out: Vec<(u16, u16)> = Vec::with_capacity(ranges.len());
    for (low, high) in ranges {
        match out.last_mut() {
            Some(last) if low <= last.1.saturating_add(1) => last.1 = last.1.max(high),
            _ => out.push((low, high)),
        }
    }
    out
}
