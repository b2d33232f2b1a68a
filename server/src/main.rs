//! The `quorate` binary: command line, HTTP API and logging. The protocol logic is in
//! `quorate-core`, and the I/O in `quorate-io`.
#![forbid(unsafe_code)]

mod api;
mod api_client;
pub(crate) mod auth;
mod cli;
mod commands;
mod exit;
pub(crate) mod hrana;
mod http;
mod listening;
mod native;
mod node_info;
mod output;
pub(crate) mod proxy;
mod signals;

use std::process::ExitCode;

use clap::Parser;
use cli::Command;

fn main() -> ExitCode {
    let done = match cli::Cli::parse().command {
        Command::Start(args) => commands::start::run(&args),
        Command::Status(args) => commands::status(&args),
        Command::Stop(args) => commands::stop(&args),
        Command::Server(args) => commands::server(&args),
        Command::Db(args) => commands::db::db(&args),
        Command::User(args) => commands::user::user(&args),
        Command::Sql(args) => commands::db::sql(&args),
        Command::Shell(args) => commands::shell::run(&args),
        Command::Proxy(args) => commands::proxy::run(&args),
        Command::Playground(args) => commands::playground::run(&args),
        Command::Verify(args) => commands::verify::verify(&args),
        Command::Sync(args) => commands::sync_backup::sync(&args),
        Command::Backup(args) => commands::sync_backup::backup(&args),
        Command::Restore(args) => commands::restore::restore(&args),
        Command::Merge(args) => commands::merge::run(&args),
        Command::Recover(args) => commands::recover::run(&args),
        Command::Completions { shell } => commands::completions(shell),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}
