//! Selects the credentials that a CLI command sends to a node.

use std::ffi::{OsStr, OsString};
use std::io::{ErrorKind, IsTerminal as _};
use std::sync::OnceLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_service::auth::admin_token;
use quorate_text::Invisible;

use crate::args::Target;
use crate::exit::Failure;

/// Environment variable that is checked for a password before prompting.
const PASSWORD_ENV: &str = "QUORATE_PASSWORD";

/// The credentials available to a command.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum Authorization {
    /// The value of the `Authorization` header.
    Header(String),
    Missing,
    /// The node's admin token cannot be read; holds the path and the error. Not fatal, because many
    /// requests need no credentials.
    Unreadable(String),
}

impl Authorization {
    pub(super) fn header(&self) -> Option<&str> {
        match self {
            Self::Header(header) => Some(header),
            Self::Missing | Self::Unreadable(_) => None,
        }
    }
}

/// Selects credentials in this order: `--user`, `--token`, `--token-file`, and, if the node is
/// `local`, the admin token in its data directory. A flag overrides the variables of all three.
///
/// # Errors
/// [`Failure::Usage`] if the token file is unreadable, or a password is needed and there is no
/// terminal.
pub(super) fn authorization(target: &Target, local: bool) -> Result<Authorization, Failure> {
    let target = &without_overridden_variables(target, |name| std::env::var_os(name));
    if let Some(user) = &target.user {
        let password = password_of(user)?;
        let basic = BASE64.encode(format!("{user}:{password}"));
        return Ok(Authorization::Header(format!("Basic {basic}")));
    }
    if let Some(token) = target.token.as_deref().filter(|token| !token.is_empty()) {
        return bearer("--token", token);
    }
    if let Some(file) = &target.token_file {
        let flag = format!("token file {}", file.display());
        let text =
            quorate_text::read(file).map_err(|error| Failure::Usage(format!("{flag}: {error}")))?;
        return bearer(&flag, text.trim());
    }
    // Never send the local node's admin token to another node.
    if !local {
        return Ok(Authorization::Missing);
    }
    let file = admin_token::path(&target.data_dir());
    match quorate_text::read(&file) {
        Ok(text) => bearer("admin.token", text.trim()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Authorization::Missing),
        Err(error) => Ok(Authorization::Unreadable(format!("{}: {error}", file.display()))),
    }
}

/// Drops the credentials that come from a `variable` if a flag gives others. Otherwise a command with
/// `--token-file` could run with the rights of a forgotten `QUORATE_TOKEN`.
fn without_overridden_variables(
    target: &Target,
    variable: impl Fn(&str) -> Option<OsString>,
) -> Target {
    let is_flag =
        |name, value: &OsStr| !value.is_empty() && variable(name).as_deref() != Some(value);
    let mut flags = target.clone();
    flags.user.take_if(|user| !is_flag("QUORATE_USER", user.as_ref()));
    flags.token.take_if(|token| !is_flag("QUORATE_TOKEN", token.as_ref()));
    flags.token_file.take_if(|file| !is_flag("QUORATE_TOKEN_FILE", file.as_os_str()));
    let has_flag = flags.user.is_some() || flags.token.is_some() || flags.token_file.is_some();
    if has_flag { flags } else { target.clone() }
}

/// Like [`authorization`], but returns the bare token. `None` if there is no token or `target`
/// names a user.
///
/// # Errors
/// See [`authorization`]. Also fails if the node's admin token cannot be read.
pub(crate) fn resolve_token(target: &Target, local: bool) -> Result<Option<String>, Failure> {
    match authorization(target, local)? {
        Authorization::Header(header) => Ok(header.strip_prefix("Bearer ").map(str::to_owned)),
        Authorization::Missing => Ok(None),
        Authorization::Unreadable(reason) => Err(Failure::Usage(format!(
            "cannot read the node's admin token: {reason}. Pass a token with QUORATE_TOKEN, \
             --token or --token-file"
        ))),
    }
}

/// Builds a bearer header, rejecting tokens that are not valid in a header value.
fn bearer(source: &str, token: &str) -> Result<Authorization, Failure> {
    if token.is_empty() {
        return Err(Failure::Usage(format!("{source}: invalid token: it is empty")));
    }
    if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        let found = token.lines().find_map(Invisible::find).map(|it| format!(", but it has {it}"));
        return Err(Failure::Usage(format!(
            "{source}: invalid token: expected a single line of printable ASCII without spaces{}",
            found.unwrap_or_default()
        )));
    }
    Ok(Authorization::Header(format!("Bearer {token}")))
}

/// Returns the user's password. It is cached so that a command that polls prompts only once.
fn password_of(user: &str) -> Result<&'static str, Failure> {
    static CACHED: OnceLock<String> = OnceLock::new();
    if let Some(cached) = CACHED.get() {
        return Ok(cached);
    }
    if user.contains(':') {
        return Err(Failure::Usage(format!("--user {user}: a user name cannot contain a colon")));
    }
    let password = match std::env::var(PASSWORD_ENV) {
        Ok(password) => password,
        Err(_) => prompt_for_password(
            &format!("Password for {user}: "),
            &format!(
                "cannot prompt for the password of {user} without a terminal; set {PASSWORD_ENV}"
            ),
        )?,
    };
    Ok(CACHED.get_or_init(|| password))
}

/// Prompts for a password without echoing it.
///
/// # Errors
/// [`Failure::Usage`] with the message `no_terminal_error` if standard input is not a terminal.
pub(crate) fn prompt_for_password(
    prompt: &str,
    no_terminal_error: &str,
) -> Result<String, Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage(no_terminal_error));
    }
    rpassword::prompt_password(prompt)
        .map_err(|error| Failure::Usage(format!("cannot read the password: {error}")))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn admin_token_is_sent_only_to_local_node() {
        let data = tempfile::tempdir().unwrap();
        fs::write(admin_token::path(data.path()), "own-token\n").unwrap();
        let target = Target::for_data_dir(data.path());
        let auth = |local| authorization(&target, local).unwrap();
        assert_eq!(auth(true).header(), Some("Bearer own-token"));
        assert_eq!(auth(false), Authorization::Missing);
    }

    #[test]
    fn unreadable_token_file_is_named_in_error() {
        let data = tempfile::tempdir().unwrap();
        let target = Target::for_data_dir(data.path());
        assert_eq!(authorization(&target, true).unwrap(), Authorization::Missing);
        // Use a directory, because root can read a file regardless of its permissions.
        let file = admin_token::path(data.path());
        fs::create_dir(&file).unwrap();
        let Authorization::Unreadable(message) = authorization(&target, true).unwrap() else {
            panic!("the token file was readable")
        };
        assert!(
            message.contains(file.to_str().unwrap()) && message.contains("directory"),
            "{message}"
        );
        assert!(resolve_token(&target, true).is_err());
        assert_eq!(resolve_token(&target, false).unwrap(), None);
    }

    #[test]
    fn flag_overrides_the_variables_of_other_credentials() {
        let variable = |name: &str| (name == "QUORATE_TOKEN").then(|| "inherited".into());
        let mut target = Target { token: Some("inherited".to_owned()), ..Target::default() };
        assert!(without_overridden_variables(&target, variable).token.is_some());
        target.token_file = Some("given".into());
        let chosen = without_overridden_variables(&target, variable);
        assert_eq!((chosen.token, chosen.token_file), (None, target.token_file));
    }

    #[test]
    fn explicit_credentials_override_admin_token() {
        let data = tempfile::tempdir().unwrap();
        fs::write(admin_token::path(data.path()), "own-token").unwrap();
        let file = data.path().join("other");
        fs::write(&file, " from-a-file \n").unwrap();
        let mut target = Target::for_data_dir(data.path());
        target.token_file = Some(file.clone());
        let auth = |target: &Target| {
            authorization(target, true).unwrap().header().unwrap_or_default().to_owned()
        };
        assert_eq!(auth(&target), "Bearer from-a-file");
        target.token = Some("given".to_owned());
        assert_eq!(auth(&target), "Bearer given");
        target.token = Some("two\nlines".to_owned());
        assert!(matches!(authorization(&target, true), Err(Failure::Usage(_))));
        target.token = None;
        fs::write(&file, "").unwrap();
        assert!(matches!(authorization(&target, true), Err(Failure::Usage(_))));
    }
}
