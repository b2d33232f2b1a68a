//! The cluster version, which says what servers may send and store, and the list of its gates.
//!
//! A release supports its own cluster version and the previous one. The cluster's version rises only
//! when an operator finalizes an upgrade. Until then a server can go back to the previous release, so:
//!
//! * Whatever that release cannot read needs a *gate*, a constant of [`ClusterVersion`]. That covers
//!   fields, variants, files, and every change in the behavior of `configuration::apply`.
//! * The writer checks the gate. A reader accepts all that it understands, because an entry of a shard
//!   can arrive before the finalization does.
//! * Clients and the nodes of other clusters are not bound by this cluster's version. What they
//!   receive depends on the [`Versions`] that they have announced.
//! * A gate can be removed once no supported version precedes it, except from `apply` and from readers:
//!   logs and backups are kept for ever.

use core::fmt;
use core::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// A version of all formats, on the wire and on disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ClusterVersion(pub u8);

impl ClusterVersion {
    /// Release 0.3, the first.
    ///
    /// That release also writes the number 29: as the oldest version that it supports, as the
    /// version that most of its commands need, and into the directory of a node that has not joined
    /// a cluster yet. No cluster has had that version, but readers must accept it in those places.
    pub const FIRST: Self = Self(30);
    /// Release 0.4: the commands, fields and messages that make the default settings safe.
    pub const SAFE_DEFAULTS: Self = Self(31);

    /// The version of a new cluster.
    pub const NEWEST: Self = Self::SAFE_DEFAULTS;

    /// The numbers of all versions whose logs and backups this build reads.
    pub const READABLE: RangeInclusive<u8> = Self::FIRST.0..=Self::NEWEST.0;

    /// The versions of the releases up to this one, oldest first. Each has a directory in
    /// `tests/fixtures`.
    pub fn of_releases() -> impl Iterator<Item = Self> {
        Self::READABLE.map(Self)
    }
}

/// A range of cluster versions, including both ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Versions {
    /// The oldest version in the range.
    pub oldest: ClusterVersion,
    /// The newest version in the range.
    pub newest: ClusterVersion,
}

impl Versions {
    /// The versions that this build supports.
    pub const SUPPORTED: Self = Self::up_to(ClusterVersion::NEWEST);

    /// The versions of the release that introduces `newest`.
    #[must_use]
    pub const fn up_to(newest: ClusterVersion) -> Self {
        Self { oldest: ClusterVersion(newest.0 - 1), newest }
    }

    /// Whether the range includes `version`.
    #[must_use]
    pub fn contains(self, version: ClusterVersion) -> bool {
        (self.oldest..=self.newest).contains(&version)
    }

    /// Checks that the range has a version in common with what was `found`.
    ///
    /// # Errors
    /// It has none.
    pub fn check(self, found: impl Into<Self>) -> Result<(), VersionMismatch> {
        let found = found.into();
        match found.oldest <= self.newest && self.oldest <= found.newest {
            true => Ok(()),
            false => Err(VersionMismatch { found, supported: self }),
        }
    }
}

impl From<ClusterVersion> for Versions {
    fn from(version: ClusterVersion) -> Self {
        Self { oldest: version, newest: version }
    }
}

/// A build of Quorate, as other servers know it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Release {
    /// The major, minor and patch number. They are only displayed.
    pub number: [u16; 3],
    /// The cluster versions that it supports.
    pub versions: Versions,
}

impl Release {
    /// The release that this build belongs to.
    pub const CURRENT: Self = Self {
        number: [
            number(env!("CARGO_PKG_VERSION_MAJOR")),
            number(env!("CARGO_PKG_VERSION_MINOR")),
            number(env!("CARGO_PKG_VERSION_PATCH")),
        ],
        versions: Versions::SUPPORTED,
    };
}

const fn number(text: &str) -> u16 {
    let Ok(number) = u16::from_str_radix(text, 10) else { panic!("invalid release number") };
    number
}

/// A data directory, a peer or a backup is too new or too old. The text continues a sentence that
/// names it, and ends with the next step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VersionMismatch {
    /// The versions of the directory, peer or backup.
    pub found: Versions,
    /// The versions of the reader.
    pub supported: Versions,
}

impl fmt::Display for VersionMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { found, supported } = self;
        write!(f, "has cluster version {found}, but this release supports {supported}; ")?;
        match found.oldest > supported.newest {
            true => write!(f, "run a newer release that supports version {}", found.oldest),
            false => write!(
                f,
                "upgrade it one release at a time, with `quorate upgrade finalize` after each, until \
                 it has version {}",
                supported.oldest
            ),
        }
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.oldest == self.newest {
            true => self.newest.fmt(f),
            false => write!(f, "{} to {}", self.oldest, self.newest),
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.number;
        write!(f, "{major}.{minor}.{patch}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_releases_run_together() {
        let release = |newest| Versions::up_to(ClusterVersion(newest));
        let refusal = |found: Versions| release(104).check(found).unwrap_err().to_string();
        assert!((103..=105).all(|other| release(104).check(release(other)).is_ok()));
        assert!(refusal(release(102)).ends_with("until it has version 103"));
        assert!(refusal(release(106)).ends_with("that supports version 105"));
    }

    #[test]
    fn first_release_runs_beside_the_second() {
        let announced = Versions { oldest: ClusterVersion(29), newest: ClusterVersion(30) };
        assert_eq!(Versions::up_to(ClusterVersion::FIRST), announced);
        assert_eq!(Versions::up_to(ClusterVersion::SAFE_DEFAULTS).check(announced), Ok(()));
    }
}
