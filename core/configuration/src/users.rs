//! The transitions of users and of signed tokens.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{
    AccessToken, Configuration, Grants, HostRejection, HostState, PasswordHash, Rejection,
    SigningChange, User, UserChange, UserRole,
};
use quorate_raft::ids::ConfigVersion;
use quorate_raft::version::ClusterVersion;

/// Validates a user or token name: 1 to 64 letters, digits, `-`, `_`, `.` and `@`, starting with a
/// letter or digit. A colon is excluded because it separates the name from the password.
///
/// # Errors
/// [`HostRejection::BadUserName`].
pub fn check_user_name(name: &str) -> Result<(), HostRejection> {
    let valid = (1..=64).contains(&name.len())
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@".contains(c));
    if valid {
        Ok(())
    } else {
        Err(HostRejection::BadUserName { name: name.chars().take(80).collect() })
    }
}

pub(super) fn transition(
    state: &mut HostState,
    config: &Configuration,
    name: &str,
    requested: &UserChange,
) -> Result<(), HostRejection> {
    match requested {
        UserChange::Add { grants, password } => add(state, config, name, grants, password.as_ref()),
        UserChange::Drop => {
            drop_user(state, name).and_then(|()| check_no_keys_remain(state, config))
        }
        UserChange::Grant { pattern, role } => {
            let known = grants_of(state, name)?.iter().map(|(it, role)| (it.to_owned(), role));
            let grants = known.chain([(pattern.clone(), *role)]).collect();
            set_grants(state, name, grants)
        }
        UserChange::Revoke { pattern } => {
            let mut grants = grants_of(state, name)?.clone();
            if !grants.remove(pattern) {
                let pattern = pattern.chars().take(80).collect();
                return Err(HostRejection::UnknownGrant { user: name.to_owned(), pattern });
            }
            set_grants(state, name, grants)
        }
        UserChange::Password(password) => {
            check_password(name, password.as_ref())?;
            user_mut(state, name)?.password.clone_from(password);
            Ok(())
        }
        UserChange::AddToken { name: token, token: value } => add_token(state, name, token, value),
        UserChange::DropToken { name: token } => drop_token(state, name, token),
    }
}

pub(super) fn change_signing(
    state: &mut HostState,
    config: &Configuration,
    requested: &SigningChange,
) -> Result<(), Rejection> {
    // Without users, a node ignores all tokens but its own.
    if state.users.is_empty() && matches!(requested, SigningChange::AddKey { .. }) {
        return Err(HostRejection::KeyWithoutUsers.into());
    }
    Arc::make_mut(&mut state.signed_tokens).apply(requested, config)
}

/// Rejects dropping the last user while there are keys. Their tokens would stop working, and then
/// work again with the next user.
fn check_no_keys_remain(state: &HostState, config: &Configuration) -> Result<(), HostRejection> {
    let has_keys = state.signed_tokens.keys().next().is_some();
    match state.users.is_empty()
        && has_keys
        && config.cluster_version >= ClusterVersion::SAFE_DEFAULTS
    {
        true => Err(HostRejection::KeysRemain),
        false => Ok(()),
    }
}

/// Removes the grants that name `database` from all users and tokens. Prefixes remain.
pub(super) fn revoke_all(state: &mut HostState, database: &str) {
    for user in state.users.values_mut().filter(|user| user.names(database)) {
        let User { grants, tokens, .. } = Arc::make_mut(user);
        let limits = tokens.values_mut().filter_map(|token| token.limit.as_mut());
        limits.chain([grants]).for_each(|grants| _ = grants.remove(database));
    }
}

fn add(
    state: &mut HostState,
    config: &Configuration,
    name: &str,
    grants: &Grants,
    password: Option<&PasswordHash>,
) -> Result<(), HostRejection> {
    check_user_name(name)?;
    check_password(name, password)?;
    grants.check()?;
    if state.users.contains_key(name) {
        return Err(HostRejection::UserExists { name: name.to_owned() });
    }
    if state.users.is_empty() && !is_admin(grants) {
        return Err(HostRejection::FirstUser { name: name.to_owned() });
    }
    if state.users.len() >= HostState::USERS_MAX {
        return Err(HostRejection::TooManyUsers { max: HostState::USERS_MAX });
    }
    let is_recorded = config.cluster_version >= ClusterVersion::SAFE_DEFAULTS;
    let added = if is_recorded { config.version.next() } else { ConfigVersion::ZERO };
    let (grants, password) = (grants.clone(), password.cloned());
    let user = User { grants, password, tokens: BTreeMap::new(), added };
    state.users.insert(name.to_owned(), Arc::new(user));
    Ok(())
}

/// Adds complete users, which replace those of the same names.
pub(super) fn add_all(
    state: &mut HostState,
    config: &Configuration,
    users: &BTreeMap<String, Arc<User>>,
) -> Result<(), HostRejection> {
    let existing = std::mem::take(&mut state.users);
    let kept = existing.iter().filter(|(name, _)| !users.contains_key(*name));
    let mut all: Vec<_> = users.iter().chain(kept).collect();
    all.sort_by_key(|(_, user)| !is_admin(&user.grants));
    for (name, user) in all {
        add(state, config, name, &user.grants, user.password.as_ref())?;
        for (token, value) in &user.tokens {
            add_token(state, name, token, value)?;
        }
    }
    Ok(())
}

fn check_password(name: &str, password: Option<&PasswordHash>) -> Result<(), HostRejection> {
    match password.is_none_or(PasswordHash::is_well_formed) {
        true => Ok(()),
        false => Err(HostRejection::BadPasswordHash { name: name.chars().take(80).collect() }),
    }
}

fn drop_user(state: &mut HostState, name: &str) -> Result<(), HostRejection> {
    if !state.users.contains_key(name) {
        return Err(unknown(name));
    }
    // The only remaining user may always be dropped. Access is then limited to the servers' own
    // hosts.
    if state.users.len() > 1 {
        check_admin_remains(state, name)?;
    }
    state.users.remove(name);
    Ok(())
}

fn grants_of<'a>(state: &'a HostState, name: &str) -> Result<&'a Grants, HostRejection> {
    state.users.get(name).map(|user| &user.grants).ok_or_else(|| unknown(name))
}

fn set_grants(state: &mut HostState, name: &str, grants: Grants) -> Result<(), HostRejection> {
    grants.check()?;
    if !is_admin(&grants) {
        check_admin_remains(state, name)?;
    }
    user_mut(state, name)?.grants = grants;
    Ok(())
}

fn is_admin(grants: &Grants) -> bool {
    grants.cluster_role() == Some(UserRole::Admin)
}

/// Without an admin, users could be managed only from the servers' own hosts.
fn check_admin_remains(state: &HostState, name: &str) -> Result<(), HostRejection> {
    let mut admins = state.users.iter().filter(|(_, user)| is_admin(&user.grants));
    match (admins.next(), admins.next()) {
        (Some((only, _)), None) if only == name => {
            Err(HostRejection::LastAdmin { name: only.clone() })
        }
        _ => Ok(()),
    }
}

fn add_token(
    state: &mut HostState,
    name: &str,
    token: &str,
    value: &AccessToken,
) -> Result<(), HostRejection> {
    check_user_name(token)?;
    value.limit.iter().try_for_each(Grants::check)?;
    let user = user_mut(state, name)?;
    if user.tokens.contains_key(token) {
        let (user, token) = (name.to_owned(), token.to_owned());
        return Err(HostRejection::TokenExists { user, token });
    }
    if user.tokens.len() >= User::TOKENS_MAX {
        return Err(HostRejection::TooManyTokens { user: name.to_owned(), max: User::TOKENS_MAX });
    }
    user.tokens.insert(token.to_owned(), value.clone());
    Ok(())
}

fn drop_token(state: &mut HostState, name: &str, token: &str) -> Result<(), HostRejection> {
    let (user, name) = (user_mut(state, name)?, name.to_owned());
    let unknown =
        || HostRejection::UnknownToken { user: name, token: token.chars().take(80).collect() };
    user.tokens.remove(token).map(drop).ok_or_else(unknown)
}

fn unknown(name: &str) -> HostRejection {
    HostRejection::UnknownUser { name: name.chars().take(80).collect() }
}

/// Copy-on-write access to a user. Earlier configuration versions are unaffected.
fn user_mut<'a>(state: &'a mut HostState, name: &str) -> Result<&'a mut User, HostRejection> {
    state.users.get_mut(name).map(Arc::make_mut).ok_or_else(|| unknown(name))
}
