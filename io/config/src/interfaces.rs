//! Address filters: which local addresses a node may use, and which multicast senders it trusts.

use std::fmt;
use std::net::IpAddr;

use thiserror::Error;

use super::pattern::AddressPattern;

/// A list of address patterns.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Patterns(pub Vec<AddressPattern>);

impl Patterns {
    /// Whether any pattern matches `address`.
    #[must_use]
    pub fn matches(&self, address: IpAddr) -> bool {
        self.0.iter().any(|pattern| pattern.matches(address))
    }

    /// Whether `<trusted-interfaces>` accepts a datagram from `address`. An empty list accepts all.
    /// This only filters noise; peers are authenticated by the handshake.
    #[must_use]
    pub fn allows(&self, address: IpAddr) -> bool {
        self.0.is_empty() || self.matches(address)
    }
}

impl fmt::Display for Patterns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join(&self.0))
    }
}

/// `<interfaces>`: which of this host's addresses a node may use.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Interfaces {
    /// Whether the patterns are enforced. If not, every address may be used.
    pub enabled: bool,
    /// The patterns of the local addresses that may be used, if `enabled` is set.
    pub patterns: Patterns,
}

/// No local address matches `<interfaces>`, so the node cannot start.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error(
    "no local address ({local}) matches <interfaces> ({listed}); add one of them to the list, or \
     set enabled=\"false\""
)]
pub struct NoMatchingInterface {
    /// The host's addresses, joined by commas.
    pub local: String,
    /// The patterns, joined by commas.
    pub listed: String,
}

impl Interfaces {
    /// Whether `address` may be used.
    #[must_use]
    pub fn allows(&self, address: IpAddr) -> bool {
        !self.enabled || self.patterns.matches(address)
    }

    /// Returns the addresses in `local` that may be used, in their original order.
    ///
    /// # Errors
    /// [`NoMatchingInterface`] if the list is enabled and matches none of them.
    pub fn select(&self, local: &[IpAddr]) -> Result<Vec<IpAddr>, NoMatchingInterface> {
        let allowed: Vec<IpAddr> = local.iter().copied().filter(|a| self.allows(*a)).collect();
        if allowed.is_empty() && self.enabled {
            return Err(NoMatchingInterface { local: join(local), listed: join(&self.patterns.0) });
        }
        Ok(allowed)
    }
}

fn join<T: ToString>(items: &[T]) -> String {
    let items: Vec<String> = items.iter().map(ToString::to_string).collect();
    if items.is_empty() { "none".to_owned() } else { items.join(", ") }
}
