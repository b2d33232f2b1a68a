//! The transitions that add, change and remove users.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::cluster::Configuration;
use super::command::{Applied, change};
use super::rejection::Rejection;
use super::user::{AccessToken, PasswordHash, User, UserChange, UserRole};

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
        UserChange::Add { role, password } => add(config, name, *role, password.as_ref()),
        UserChange::Drop => drop_user(config, name),
        UserChange::Role(role) => set_role(config, name, *role),
        UserChange::Password(password) => {
            check_password(name, password.as_ref())?;
            Ok(change(&mut user_mut(config, name)?.password, password.clone()))
        }
        UserChange::AddToken { name: token, token: value } => {
            add_token(config, name, token, *value)
        }
        UserChange::DropToken { name: token } => drop_token(config, name, token),
    }
}

fn add(
    config: &mut Configuration,
    name: &str,
    role: UserRole,
    password: Option<&PasswordHash>,
) -> Result<Applied, Rejection> {
    check_user_name(name)?;
    check_password(name, password)?;
    if config.users.contains_key(name) {
        return Err(Rejection::UserExists { name: name.to_owned() });
    }
    if config.users.is_empty() && role != UserRole::Admin {
        return Err(Rejection::FirstUser { name: name.to_owned(), role });
    }
    if config.users.len() >= Configuration::USERS_MAX {
        return Err(Rejection::TooManyUsers { max: Configuration::USERS_MAX });
    }
    let user = User { role, password: password.cloned(), tokens: BTreeMap::new() };
    config.users.insert(name.to_owned(), Arc::new(user));
    Ok(Applied::Changed)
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

fn set_role(config: &mut Configuration, name: &str, role: UserRole) -> Result<Applied, Rejection> {
    let user = config.users.get(name).ok_or_else(|| unknown(name))?;
    if user.role == role {
        return Ok(Applied::Unchanged);
    }
    check_admin_remains(config, name)?;
    Ok(change(&mut user_mut(config, name)?.role, role))
}

/// Without an admin, users could be managed only from the servers' own hosts.
fn check_admin_remains(config: &Configuration, name: &str) -> Result<(), Rejection> {
    let mut admins = config.users.iter().filter(|(_, user)| user.role == UserRole::Admin);
    match (admins.next(), admins.next()) {
        (Some((only, _)), None) if only == name => Err(Rejection::LastAdmin { name: only.clone() }),
        _ => Ok(()),
    }
}

fn add_token(
    config: &mut Configuration,
    name: &str,
    token: &str,
    value: AccessToken,
) -> Result<Applied, Rejection> {
    check_user_name(token)?;
    let user = user_mut(config, name)?;
    if user.tokens.contains_key(token) {
        let (user, token) = (name.to_owned(), token.to_owned());
        return Err(Rejection::TokenExists { user, token });
    }
    if user.tokens.len() >= User::TOKENS_MAX {
        return Err(Rejection::TooManyTokens { user: name.to_owned(), max: User::TOKENS_MAX });
    }
    user.tokens.insert(token.to_owned(), value);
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
