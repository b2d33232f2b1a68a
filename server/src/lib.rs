//! The commands of the `quorate` binary. They do not know how a node serves its clients, which is the job of
//! `quorate-service`. Applications use that crate or `quorate-client`, not this one.
#![forbid(unsafe_code)]

mod api_client;
mod args;
mod cli;
mod commands;
mod exit;
mod output;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod test_support;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser};

use crate::cli::Command;
#[doc(hidden)]
pub use crate::commands::script::fuzzing::check_script;
use crate::commands::shell::sqlite3;

/// Runs the command in the process's arguments, and returns its exit code.
pub fn run() -> ExitCode {
    let mut arguments = std::env::args_os();
    let result = match arguments
        .next()
        .is_some_and(|name| std::path::Path::new(&name).ends_with(sqlite3::NAME))
    {
        true => sqlite3::run(&Vec::from_iter(arguments)),
        false => run_command(cli::Cli::parse().command),
    };
    result.map_or_else(|failure| failure.report(), |()| ExitCode::SUCCESS)
}

fn run_command(command: Command) -> Result<(), exit::Failure> {
    match command {
        Command::Start(args) => commands::start::run(&args, &cli::Cli::command()),
        Command::Status(args) => commands::status::run(&args),
        Command::Stop(args) => commands::stop::run(&args),
        Command::Server(args) => commands::server::run(&args),
        Command::Db(args) => commands::db::run(&args),
        Command::User(args) => commands::user::run(&args),
        Command::Key(args) => commands::key::run(&args),
        Command::Origins(args) => commands::origins::run(&args),
        Command::Ps(args) => commands::activity::ps(&args),
        Command::Cancel(args) => commands::activity::cancel(&args),
        Command::Sql(args) => commands::sql::run(&args),
        Command::Shell(args) => commands::shell::run(&args),
        Command::Import(args) => commands::import::run(&args),
        Command::Export(args) => commands::export::run(&args),
        Command::Changes(args) => commands::changes::run(&args),
        Command::Proxy(args) => commands::proxy::run(&args, &cli::Cli::command()),
        Command::Run(args) => commands::run::run(&args),
        Command::Playground(args) => commands::playground::run(&args),
        Command::Verify(args) => commands::verify::run(&args),
        Command::Sync(args) => commands::sync::run(&args),
        Command::Backup(args) => commands::backup::run(&args),
        Command::Backups(args) => commands::backups::run(&args),
        Command::Restore(args) => commands::restore::run(&args),
        Command::RestoreCluster(args) => commands::restore_cluster::run(&args),
        Command::Upgrade(args) => commands::upgrade::run(&args),
        Command::Merge(args) => commands::merge::run(&args),
        Command::Recover(args) => commands::recover::run(&args),
        Command::NewIdentity(args) => commands::new_identity::run(&args),
        Command::Completions { shell } => cli::completions(shell),
    }
}
