//! Turns the input of `restore` and `db create --from` into an SQLite file, and uploads it.

use std::fs::File;
use std::io;
use std::io::{Read as _, Seek as _};
use std::path::Path;

use quorate_service::api::maintenance::RestoreResponse;
use quorate_sqlite::{DatabaseBuilder, scratch_directory};

use super::input::{Input, Pass, SQLITE_MAGIC, TextEncoding};
use super::script::dump::{CREATE_SEQUENCES, DumpParser, DumpStatement};
use super::script::statement::first_word;
use super::script::{ScriptCommand, ScriptReader};
use crate::api_client::Client;
use crate::exit::Failure;
use crate::output::progress::Progress;

/// An SQLite database or an SQL script, from a file or a pipe.
pub(super) struct DatabaseSource {
    pub(super) input: Input,
}

impl DatabaseSource {
    /// Opens `path`, or standard input if it is `-`.
    ///
    /// # Errors
    /// [`Failure::Usage`] if it cannot be read, or is a database with a non-empty WAL or journal.
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        if path.to_string_lossy().contains("://") || path != Path::new("-") && path.is_dir() {
            return Err(Failure::usage(
                "expected an SQLite file or a dump; for a continuous backup, run `quorate restore \
                 DB --from URL`, with `--as NAME` for a new database",
            ));
        }
        let input = Input::open(path, TextEncoding::default()).map_err(Failure::Usage)?;
        // SQLite keeps the WAL and journal next to the real file, not next to a symlink.
        if input.plain_file(SQLITE_MAGIC).is_some()
            && let Ok(path) = path.canonicalize()
        {
            check_sidecars(&path, &input.name)?;
        }
        Ok(Self { input })
    }

    /// Sets the encoding of a script.
    pub(super) fn with_encoding(mut self, encoding: Option<TextEncoding>) -> Self {
        self.input.encoding = encoding.unwrap_or_default();
        self
    }

    /// Reads the whole input. A script is run on a new database in a temporary file.
    ///
    /// # Errors
    /// [`Failure::Usage`] if the input is invalid or incomplete, or the temporary disk is full.
    pub(super) fn into_database(self) -> Result<DatabaseFile, Failure> {
        let (input, name) = (&self.input, &self.input.name);
        let read = || {
            let mut head = Vec::new();
            let mut start = input.bytes(Pass::Preview)?.take(SQLITE_MAGIC.len() as u64);
            start.read_to_end(&mut head).map_err(|error| error.to_string())?;
            if head == SQLITE_MAGIC { spool(input.bytes(Pass::Last)?) } else { build(input) }
        };
        let file = input.plain_file(SQLITE_MAGIC).map_or_else(read, Ok);
        let failure = |problem: String| {
            Failure::Usage(format!("cannot load {name}: {problem}; nothing was changed"))
        };
        let mut file = file.map_err(failure)?;
        let bytes = file.rewind().and_then(|()| file.metadata());
        Ok(DatabaseFile { bytes: bytes.map_err(|error| failure(error.to_string()))?.len(), file })
    }
}

/// A complete SQLite database.
pub(super) struct DatabaseFile {
    pub(super) file: File,
    pub(super) bytes: u64,
}

impl DatabaseFile {
    /// Opens a file that this program has written.
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let file = File::open(path).map_err(Failure::refused)?;
        Ok(Self { bytes: file.metadata().map_err(Failure::refused)?.len(), file })
    }

    /// Posts the file to `path` and waits until it has been restored.
    pub(super) fn upload(self, client: &Client, path: &str) -> Result<RestoreResponse, Failure> {
        upload(client, path, self.file, self.bytes)
    }
}

/// Posts a body of `bytes` bytes to `path`, and shows the progress.
pub(super) fn upload(
    client: &Client,
    path: &str,
    body: impl io::Read,
    bytes: u64,
) -> Result<RestoreResponse, Failure> {
    let progress = Progress::new("uploading", Some(bytes));
    client.upload(path, &mut progress.wrap(body, "validating and distributing"))
}

fn check_sidecars(path: &Path, name: &str) -> Result<(), Failure> {
    for suffix in ["-wal", "-journal"] {
        let mut sidecar = path.to_owned();
        sidecar.as_mut_os_string().push(suffix);
        if sidecar.metadata().is_ok_and(|meta| meta.len() > 0) {
            return Err(Failure::Usage(format!(
                "{} holds uncheckpointed changes to {name}: close the program that uses the \
                 database, or copy it with sqlite3's `.backup`. Nothing was changed",
                sidecar.display()
            )));
        }
    }
    Ok(())
}

/// Copies a pipe or a compressed file to a temporary file, so that a slow writer cannot make the upload time out.
fn spool(input: impl io::Read) -> Result<File, String> {
    let (directory, progress) = (scratch_directory(), Progress::new("reading", None));
    let copy = || {
        let mut file = tempfile::tempfile_in(&directory)?;
        io::copy(&mut progress.wrap(input, "reading"), &mut file).map(|_| file)
    };
    copy().map_err(|error| format!("cannot copy it to {}: {error}", directory.display()))
}

/// Runs a script on a new database.
fn build(input: &Input) -> Result<File, String> {
    let progress = input.progress("running SQL");
    let (mut reader, mut parser) = (ScriptReader::new(input, Pass::Last)?, DumpParser::whole());
    let builder = DatabaseBuilder::new().map_err(|error| error.to_string())?;
    // The last statement that ended a transaction.
    let (mut ended_by, mut line) = (String::new(), 0);
    while let Some(item) = reader.next_item()? {
        progress.set_position(input.position());
        let is_first = std::mem::replace(&mut line, item.line) == 0;
        let fail = |problem: &str| match is_first {
            true => format!("it is not a SQLite database or SQL script (line {line}: {problem})"),
            false => format!("line {line}: {problem}"),
        };
        let sql = match item.command {
            ScriptCommand::Sql(sql) => sql,
            ScriptCommand::Unterminated(_) => {
                return Err(fail("the input ends inside a statement, so it may be truncated"));
            }
            ScriptCommand::Dot(_) => return Err(fail("dot commands work only in `quorate shell`")),
        };
        let was_in_transaction = builder.in_transaction();
        let result = match parser.classify(&sql) {
            DumpStatement::Insert(insert) => builder.execute(&insert.sql),
            DumpStatement::Skipped => Ok(()),
            DumpStatement::ClearSequences => CREATE_SEQUENCES
                .iter()
                .try_for_each(|sql| builder.execute(sql))
                .and_then(|()| builder.execute(&sql)),
            _ => builder.execute(&sql),
        };
        result.map_err(|error| fail(&error.to_string()))?;
        if was_in_transaction && !builder.in_transaction() {
            ended_by = first_word(&sql);
        }
    }
    if builder.in_transaction() {
        return Err(format!(
            "the input ends at line {line} without COMMIT, so it may be truncated"
        ));
    }
    if ended_by == "ROLLBACK" {
        return Err("it ends with ROLLBACK, which marks a dump that failed".to_owned());
    }
    // `sqlite3` dumps a mistyped file name as an empty database.
    if builder.is_empty().map_err(|error| error.to_string())? {
        return Err("it is not a SQLite database and creates no tables".to_owned());
    }
    builder.finish().map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt as _;

    use super::*;

    fn build(script: &[u8]) -> Result<File, String> {
        super::build(&Input::of(script, TextEncoding::Utf8))
    }

    #[test]
    fn database_with_uncheckpointed_changes_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.sqlite");
        let open = DatabaseSource::open;
        let rejects =
            |path: &Path, part| matches!(open(path), Err(Failure::Usage(m)) if m.contains(part));
        assert!(rejects(&path, "cannot read"));
        std::fs::write(&path, [&SQLITE_MAGIC[..], &[0; 500]].concat()).unwrap();
        assert_eq!(open(&path).unwrap().into_database().unwrap().bytes, 516);
        let link = dir.path().join("link.sqlite");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let non_utf8 = dir.path().join(OsStr::from_bytes(b"w\xf6rter.sqlite"));
        std::fs::copy(&path, &non_utf8).unwrap();
        assert!(open(&link).is_ok() && open(&non_utf8).is_ok());
        std::fs::write(dir.path().join("x.sqlite-wal"), "rest").unwrap();
        std::fs::write(dir.path().join(OsStr::from_bytes(b"w\xf6rter.sqlite-wal")), "rest")
            .unwrap();
        for path in [&path, &link] {
            assert!(rejects(path, "x.sqlite-wal"));
        }
        assert!(rejects(&non_utf8, "uncheckpointed changes"));
    }

    #[test]
    fn every_truncation_of_a_dump_is_rejected() {
        let dump = "PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\nCREATE TABLE t(a);\n\
            INSERT INTO t VALUES('x;');\nDELETE FROM sqlite_sequence;\nCOMMIT;";
        for length in 0..dump.len() {
            assert!(build(&dump.as_bytes()[..length]).is_err(), "{}", &dump[..length]);
        }
        build(dump.as_bytes()).unwrap();
        let failed = dump.replace("COMMIT;", "ROLLBACK; -- due to errors");
        assert!(build(failed.as_bytes()).unwrap_err().contains("ROLLBACK"));
        assert!(build(b"BEGIN TRANSACTION;\nCOMMIT;\n").unwrap_err().contains("creates no tables"));
    }

    #[test]
    fn script_cannot_touch_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let other = dir.path().join("other").display().to_string();
        for sql in [format!("ATTACH '{other}' AS o"), format!("VACUUM INTO '{other}'")] {
            let error = build(format!("CREATE TABLE t(a);\n{sql};").as_bytes()).unwrap_err();
            assert!(error.starts_with("line 2: ") && error.contains("other files"), "{error}");
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
