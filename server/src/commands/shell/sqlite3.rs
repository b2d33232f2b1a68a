//! The shell under the name `sqlite3`, which Rails and Laravel start in order to dump and load a schema.
//!
//! `quorate run` supplies it where the system's is missing, or cannot use the client library.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use quorate_client::Client;
use quorate_client::pointer_file::{PointerFile, Target};

use super::connect::ShellConnection;
use super::errors::ShellError;
use super::interpreter::Interpreter;
use super::session::Session;
use super::settings::Settings;
use crate::api_client::connect_failure;
use crate::commands::input::TextEncoding;
use crate::commands::row_format::{OutputMode, RowFormat};
use crate::commands::run::programs;
use crate::commands::script::statement;
use crate::exit::Failure;
use crate::output::terminal;

pub(crate) const NAME: &str = "sqlite3";

/// Runs `sqlite3 [OPTION]... FILE [SQL]...`. An ordinary file is left to the system's program.
pub(crate) fn run(arguments: &[OsString]) -> Result<(), Failure> {
    let (options, operands): (Vec<_>, Vec<_>) =
        arguments.iter().partition(|it| it.as_encoded_bytes().starts_with(b"-"));
    let Some(mut file) = operands.first().and_then(|it| PointerFile::named(it.as_encoded_bytes()))
    else {
        let missing = "sqlite3 is not installed, and the one of `quorate run` opens only a cluster's databases";
        let program = programs::find(NAME.as_ref()).ok_or_else(|| Failure::usage(missing))?;
        return Err(Failure::usage(Command::new(program).args(arguments).exec()));
    };
    let (mut mode, mut headers, mut is_read_only) = (OutputMode::List, false, file.is_read_only);
    for option in options {
        match option.to_string_lossy().trim_start_matches('-') {
            "bail" | "batch" => {}
            // The caller is a program that expects what `sqlite3` prints.
            "csv" => mode = OutputMode::RawCsv,
            "readonly" => is_read_only = true,
            name @ ("header" | "noheader") => headers = name == "header",
            name => {
                let unknown = || format!("the sqlite3 of `quorate run` has no option -{name}");
                mode = OutputMode::from_name(name).ok_or_else(|| Failure::Usage(unknown()))?;
            }
        }
    }
    let Target { database, shard, options, .. } = file.read().map_err(Failure::usage)?;
    let runtime = terminal::runtime()?;
    let client =
        runtime.block_on(Client::connect_with(options.clone(), &database, shard.as_deref()));
    let client = client.map_err(|error| connect_failure(&error))?;
    let connected =
        ShellConnection { client, options, database: Some(database), shard, data: None };
    let mut session = Session::new(runtime, connected)?;
    let mut settings = Settings::new(RowFormat { mode, headers, ..RowFormat::default() });
    settings.is_sqlite3 = true;
    for pragma in
        ["foreign_keys = OFF"].into_iter().chain(is_read_only.then_some("query_only = ON"))
    {
        session.run(&format!("PRAGMA {pragma}")).map_err(ShellError::into_failure)?;
    }
    if operands.len() == 1 {
        // `sqlite3` stores the bytes of a script as they are.
        return super::run_input(session, settings, TextEncoding::Raw);
    }
    let result = run_operands(Interpreter::new(&mut session, &mut settings), &operands[1..]);
    session.roll_back();
    result.map_err(ShellError::into_failure)
}

fn run_operands(mut shell: Interpreter<'_>, operands: &[&OsString]) -> Result<(), ShellError> {
    for operand in operands {
        let text = operand.to_str().ok_or_else(|| "the SQL is not valid UTF-8".to_owned())?;
        if !text.starts_with('.') {
            statement::split(text).into_iter().try_for_each(|it| shell.statement(it.text))?;
        } else if !shell.command(text)? {
            break;
        }
    }
    Ok(())
}
