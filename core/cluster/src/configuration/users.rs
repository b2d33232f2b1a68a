//! The transitions of users and of signed tokens.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::command::change;
use super::{
    AccessToken, Applied, Configuration, Grants, PasswordHash, Rejection, SigningChange, User,
    UserChange, UserRole,
};

/// Validates a user or token name: 1 to 64 letters, digits, `-`, `_`, `.` and `@`, starting with a
/// letter or digit. A colon is excluded because it separates the name from the password.
///
/// # Errors
/// [`Rejection::BadUserName`].
pub fn check_user_name(name: &str) -> Result<(), Rejection> {
    let valid = (1..=64).contains(&name.len())
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@".contains(c));
    if valid {
        Ok(())
    } else {
        Err(Rejection::BadUserName { name: name.chars().take(80).collect() })
    }
}

pub(super) fn transition(
    config: &mut Configuration,
    name: &str,
    requested: &UserChange,
) -> Result<Applied, Rejection> {
    match requested {
        UserChange::Add { grants, password } => add(config, name, grants, password.as_ref()),
        UserChange::Drop => drop_user(config, name),
        UserChange::Grant { pattern, role } => {
            let known = grants_of(config, name)?.iter().map(|(it, role)| (it.to_owned(), role));
            let grants = known.chain([(pattern.clone(), *role)]).collect();
            set_grants(config, name, grants)
        }
        UserChange::Revoke { pattern } => {
            let mut grants = grants_of(config, name)?.clone();
            if !grants.remove(pattern) {
                let pattern = pattern.chars().take(80).collect();
                return Err(Rejection::UnknownGrant { user: name.to_owned(), pattern });
            }
            set_grants(config, name, grants)
        }
        UserChange::Password(password) => {
            check_password(name, password.as_ref())?;
            Ok(change(&mut user_mut(config, name)?.password, password.clone()))
        }
        UserChange::AddToken { name: token, token: value } => add_token(config, name, token, value),
        UserChange::DropToken { name: token } => drop_token(config, name, token),
    }
}

pub(super) fn change_signing(
    config: &mut Configuration,
    requested: &SigningChange,
) -> Result<Applied, Rejection> {
    // Without users, a node ignores all tokens but its own.
    if config.users.is_empty() && matches!(requested, SigningChange::AddKey { .. }) {
        return Err(Rejection::KeyWithoutUsers);
    }
    let mut signed = Arc::unwrap_or_clone(Arc::clone(&config.signed_tokens));
    signed.apply(requested, |name| config.databases.contains_key(name))?;
    Ok(change(&mut config.signed_tokens, Arc::new(signed)))
}

fn add(
    config: &mut Configuration,
    name: &str,
    grants: &Grants,
    password: Option<&PasswordHash>,
) -> Result<Applied, Rejection> {
    check_user_name(name)?;
    check_password(name, password)?;
    grants.check()?;
    if config.users.contains_key(name) {
        return Err(Rejection::UserExists { name: name.to_owned() });
    }
    if config.users.is_empty() && !is_admin(grants) {
        return Err(Rejection::FirstUser { name: name.to_owned() });
    }
    if config.users.len() >= Configuration::USERS_MAX {
        return Err(Rejection::TooManyUsers { max: Configuration::USERS_MAX });
    }
    let user =
        User { grants: grants.clone(), password: password.cloned(), tokens: BTreeMap::new() };
    config.users.insert(name.to_owned(), Arc::new(user));
    Ok(Applied::Changed)
}

/// Adds complete users, which replace those of the same names.
pub(super) fn add_all(
    config: &mut Configuration,
    users: &BTreeMap<String, Arc<User>>,
) -> Result<(), Rejection> {
    let existing = std::mem::take(&mut config.users);
    let kept = existing.iter().filter(|(name, _)| !users.contains_key(*name));
    let mut all: Vec<_> = users.iter().chain(kept).collect();
    all.sort_by_key(|(_, user)| !is_admin(&user.grants));
    for (name, user) in all {
        add(config, name, &user.grants, user.password.as_ref())?;
        for (token, value) in &user.tokens {
            add_token(config, name, token, value)?;
        }
    }
    Ok(())
}

fn check_password(name: &str, password: Option<&PasswordHash>) -> Result<(), Rejection> {
    match password.is_none_or(PasswordHash::is_well_formed) {
        true => Ok(()),
        false => Err(Rejection::BadPasswordHash { name: name.chars().take(80).collect() }),
    }
}

fn drop_user(config: &mut Configuration, name: &str) -> Result<Applied, Rejection> {
    if !config.users.contains_key(name) {
        return Err(unknown(name));
    }
    // The only remaining user may always be dropped. Access is then limited to the servers' own
    // hosts.
    if config.users.len() > 1 {
        check_admin_remains(config, name)?;
    }
    config.users.remove(name);
    Ok(Applied::Changed)
}

fn grants_of<'a>(config: &'a Configuration, name: &str) -> Result<&'a Grants, Rejection> {
    config.users.get(name).map(|user| &user.grants).ok_or_else(|| unknown(name))
}

fn set_grants(
    config: &mut Configuration,
    name: &str,
    grants: Grants,
) -> Result<Applied, Rejection> {
    grants.check()?;
    if !is_admin(&grants) {
        check_admin_remains(config, name)?;
    }
    Ok(change(&mut user_mut(config, name)?.grants, grants))
}

fn is_admin(grants: &Grants) -> bool {
    grants.cluster_role() == Some(UserRole::Admin)
}

/// Without an admin, users could be managed only from the servers' own hosts.
fn check_admin_remains(config: &Configuration, name: &str) -> Result<(), Rejection> {
    let mut admins = config.users.iter().filter(|(_, user)| is_admin(&user.grants));
    match (admins.next(), admins.next()) {
        (Some((only, _)), None) if only == name => Err(Rejection::LastAdmin { name: only.clone() }),
        _ => Ok(()),
    }
}

fn add_token(
    config: &mut Configuration,
    name: &str,
    token: &str,
    value: &AccessToken,
) -> Result<Applied, Rejection> {
    check_user_name(token)?;
    value.limit.iter().try_for_each(Grants::check)?;
    let user = user_mut(config, name)?;
    if user.tokens.contains_key(token) {
        let (user, token) = (name.to_owned(), token.to_owned());
        return Err(Rejection::TokenExists { user, token });
    }
    if user.tokens.len() >= User::TOKENS_MAX {
        return Err(Rejection::TooManyTokens { user: name.to_owned(), max: User::TOKENS_MAX });
    }
    user.tokens.insert(token.to_owned(), value.clone());
    Ok(Applied::Changed)
}

fn drop_token(config: &mut Configuration, name: &str, token: &str) -> Result<Applied, Rejection> {
    let (user, name) = (user_mut(config, name)?, name.to_owned());
    let unknown =
        || Rejection::UnknownToken { user: name, token: token.chars().take(80).collect() };
    user.tokens.remove(token).map(|_| Applied::Changed).ok_or_else(unknown)
}

fn unknown(name: &str) -> Rejection {
    Rejection::UnknownUser { name: name.chars().take(80).collect() }
}

/// Copy-on-write access to a user. Earlier configuration versions are unaffected.
fn user_mut<'a>(config: &'a mut Configuration, name: &str) -> Result<&'a mut User, Rejection> {
    config.users.get_mut(name).map(Arc::make_mut).ok_or_else(|| unknown(name))
}
