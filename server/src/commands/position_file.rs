//! The file in which `quorate changes` keeps its position. A second line has the selected tables.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use quorate_node::feed::Bookmark;

use crate::exit::Failure;

pub(crate) struct PositionFile {
    path: PathBuf,
    tables: String,
    saved: Option<Bookmark>,
}

impl PositionFile {
    /// Reads the file if it exists.
    pub(crate) fn open(path: &Path, tables: &[String]) -> Result<Self, Failure> {
        let tables = tables.join(",");
        let parse = |text: String| {
            let (position, selected) = text.split_once('\n').unwrap_or((&text, ""));
            if selected.trim() != tables.trim() {
                return Err(io::Error::other(
                    "it was written with other --tables; delete it to start again",
                ));
            }
            position.trim().parse().map(Some).map_err(io::Error::other)
        };
        let saved = match quorate_text::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => text.and_then(parse),
        };
        Ok(Self {
            path: path.to_owned(),
            tables,
            saved: saved.map_err(|it| failure("read", path, &it))?,
        })
    }

    pub(crate) fn position(&self) -> Option<Bookmark> {
        self.saved.clone()
    }

    /// Records that standard output has everything up to `position`.
    pub(crate) fn save(&mut self, position: &Bookmark) -> Result<(), Failure> {
        if self.saved.as_ref() != Some(position) {
            self.replace(position).map_err(|error| failure("write", &self.path, &error))?;
            self.saved = Some(position.clone());
        }
        Ok(())
    }

    fn replace(&self, position: &Bookmark) -> io::Result<()> {
        // After a power loss the position may be behind the output, but never ahead of it.
        let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        if output.metadata()?.is_file() {
            output.sync_data()?;
        }
        let temporary = self.path.with_added_extension("part");
        let mut file = File::create(&temporary)?;
        file.write_all(format!("{position}\n{}", self.tables).as_bytes())?;
        file.sync_data()?;
        fs::rename(temporary, &self.path)
    }
}

fn failure(verb: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::Refused(format!("cannot {verb} the position file {}: {error}", path.display()))
}
