//! `quorate user`: manages users, passwords and tokens.

use std::io::{self, BufRead as _};

use clap::{Subcommand, ValueEnum};
use quorate_node::configuration::{Grants, UserRole as Role, WILDCARD};
use quorate_service::api::users::{
    EXPIRES_MAX, GrantRequest, NewToken, Password, PasswordRequest, TokenRequest, TokenView,
    UserRequest, UserView,
};
use quorate_service::auth::unix_time;
use quorate_text::Invisible;
use serde::Serialize;
use ureq::http::Method;

use super::{commit_change, print_warnings, warn_if_pending};
use crate::api_client::{Client, prompt_for_password, segment};
use crate::args::Target;
use crate::exit::Failure;
use crate::output::{print, print_json, table};

/// Subcommands of `quorate user`.
#[derive(Subcommand, Debug)]
#[command(
    after_help = "Roles: a monitor can view the status and the metrics, a reader can also query databases, \
     a writer can also write, and an admin can do everything. A role can be limited to some databases, and its holder then \
     learns nothing about the others. Until a user exists, each node accepts only local connections: they \
     can view the status, but SQL and changes need the node's admin token, which commands read \
     from --data. The first user must be an admin; after that, every request needs a token or \
     password. The admin.token in a node's data directory always works on that node's host, so \
     you cannot lock yourself out."
)]
pub(crate) enum User {
    /// Add a user
    #[command(after_help = "\
Examples:
  quorate user add ada --role admin
  quorate user add app --role writer            then run: quorate user token add app
  quorate user add prometheus --role monitor
  quorate user add shop --role writer --db shop --db 'tenant_*'
  quorate user add bob --role reader --password-stdin < password.txt")]
    Add {
        /// User name: 1 to 64 letters, digits, '-', '_', '.' and '@'
        name: String,
        /// The user's role
        #[arg(long)]
        role: UserRole,
        /// Give the role only on this database, or on those that start with PREFIX*; repeatable
        #[arg(long = "db", value_name = "PATTERN")]
        databases: Vec<String>,
        /// Read a password (8 to 1024 bytes) from the first line of standard input
        #[arg(long)]
        password_stdin: bool,
        #[command(flatten)]
        target: Target,
    },
    /// List users and the names of their tokens
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Drop a user and all of the user's tokens
    #[command(after_help = "Example:\n  quorate user drop bob")]
    Drop {
        /// User name
        name: String,
        #[command(flatten)]
        target: Target,
    },
    /// Change a user's role on the whole cluster
    #[command(after_help = "Example:\n  quorate user role bob writer")]
    Role {
        /// User name
        name: String,
        /// The new role
        role: UserRole,
        #[command(flatten)]
        target: Target,
    },
    /// Give a user a role on a database, or on all whose names have a prefix
    #[command(after_help = "\
Examples:
  quorate user grant app writer shop
  quorate user grant app reader 'tenant_*'

The database need not exist. Where several patterns match, the highest role applies. An admin of a
database can also back it up, restore it and verify it.")]
    Grant {
        /// User name
        name: String,
        /// The role
        role: UserRole,
        /// A database name, or PREFIX*
        pattern: String,
        #[command(flatten)]
        target: Target,
    },
    /// Remove one of a user's grants, and end the work that depended on it
    #[command(after_help = "\
Examples:
  quorate user revoke app shop
  quorate user revoke app '*'                   remove the role on the whole cluster")]
    Revoke {
        /// User name
        name: String,
        /// A pattern, as `quorate user list` shows it
        pattern: String,
        #[command(flatten)]
        target: Target,
    },
    /// Change a user's password; prompts for it unless --password-stdin is given
    #[command(after_help = "\
Examples:
  quorate user password ada
  quorate user password ada --password-stdin < password.txt
  quorate user password ada --none              allow tokens only")]
    Password {
        /// User name
        name: String,
        /// Read the password from the first line of standard input
        #[arg(long)]
        password_stdin: bool,
        /// Remove the password
        #[arg(long, conflicts_with = "password_stdin")]
        none: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Create and revoke tokens for applications
    #[command(subcommand)]
    Token(UserToken),
}

/// Subcommands of `quorate user token`.
#[derive(Subcommand, Debug)]
pub(crate) enum UserToken {
    /// Create a token and print it. It cannot be shown again, because only its hash is stored
    #[command(after_help = "\
Examples:
  quorate user token add app
  quorate user token add app --name ci --expires 90d
  quorate user token add app --db shop --role reader
  QUORATE_TOKEN=$(quorate user token add app)   only the token goes to standard output")]
    Add {
        /// User name
        user: String,
        /// Token name [default: token-1, token-2, ...]
        #[arg(long)]
        name: Option<String>,
        /// Lifetime: a number followed by s, m, h, d or w [default: never expires]
        #[arg(long, value_name = "SPAN")]
        expires: Option<TokenLifetime>,
        /// Limit the token to this database, or to those that start with PREFIX*; repeatable
        #[arg(long = "db", value_name = "PATTERN")]
        databases: Vec<String>,
        /// Limit the token to this role. It never has more rights than its user
        #[arg(long)]
        role: Option<UserRole>,
        #[command(flatten)]
        target: Target,
    },
    /// Revoke a token on all servers
    #[command(after_help = "Example:\n  quorate user token drop app ci")]
    Drop {
        /// User name
        user: String,
        /// Token name
        name: String,
        #[command(flatten)]
        target: Target,
    },
}

/// A user's role.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum UserRole {
    /// Can view the status and the metrics, but no data.
    Monitor,
    /// Can also query databases.
    Reader,
    /// Can also write to databases.
    Writer,
    /// Can do everything.
    Admin,
}

/// A token lifetime in seconds, parsed from text such as `90d`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TokenLifetime(pub(crate) u64);

impl std::str::FromStr for TokenLifetime {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let units = [('s', 1), ('m', 60), ('h', 3600), ('d', 24 * 3600), ('w', 7 * 24 * 3600)];
        let parsed = units.iter().find_map(|(unit, seconds)| {
            let number: u64 = text.strip_suffix(*unit)?.parse().ok()?;
            number.checked_mul(*seconds)
        });
        let max = EXPIRES_MAX.as_secs();
        parsed
            .filter(|seconds| (1..=max).contains(seconds))
            .map(Self)
            .ok_or("expected a number followed by s, m, h, d or w, such as 90d, up to 100 years")
    }
}

pub(crate) fn run(args: &User) -> Result<(), Failure> {
    match args {
        User::Add { name, role, databases, password_stdin, target } => {
            let password = password_stdin.then(from_stdin).transpose()?;
            let with_password = password.is_some();
            let role = role_of(*role);
            let scope = if databases.is_empty() {
                String::new()
            } else {
                format!(" on {}", databases.join(", "))
            };
            let request = UserRequest { grants: grants(role, databases), password };
            let version = send_change(target, Method::PUT, &[name], &request)?;
            println!("added user {name} with role {role}{scope} (configuration version {version})");
            // The first user turns authentication on.
            let users: Vec<UserView> =
                Client::find(target)?.get("/admin/users").unwrap_or_default();
            if users.len() == 1 {
                println!(
                    "authentication is now required: every client needs a token or password. On a \
                     node's host, --data is sufficient"
                );
            }
            if !with_password {
                println!(
                    "{name} has no password: create a token with `quorate user token add {name}`, \
                     or set a password with `quorate user password {name}`"
                );
            }
        }
        User::List { json, target } => {
            let users: Vec<UserView> = Client::find(target)?.get("/admin/users")?;
            return if *json { print_json(&users) } else { print(&list(&users, unix_time())) };
        }
        User::Drop { name, target } => {
            let version = send_change(target, Method::DELETE, &[name], &())?;
            println!(
                "dropped user {name} and all of the user's tokens (configuration version \
                 {version})"
            );
            // This request fails if the caller has just dropped their own user.
            let remaining: Result<Vec<UserView>, _> = Client::find(target)?.get("/admin/users");
            if remaining.is_ok_and(|remaining| remaining.is_empty()) {
                println!("no users remain: each node now accepts only local connections");
            }
        }
        User::Role { name, role, target } => {
            let role = role_of(*role);
            let version = send_change(
                target,
                Method::PUT,
                &[name, "grants", WILDCARD],
                &GrantRequest { role },
            )?;
            println!("{name} has the role {role} (configuration version {version})");
        }
        User::Grant { name, role, pattern, target } => {
            let role = role_of(*role);
            let version = send_change(
                target,
                Method::PUT,
                &[name, "grants", pattern],
                &GrantRequest { role },
            )?;
            println!("{name} has the role {role} on {pattern} (configuration version {version})");
        }
        User::Revoke { name, pattern, target } => {
            let version = send_change(target, Method::DELETE, &[name, "grants", pattern], &())?;
            println!("revoked the grant of {name} on {pattern} (configuration version {version})");
        }
        User::Password { name, password_stdin, none, target } => {
            let password = match (none, password_stdin) {
                (true, _) => None,
                (false, true) => Some(from_stdin()?),
                (false, false) => Some(prompt_new_password(name)?),
            };
            let request = password.map(|password| PasswordRequest { password });
            let method = if *none { Method::DELETE } else { Method::PUT };
            let version = send_change(target, method, &[name, "password"], &request)?;
            let action = if *none { "password removed" } else { "password changed" };
            println!("{action} for {name} (configuration version {version})");
        }
        User::Token(token) => token_command(token)?,
    }
    Ok(())
}

fn token_command(args: &UserToken) -> Result<(), Failure> {
    match args {
        UserToken::Add { user, name, expires, databases, role, target } => {
            let is_limited = role.is_some() || !databases.is_empty();
            let request = TokenRequest {
                name: name.clone(),
                expires_seconds: expires.map(|lifetime| lifetime.0),
                limit: is_limited.then(|| grants(role.map_or(Role::Admin, role_of), databases)),
            };
            let NewToken { change, token, name } =
                Client::find(target)?.change(Method::POST, &path(&[user, "tokens"]), &request)?;
            warn_if_pending(&change.pending);
            eprintln!(
                "created token '{name}' for {user}; it is shown only once (revoke it with \
                 `quorate user token drop {user} {name}`):"
            );
            print(&format!("{token}\n"))
        }
        UserToken::Drop { user, name, target } => {
            let version = send_change(target, Method::DELETE, &[user, "tokens", name], &())?;
            println!("revoked token '{name}' of {user} (configuration version {version})");
            Ok(())
        }
    }
}

fn path(parts: &[&str]) -> String {
    parts.iter().fold("/admin/users".to_owned(), |path, part| format!("{path}/{}", segment(part)))
}

fn send_change(
    target: &Target,
    method: Method,
    parts: &[&str],
    request: &impl Serialize,
) -> Result<u64, Failure> {
    commit_change(&Client::find(target)?, method, &path(parts), request)
}

/// `role` on each of `databases`, or on the whole cluster if there are none.
fn grants(role: Role, databases: &[String]) -> Grants {
    match databases.is_empty() {
        true => Grants::cluster(role),
        false => databases.iter().map(|pattern| (pattern.clone(), role)).collect(),
    }
}

fn role_of(role: UserRole) -> Role {
    match role {
        UserRole::Monitor => Role::Monitor,
        UserRole::Reader => Role::Reader,
        UserRole::Writer => Role::Writer,
        UserRole::Admin => Role::Admin,
    }
}

/// Reads a password from the first line of standard input.
fn from_stdin() -> Result<Password, Failure> {
    let mut bytes = Vec::new();
    let read = io::stdin().lock().read_until(b'\n', &mut bytes);
    // The same file must set the same password as in 0.3.0.
    let line = read.and_then(|_| Ok(quorate_text::decode_verbatim(&bytes)?));
    let line =
        line.map_err(|error| Failure::Usage(format!("cannot read standard input: {error}")))?;
    let line = line.trim_end_matches(['\n', '\r']);
    if line.is_empty() {
        let problem = "--password-stdin: the first line of standard input is empty";
        return Err(Failure::usage(problem));
    }
    if let Some(found) = Invisible::find(line) {
        print_warnings(&[format!("the password has {found}, and does not work without it")]);
    }
    Ok(line.to_owned().into())
}

fn prompt_new_password(name: &str) -> Result<Password, Failure> {
    let no_terminal = "cannot prompt for the new password without a terminal; use --password-stdin";
    let first = prompt_for_password(&format!("New password for {name}: "), no_terminal)?;
    let second = prompt_for_password("Repeat the password: ", no_terminal)?;
    if first != second {
        return Err(Failure::usage("the passwords do not match; nothing was changed"));
    }
    Ok(first.into())
}

fn list(users: &[UserView], now: u64) -> String {
    if users.is_empty() {
        return "no users: each node accepts only local connections; add one with `quorate user add \
             NAME --role admin`\n"
            .to_owned();
    }
    let mut table = table(&["USER", "ROLE", "PASSWORD", "TOKENS"]);
    for user in users {
        let tokens: Vec<String> =
            user.tokens.iter().map(|token| format_token(token, now)).collect();
        let tokens = if tokens.is_empty() { "-".to_owned() } else { tokens.join("\n") };
        let password = if user.password { "yes" } else { "-" };
        let roles = Vec::from_iter(user.grants.iter().map(format_grant));
        let roles = if roles.is_empty() { "-".to_owned() } else { roles.join("\n") };
        table.add_row([user.user.as_str(), &roles, password, &tokens]);
    }
    format!("{table}\n")
}

fn format_grant((pattern, role): (&str, Role)) -> String {
    if pattern == WILDCARD { role.to_string() } else { format!("{role} on {pattern}") }
}

/// Formats a token's name, age, expiry and limit.
fn format_token(token: &TokenView, now: u64) -> String {
    let age = format_duration(now.saturating_sub(token.created));
    let expiry = match token.expires {
        None => String::new(),
        Some(_) if token.expired => ", expired".to_owned(),
        Some(at) => format!(", expires in {}", format_duration(at.saturating_sub(now))),
    };
    let limit = Vec::from_iter(token.limit.iter().flat_map(Grants::iter).map(format_grant));
    let limit =
        if limit.is_empty() { String::new() } else { format!("; at most {}", limit.join(", ")) };
    format!("{} (created {age} ago{expiry}{limit})", token.name)
}

/// Formats a duration, rounded to the largest unit that fits.
fn format_duration(seconds: u64) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let fits = units.iter().find(|(length, _)| seconds >= *length);
    fits.map_or(format!("{seconds} s"), |(length, unit)| {
        format!("{} {unit}", (seconds + length / 2) / length)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_list_shows_token_age_and_expiry() {
        let token = |name: &str, expires, expired| TokenView {
            name: name.into(),
            created: 1000,
            expires,
            expired,
            limit: None,
        };
        let user = |tokens| UserView {
            user: "ada".to_owned(),
            role: Some(Role::Admin),
            grants: Grants::cluster(Role::Admin),
            password: true,
            tokens,
        };
        let tokens = vec![
            token("a", None, false),
            token("b", Some(1000 + 90 * 86_400), false),
            token("c", Some(1001), true),
        ];
        let text = list(&[user(tokens)], 1000 + 2 * 3600);
        for part in
            ["ada", "admin", "yes", "a (created 2 h ago)", "expires in 90 d", "ago, expired"]
        {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
        assert!(list(&[], 0).contains("quorate user add"));
    }

    #[test]
    fn lifetime_parses_number_and_unit() {
        for (text, seconds) in
            [("1s", 1), ("5m", 300), ("2h", 7200), ("90d", 7_776_000), ("1w", 604_800)]
        {
            assert_eq!(text.parse(), Ok(TokenLifetime(seconds)));
        }
        for wrong in ["", "0d", "90", "d", "-1d", "1.5d", "1y", "36501d", "99999999999999999999d"] {
            assert!(wrong.parse::<TokenLifetime>().is_err(), "{wrong}");
        }
    }
}
