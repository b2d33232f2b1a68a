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
    /// Stands for a file that does not state its version, as those of early builds did not.
    pub const UNSTATED: Self = Self(0);
    /// The oldest version that can be read. Lower numbers belong to builds before the first release.
    ///
    /// No release creates a cluster of this version. It gives the first release a version to upgrade
    /// from, so that upgrades are tested before anybody depends on one.
    pub const FIRST: Self = Self(29);
    /// Release 0.3: the configuration and the backup's manifest list the allowed origins of web pages.
    pub const ALLOWED_ORIGINS: Self = Self(30);
    /// Release 0.4: the commands, fields and messages that make the default settings safe.
    pub const SAFE_DEFAULTS: Self = Self(31);

    /// The version of a new cluster.
    pub const NEWEST: Self = Self::SAFE_DEFAULTS;

    /// The numbers of all versions whose logs and backups this build reads.
    pub const READABLE: RangeInclusive<u8> = Self::FIRST.0..=Self::NEWEST.0;

    /// The versions with which the releases up to this one create a cluster, oldest first. Each has a
    /// directory in `tests/fixtures`.
    pub fn of_releases() -> impl Iterator<Item = Self> {
        Self::READABLE.skip(1).map(Self)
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
        let has_predecessor = newest.0 > ClusterVersion::FIRST.0;
        let oldest = if has_predecessor { ClusterVersion(newest.0 - 1) } else { newest };
        Self { oldest, newest }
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
        let overlaps = found.oldest <= self.newest && self.oldest <= found.newest;
        match overlaps && found.oldest >= ClusterVersion::FIRST {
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
        if found.oldest < ClusterVersion::FIRST {
            return f.write_str(
                "comes from a build before the first release; export each database with that build's \
                 `quorate backup` or `quorate restore --output`, and load it with `quorate db create --from`",
            );
        }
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
    fn builds_before_the_first_release_are_refused_whatever_else_they_claim() {
        for oldest in (0..ClusterVersion::FIRST.0).map(ClusterVersion) {
            for newest in [oldest, ClusterVersion::NEWEST] {
                let refusal = Versions::SUPPORTED.check(Versions { oldest, newest }).unwrap_err();
                assert!(refusal.to_string().contains("`quorate db create --from`"), "{refusal}");
            }
        }
    }
}
