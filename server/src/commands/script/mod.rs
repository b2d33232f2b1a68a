//! Reads SQL scripts, including the output of `sqlite3 .dump`, for the shell and for `restore`.

pub(crate) mod dump;
pub(crate) mod literals;
mod reader;
pub(crate) mod statement;

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;

pub(crate) use self::reader::{ScriptCommand, ScriptReader};

/// Standard input as an unbuffered file, so that it can be handled like any other input.
pub(crate) fn standard_input() -> io::Result<File> {
    Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
}

/// The size of `file`, unless it is a pipe or a terminal.
pub(crate) fn input_bytes(file: &File) -> Option<u64> {
    file.metadata().ok().filter(std::fs::Metadata::is_file).map(|metadata| metadata.len())
}
