//! The top-level command-line parser.
//!
//! Doc comments on clap types, here and in [`crate::commands`], are the `--help` text.

use crate::output::print;
use clap::CommandFactory as _;
use clap::{Parser, Subcommand};

use crate::commands::activity::{Cancel, Ps};
use crate::commands::backup::Backup;
use crate::commands::backups::Backups;
use crate::commands::changes::Changes;
use crate::commands::db::Db;
use crate::commands::export::Export;
use crate::commands::import::Import;
use crate::commands::key::Key;
use crate::commands::merge::Merge;
use crate::commands::new_identity::NewIdentity;
use crate::commands::origins::Origins;
use crate::commands::playground::PlaygroundArgs;
use crate::commands::proxy::ProxyArgs;
use crate::commands::recover::Recover;
use crate::commands::restore::Restore;
use crate::commands::restore_cluster::RestoreCluster;
use crate::commands::run::Run;
use crate::commands::server::Server;
use crate::commands::shell::Shell;
use crate::commands::sql::Sql;
use crate::commands::start::Start;
use crate::commands::status::Status;
use crate::commands::stop::Stop;
use crate::commands::sync::SyncArgs;
use crate::commands::upgrade::Upgrade;
use crate::commands::user::User;
use crate::commands::verify::Verify;
use crate::exit;
use crate::exit::Failure;

const QUICK_START: &str = "\
Start three nodes on one machine; they discover each other and form a cluster:
  quorate start --data a
  quorate start --data b
  quorate start --data c
  quorate status --data a";

/// A self-forming, Raft-replicated SQLite cluster.
#[derive(Parser, Debug)]
#[command(
    name = "quorate",
    version,
    max_term_width = 100,
    arg_required_else_help = true,
    after_help = QUICK_START,
    after_long_help = format!("{QUICK_START}\n\n{}", exit::CODES)
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The subcommands of `quorate`.
#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Start a node, which joins an existing cluster or bootstraps a new one
    Start(Box<Start>),
    /// Show the cluster status as seen by a running node
    Status(Status),
    /// Shut down a running node gracefully
    Stop(Stop),
    /// List or remove servers, or change their roles, registrations or copies
    #[command(subcommand)]
    Server(Server),
    /// Create, drop, configure and list databases
    #[command(subcommand)]
    Db(Db),
    /// Manage users, passwords and tokens
    #[command(subcommand)]
    User(User),
    /// Manage the public keys that verify signed tokens
    #[command(subcommand)]
    Key(Key),
    /// Choose the web pages that may use the HTTP API
    #[command(subcommand)]
    Origins(Origins),
    /// List the running statements and open transactions of the cluster
    Ps(Ps),
    /// End a running statement or an open transaction
    Cancel(Cancel),
    /// Run SQL statements through any node
    Sql(Sql),
    /// Run SQL interactively or from a script, with automatic failover
    Shell(Shell),
    /// Load CSV, TSV, JSON, JSON Lines or SQL into a database, in one transaction
    Import(Box<Import>),
    /// Write a table, a query's result or a whole database to a file
    Export(Export),
    /// Print the changes to a database, and optionally keep following them
    Changes(Changes),
    /// Run a local proxy that gives HTTP and libSQL clients automatic failover
    Proxy(ProxyArgs),
    /// Run a program whose SQLite driver can then open a cluster through a .quorate file
    Run(Run),
    /// Run a local demo cluster with a live writer, and kill or freeze its nodes
    Playground(PlaygroundArgs),
    /// Check that all copies of a database are identical, without blocking writes
    Verify(Verify),
    /// Bring a node's copies of a database up to date, or force a full sync
    Sync(SyncArgs),
    /// Back up a database to a file, without blocking writes
    Backup(Backup),
    /// List, search or verify continuous backups, undo a transaction, or change their keys
    #[command(subcommand)]
    Backups(Backups),
    /// Replace the contents of a database or shard with a backup
    Restore(Restore),
    /// Rebuild a whole cluster from its continuous backup
    RestoreCluster(RestoreCluster),
    /// Show or finalize a rolling upgrade
    #[command(subcommand)]
    Upgrade(Upgrade),
    /// Resolve a SPLIT: join the other cluster, archiving databases whose names conflict
    Merge(Merge),
    /// Continue with the remaining servers after the cluster has lost its quorum for good
    Recover(Recover),
    /// Set a stopped node's outdated or unreadable data aside, so that it rejoins as a new server
    NewIdentity(NewIdentity),
    /// Print a shell completion script
    #[command(after_help = "Example:\n  source <(quorate completions bash)")]
    Completions {
        /// The shell to generate the script for
        shell: clap_complete::Shell,
    },
}

pub(crate) fn completions(shell: clap_complete::Shell) -> Result<(), Failure> {
    // Buffered, because the generator panics on a write error such as a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "quorate", &mut script);
    print(&String::from_utf8_lossy(&script))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn help_hides_token_from_environment() {
        let command = Cli::command();
        let status = command.find_subcommand("status").unwrap();
        let token = status.get_arguments().find(|arg| arg.get_id() == "token").unwrap();
        assert!(token.is_hide_env_values_set());
    }

    fn leaves(command: &clap::Command) -> Vec<clap::Command> {
        match command.has_subcommands() {
            true => command.get_subcommands().flat_map(leaves).collect(),
            false => vec![command.clone()],
        }
    }

    #[test]
    fn every_command_that_uses_a_cluster_has_the_same_flags_for_it() {
        let mut others = leaves(&Cli::command());
        others.retain(|command| !command.get_groups().any(|group| group.get_id() == "Target"));
        let names = Vec::from_iter(others.iter().map(clap::Command::get_name));
        assert_eq!(names, ["start", "playground", "new-identity", "completions"]);
    }

    #[test]
    fn variables_of_start_are_named_after_their_flags() {
        let command = Cli::command();
        for arg in command.find_subcommand("start").unwrap().get_arguments() {
            let flag = arg.get_long().unwrap();
            let name = format!("QUORATE_{}", flag.to_uppercase().replace('-', "_"));
            assert!(arg.is_hide_set() || arg.get_env() == Some(name.as_ref()), "--{flag}");
        }
    }

    #[test]
    fn every_exit_code_is_documented() {
        for code in [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 130] {
            assert!(exit::CODES.contains(&format!("\n  {code:<5}")), "{code}");
        }
    }
}
