//! Arguments of `quorate user`.

use clap::{Subcommand, ValueEnum};

use super::Target;

/// Subcommands of `quorate user`.
#[derive(Subcommand, Debug)]
#[command(after_help = "\
Roles: a reader can view the cluster and query databases, a writer can also write, and an admin can
do everything. Until a user exists, each node accepts only local connections. The first user must
be an admin; after that, every request needs a token or password. The admin.token in a node's data
directory always works on that node's host, so you cannot lock yourself out.")]
pub(crate) enum User {
    /// Add a user
    #[command(after_help = "\
Examples:
  quorate user add ada --role admin
  quorate user add app --role writer            then run: quorate user token add app
  quorate user add bob --role reader --password-stdin < password.txt")]
    Add {
        /// User name: 1 to 64 letters, digits, '-', '_', '.' and '@'
        name: String,
        /// The user's role
        #[arg(long)]
        role: UserRole,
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
    /// Change a user's role
    #[command(after_help = "Example:\n  quorate user role bob writer")]
    Role {
        /// User name
        name: String,
        /// The new role
        role: UserRole,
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
    /// Can view the cluster and query databases.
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
        let max = crate::http::EXPIRES_MAX.as_secs();
        parsed
            .filter(|seconds| (1..=max).contains(seconds))
            .map(Self)
            .ok_or("expected a number followed by s, m, h, d or w, such as 90d, up to 100 years")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
