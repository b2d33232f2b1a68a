//! Roles on databases.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{HostRejection, UserRole, WILDCARD, check_server_name};

/// Roles by *pattern*: a database's name, or a prefix of names followed by `*`. The pattern `*`
/// alone also covers the cluster itself: its status, servers and users.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Grants(BTreeMap<String, UserRole>);

impl Grants {
    /// The maximum number of patterns.
    pub const PATTERNS_MAX: usize = 64;

    /// A role on the whole cluster.
    #[must_use]
    pub fn cluster(role: UserRole) -> Self {
        Self::from_iter([(WILDCARD.to_owned(), role)])
    }

    /// The role on the whole cluster, if any.
    #[must_use]
    pub fn cluster_role(&self) -> Option<UserRole> {
        self.0.get(WILDCARD).copied()
    }

    /// The highest role among the patterns that match `database`.
    #[must_use]
    pub fn role_on(&self, database: &str) -> Option<UserRole> {
        let matches = |pattern: &str| match pattern.strip_suffix('*') {
            Some(prefix) => database.starts_with(prefix),
            None => database == pattern,
        };
        self.iter().filter(|(pattern, _)| matches(pattern)).map(|(_, role)| role).max()
    }

    /// The patterns in order, with their roles.
    pub fn iter(&self) -> impl Iterator<Item = (&str, UserRole)> {
        self.0.iter().map(|(pattern, role)| (pattern.as_str(), *role))
    }

    /// Validates the patterns and their number.
    ///
    /// # Errors
    /// [`HostRejection::BadPattern`] or [`HostRejection::TooManyGrants`].
    pub fn check(&self) -> Result<(), HostRejection> {
        let is_valid = |pattern: &str| {
            let name = pattern.strip_suffix('*').unwrap_or(pattern);
            pattern == WILDCARD || check_server_name(name).is_ok()
        };
        match self.0.keys().find(|pattern| !is_valid(pattern)) {
            Some(bad) => Err(HostRejection::BadPattern { pattern: bad.chars().take(80).collect() }),
            None if self.0.len() > Self::PATTERNS_MAX => {
                Err(HostRejection::TooManyGrants { max: Self::PATTERNS_MAX })
            }
            None => Ok(()),
        }
    }

    /// Whether there is a role for exactly this pattern.
    pub(super) fn contains(&self, pattern: &str) -> bool {
        self.0.contains_key(pattern)
    }

    /// Removes a pattern. Returns whether it was present.
    pub(super) fn remove(&mut self, pattern: &str) -> bool {
        self.0.remove(pattern).is_some()
    }
}

/// A later role replaces an earlier one for the same pattern.
impl FromIterator<(String, UserRole)> for Grants {
    fn from_iter<I: IntoIterator<Item = (String, UserRole)>>(grants: I) -> Self {
        Self(grants.into_iter().collect())
    }
}
