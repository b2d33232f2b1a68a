//! The flags that grant databases for local reads.

use std::path::PathBuf;

use clap::Args;
use quorate_runtime::LocalGrant;

use crate::Error;

/// The flags for local reads.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Local reads")]
#[non_exhaustive]
pub struct LocalReadArgs {
    /// Let the members of a Unix group read this node's copy of a database in their own processes,
    /// without a token. Repeat it for more databases
    #[arg(long, env = "QUORATE_LOCAL_READS", value_name = "DATABASE:GROUP", value_delimiter = ',',
        value_parser = parse_grant)]
    pub local_reads: Vec<(String, String)>,
    /// Where applications find the databases of --local-reads
    #[arg(
        long,
        env = "QUORATE_LOCAL_READS_DIR",
        value_name = "DIR",
        default_value = "/run/quorate"
    )]
    pub local_reads_dir: PathBuf,
}

impl LocalReadArgs {
    pub(super) fn grants(&self) -> Result<Vec<LocalGrant>, Error> {
        let mut grants: Vec<LocalGrant> = Vec::new();
        for (database, group) in self.local_reads.iter().cloned() {
            if !is_directory_name(&database) {
                return Err(Error::Settings(format!(
                    "--local-reads: invalid database '{database}'"
                )));
            }
            if grants.iter().any(|grant| grant.database == database) {
                return Err(Error::Settings(format!(
                    "--local-reads names '{database}' twice; a database can have only one group"
                )));
            }
            grants.push(LocalGrant { database, group, root: self.local_reads_dir.clone() });
        }
        Ok(grants)
    }
}

fn is_directory_name(name: &str) -> bool {
    !name.is_empty() && !name.starts_with('.') && !name.contains('/')
}

fn parse_grant(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once(':') {
        Some((database, group)) if is_directory_name(database) => {
            Ok((database.to_owned(), group.to_owned()))
        }
        _ => Err("expected a database and a Unix group, such as app:www-data"),
    }
}
