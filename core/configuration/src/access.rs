//! Who a client is, and what the configuration lets it do.
//!
//! The adapter verifies a client's secret or signature once, and gets a [`Caller`]. Its [`Rights`]
//! are derived from the current configuration on every use, so a revocation takes effect at once.

use serde::{Deserialize, Serialize};

use super::{
    Configuration, Grants, HostState, PasswordHash, PublicKey, SignedTokens, TokenHash, UserRole,
};
use quorate_raft::ids::ConfigVersion;
use quorate_sql::UserId;

/// The verified credentials of a client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Caller {
    /// A user's stored token.
    Token {
        /// The name of the user to whom it belongs.
        user: String,
        /// The token's name among those of that user.
        token: String,
        /// Distinguishes it from a later token of the same name.
        hash: TokenHash,
        /// See [`User::added`](super::User::added).
        #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
        added: ConfigVersion,
    },
    /// A user who has given the right password.
    Password {
        /// The name of the user to whom it belongs.
        user: String,
        /// The hash against which the password was verified.
        hash: PasswordHash,
        /// See [`User::added`](super::User::added).
        #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
        added: ConfigVersion,
    },
    /// A token that an application has signed.
    Signed {
        /// The name for messages and logs. It contains a colon, so no user has it.
        name: String,
        /// The key that verified the signature.
        key: PublicKey,
        /// The databases that the token names.
        grants: Grants,
        /// When it was issued, in Unix seconds; 0 if it does not say.
        issued: u64,
        /// When it expires, in Unix seconds.
        expires: u64,
    },
}

impl Caller {
    /// The name for messages and logs. Callers of one name share their limits.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Token { user, .. } | Self::Password { user, .. } => user,
            Self::Signed { name, .. } => name,
        }
    }

    /// The owner of the caller's sessions, transactions and large results. A later user of the same
    /// name is another. Test: `user_who_is_added_again_owns_nothing_of_the_former_one`.
    #[must_use]
    pub fn id(&self) -> UserId {
        let named = UserId::named(Some(self.name()));
        match self {
            Self::Token { added, .. } | Self::Password { added, .. } => named.numbered(added.0),
            Self::Signed { .. } => named,
        }
    }

    /// The caller's rights, or `None` if its credentials have been revoked.
    #[must_use]
    pub fn rights<'a>(&'a self, config: &'a Configuration) -> Option<Rights<'a>> {
        let state = HostState::of(config);
        let unlimited = |grants| Rights { grants, limit: None, signed: None, expires: None };
        match self {
            Self::Token { user, token, hash, .. } => {
                let user = state.users.get(user)?;
                let token = user.tokens.get(token).filter(|token| token.hash == *hash)?;
                let (limit, expires) = (token.limit.as_ref(), token.expires);
                Some(Rights { limit, expires, ..unlimited(&user.grants) })
            }
            Self::Password { user, hash, .. } => {
                let user = state.users.get(user)?;
                (user.password.as_ref() == Some(hash)).then(|| unlimited(&user.grants))
            }
            Self::Signed { key, grants, issued, expires, .. } => {
                let signed = Some((&*state.signed_tokens, key, *issued));
                let rights = Rights { signed, expires: Some(*expires), ..unlimited(grants) };
                let has_key = state.signed_tokens.keys().any(|(_, known)| known == *key);
                let has_database = || grants.iter().any(|(name, _)| rights.role_on(name).is_some());
                (has_key && has_database()).then_some(rights)
            }
        }
    }
}

/// The permissions of a [`Caller`] under one version of the configuration.
#[derive(Clone, Copy, Debug)]
pub struct Rights<'a> {
    grants: &'a Grants,
    /// A token's own grants, which can only reduce those of its user.
    limit: Option<&'a Grants>,
    /// For a signed token: the revocations, its key, and when it was issued.
    signed: Option<(&'a SignedTokens, &'a PublicKey, u64)>,
    expires: Option<u64>,
}

impl Rights<'_> {
    /// The role on a database, whether or not that exists. Without one, the caller must not learn
    /// anything about it.
    #[must_use]
    pub fn role_on(&self, database: &str) -> Option<UserRole> {
        let is_revoked =
            self.signed.is_some_and(|(all, key, issued)| all.is_revoked(database, key, issued));
        if is_revoked { None } else { self.role(|grants| grants.role_on(database)) }
    }

    /// The role on the cluster and on all of its databases.
    #[must_use]
    pub fn cluster_role(&self) -> Option<UserRole> {
        // A signed token names only databases.
        if self.signed.is_some() { None } else { self.role(Grants::cluster_role) }
    }

    /// Whether the caller may have the admin role on some database.
    #[must_use]
    pub fn administers_any(&self) -> bool {
        self.role(|grants| grants.iter().map(|(_, role)| role).max()) == Some(UserRole::Admin)
    }

    /// When the rights end, in Unix seconds. The adapter checks this, because it has the clock.
    #[must_use]
    pub fn expires(&self) -> Option<u64> {
        self.expires
    }

    fn role(&self, role_in: impl Fn(&Grants) -> Option<UserRole>) -> Option<UserRole> {
        let role = role_in(self.grants)?;
        self.limit.map_or(Some(role), |limit| Some(role_in(limit)?.min(role)))
    }
}
