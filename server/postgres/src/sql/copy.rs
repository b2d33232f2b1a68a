//! The syntax of `COPY`.

use super::tokens::{Kind, Tokens};
use crate::error::Error;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Format {
    Text,
    Csv,
    Binary,
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Direction {
    /// From the client, into this table and its list of columns.
    In(String),
    Out,
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Copy {
    pub(crate) direction: Direction,
    /// The query for the rows, or for the columns that take them.
    pub(crate) query: String,
    pub(crate) format: Format,
    pub(crate) has_header: bool,
    pub(crate) delimiter: u8,
    /// The text that stands for NULL.
    pub(crate) null: String,
}

impl Copy {
    pub(super) fn parse(tokens: &Tokens<'_>) -> Result<Self, Error> {
        let unsupported = || {
            Error::foreign(
                "only COPY … FROM STDIN and COPY … TO STDOUT are supported; in psql, use \\copy",
            )
        };
        let arrow = tokens.find(1..tokens.len(), &["from", "to"]).ok_or_else(unsupported)?;
        let list = tokens.find(1..arrow, &["("]);
        let inside = list.map_or("*", |at| tokens.text(tokens.inside(Some(at))));
        let query = match list {
            Some(1) => inside.to_owned(),
            _ => format!("SELECT {inside} FROM {}", tokens.text(1..list.unwrap_or(arrow))),
        };
        let direction = match list {
            _ if tokens.has(arrow, "to stdout") => Direction::Out,
            None | Some(2..) if tokens.has(arrow, "from stdin") => {
                Direction::In(tokens.text(1..arrow).to_owned())
            }
            _ => return Err(unsupported()),
        };

        let (mut format, mut has_header, mut delimiter, mut null) =
            (Format::Text, false, None, None);
        // This reads both the options in parentheses and the older ones without.
        let filler = ["with", "(", ")", ",", "as", "format"];
        let mut words =
            (arrow + 2..tokens.len()).filter(|at| !tokens.is_any(*at, &filler)).peekable();
        while let Some(at) = words.next() {
            let name = tokens.unquoted(at).to_ascii_lowercase();
            let is_value = |it: &usize| {
                !["text", "csv", "binary"].contains(&name.as_str())
                    && (tokens.kind(*it) == Some(Kind::String)
                        || tokens.is_any(*it, &["true", "false", "on", "off", "1", "0"]))
            };
            let value = words.next_if(is_value).map(|it| tokens.unquoted(it));
            match (name.as_str(), value.as_deref().map(str::to_ascii_lowercase).as_deref()) {
                ("text", _) => format = Format::Text,
                ("csv", _) => format = Format::Csv,
                ("binary", _) => format = Format::Binary,
                ("header", None | Some("true" | "on" | "1")) => has_header = true,
                ("delimiter", Some(it))
                    if it.len() == 1 && !it.contains(['\r', '\n', '"', '\\']) =>
                {
                    delimiter = value.and_then(|it| it.bytes().next());
                }
                ("null", Some(_)) => null = value,
                ("header", Some("false" | "off" | "0"))
                | ("quote" | "escape", Some("\""))
                | ("encoding", Some("utf8" | "utf-8")) => {}
                _ => {
                    return Err(Error::foreign(format!(
                        "COPY does not support the option {name} in this form"
                    )));
                }
            }
        }
        let (usual_delimiter, usual_null) =
            if format == Format::Csv { (b',', "") } else { (b'\t', "\\N") };
        let (delimiter, null) =
            (delimiter.unwrap_or(usual_delimiter), null.unwrap_or_else(|| usual_null.to_owned()));
        Ok(Self {
            direction,
            query,
            format,
            has_header: has_header && format != Format::Binary,
            delimiter,
            null,
        })
    }
}
