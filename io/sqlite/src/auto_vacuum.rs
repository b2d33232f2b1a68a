//! The mode in which a database file releases its free pages.

use std::fmt;

use rusqlite::Connection;

/// A value of `PRAGMA auto_vacuum`. Effects use the same numbers as SQLite.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AutoVacuum {
    None = 0,
    Full = 1,
    Incremental = 2,
}

impl AutoVacuum {
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        [Self::None, Self::Full, Self::Incremental].into_iter().find(|mode| *mode as u8 == number)
    }

    /// Parses a mode's name or number.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        match text.to_ascii_lowercase().as_str() {
            "0" | "none" => Some(Self::None),
            "1" | "full" => Some(Self::Full),
            "2" | "incremental" => Some(Self::Incremental),
            _ => None,
        }
    }

    /// The mode of the connection's file.
    pub(crate) fn of(conn: &Connection) -> rusqlite::Result<Self> {
        // The pragma reports the mode as of the connection's last read.
        conn.query_row("PRAGMA main.page_count", [], |_| Ok(()))?;
        let number = conn.query_row("PRAGMA main.auto_vacuum", [], |row| row.get(0))?;
        Ok(Self::from_number(number).unwrap_or(Self::None))
    }
}

impl fmt::Display for AutoVacuum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::Full => "full",
            Self::Incremental => "incremental",
        })
    }
}
