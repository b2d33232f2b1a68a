//! The dot commands `.import` and `.dump`, which run the code of `quorate import` and `quorate export`.

use std::path::Path;

use clap::Parser;

use super::errors::ShellError;
use super::session::Session;
use super::settings::Settings;
use crate::commands::export::dump::{self, DumpOptions};
use crate::commands::import::options::{Format, ImportOptions, Sqlite3Dialect, parse_separator};
use crate::commands::import::{find_format, import_rows};
use crate::commands::input::Input;
use crate::commands::row_format::OutputMode;
use crate::output::progress::Progress;

/// Load CSV, TSV, JSON or JSON Lines into a table, which is created if it is missing
#[derive(Parser)]
#[command(name = ".import", no_binary_name = true, args_override_self = true)]
struct ImportCommand {
    file: String,
    table: String,
    /// Read commas, whatever the output mode
    #[arg(long)]
    csv: bool,
    /// Read the separators 0x1F and 0x1E, without quoting
    #[arg(long)]
    ascii: bool,
    /// Show the number of rows in every output mode
    #[arg(short)]
    verbose: bool,
    #[command(flatten)]
    options: ImportOptions,
}

/// Runs `.import`, and returns its output.
pub(super) fn import(
    session: &mut Session,
    settings: &Settings,
    arguments: &[&str],
) -> Result<String, ShellError> {
    // `sqlite3` also takes long options with one hyphen.
    let is_long = |it: &str| matches!(it, "-csv" | "-ascii" | "-skip" | "-colsep");
    let arguments =
        arguments.iter().map(|it| format!("{}{it}", if is_long(it) { "-" } else { "" }));
    let ImportCommand { file, table, csv, ascii, verbose, mut options } =
        ImportCommand::try_parse_from(arguments).map_err(|error| {
            error.to_string().trim_start_matches("error: ").trim_end().to_owned()
        })?;
    let path = Path::new(&file);
    let input = Input::open(path, options.encoding.unwrap_or_default())?;
    let import = || {
        let format = find_format(&input, path, &options, Format::Csv)?;
        if format == Format::Sql {
            return Err("use .read for SQL".to_owned().into());
        }
        let is_ascii = ascii || !csv && settings.format.mode == OutputMode::Ascii;
        let mode_separator = match (is_ascii, csv) {
            (true, _) => Some(0x1f),
            (_, true) => Some(b','),
            _ => settings.mode_separator.and_then(|it| it.bytes().next()),
        };
        if let (None, false, Some(separator)) =
            (options.separator, csv || ascii, &settings.format.separator)
        {
            options.separator = Some(parse_separator(separator)?);
        }
        if is_ascii {
            options.separator.get_or_insert(0x1f);
            options.no_quotes = true;
        }
        options.sqlite3 = Some(Sqlite3Dialect { mode_separator, is_ascii });
        import_rows(session, (&input, format), &table, &options)
    };
    let imported = { import }().map_err(|error: ShellError| error.in_file(&file))?;
    let is_shown = verbose || settings.format.mode == OutputMode::Table;
    if !is_shown && imported.has_skipped() {
        eprint!("quorate: {}", imported.summary());
    }
    Ok(if is_shown { imported.summary() } else { String::new() })
}

/// Runs `.dump`.
pub(super) fn dump(
    session: &mut Session,
    settings: &mut Settings,
    arguments: &[&str],
) -> Result<(), ShellError> {
    let mut options = DumpOptions::default();
    for argument in arguments {
        match argument.strip_prefix('-').map(|option| option.trim_start_matches('-')) {
            Some("data-only") => options.data_only = true,
            Some("preserve-rowids") => options.preserve_rowids = true,
            // Line ends are never escaped.
            Some("newlines") => {}
            Some(_) => return Err(format!("unknown option {argument}; see .help").into()),
            None => options.patterns.push((*argument).to_owned()),
        }
    }
    let progress = (!settings.destination.is_terminal()).then(|| Progress::new("dumping", None));
    let mut bytes = 0;
    dump::run(session, &options, &mut |text| {
        bytes += text.len() as u64;
        progress.iter().for_each(|progress| progress.set_position(bytes));
        if settings.destination.is_closed() {
            return Err("the dump was not read to its end".to_owned());
        }
        settings.destination.write(text)
    })
}
