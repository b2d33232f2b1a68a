//! Reads the objects of a JSON array, or of JSON Lines, one at a time.

use std::borrow::Cow;
use std::fmt;
use std::io::Read as _;
use std::sync::Arc;

use memchr::memchr_iter;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::options::ImportOptions;
use super::record::{Record, Records, Spelling};
use crate::commands::input::{Input, Pass, Reader, TextEncoding, check_not_binary};

const READ_BYTES: usize = 256 * 1024;

/// The place between two objects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Outside,
    ArrayStart,
    AfterElement,
    AfterComma,
}

pub(super) struct JsonRecords {
    input: Reader,
    encoding: TextEncoding,
    buffer: Vec<u8>,
    /// The offset in `buffer` of the next byte, and its line.
    at: usize,
    line: usize,
    place: Place,
    rows: u64,
    null: Vec<String>,
}

impl JsonRecords {
    pub(super) fn open(
        (input, pass): (&Input, Pass),
        options: &ImportOptions,
    ) -> Result<Self, String> {
        let (encoding, input) = (input.encoding, input.text(pass)?);
        let mut json = Self {
            input,
            encoding,
            buffer: Vec::new(),
            at: 0,
            line: 1,
            place: Place::Outside,
            rows: 0,
            null: options.null.clone(),
        };
        while json.line <= options.skip && json.peek()?.is_some() {
            json.advance(1);
        }
        json.peek()?;
        let start = &json.buffer[json.at..json.buffer.len().min(json.at + 16)];
        check_not_binary(start).map_err(|problem| format!("line {} {problem}", json.line))?;
        Ok(json)
    }

    /// Reads at least as much as is pending, so that a long object is parsed only a few times.
    fn read_more(&mut self) -> Result<bool, String> {
        self.buffer.drain(..std::mem::take(&mut self.at));
        let (pending, mut wanted) = (self.buffer.len(), READ_BYTES.max(self.buffer.len()) as u64);
        loop {
            let read = (&mut self.input).take(wanted).read_to_end(&mut self.buffer);
            let read = read.map_err(|error| format!("line {}: {error}", self.line))?;
            // serde_json takes a number that ends with one of these for invalid, not for incomplete.
            if read == 0 || !self.buffer.last().is_some_and(|last| b"+-.eE".contains(last)) {
                return Ok(self.buffer.len() > pending);
            }
            wanted = 64;
        }
    }

    fn peek(&mut self) -> Result<Option<u8>, String> {
        if self.at == self.buffer.len() {
            self.read_more()?;
        }
        Ok(self.buffer.get(self.at).copied())
    }

    fn advance(&mut self, bytes: usize) {
        self.line += memchr_iter(b'\n', &self.buffer[self.at..self.at + bytes]).count();
        self.at += bytes;
    }

    /// Moves to the start of the next object, or returns `false` at the end.
    fn find_object(&mut self) -> Result<bool, String> {
        use Place::{AfterComma, AfterElement, ArrayStart, Outside};
        loop {
            let (next, line) = (self.peek()?, self.line);
            self.place = match (self.place, next) {
                (place, Some(b' ' | b'\t' | b'\r' | b'\n')) => place,
                (Outside, None) => return Ok(false),
                (Outside | ArrayStart | AfterComma, Some(b'{')) => return Ok(true),
                (Outside, Some(b'[')) => ArrayStart,
                (AfterElement, Some(b',')) => AfterComma,
                (ArrayStart | AfterElement, Some(b']')) => Outside,
                (_, None) => {
                    return Err(format!(
                        "line {line}: the array never ends, so it may be truncated"
                    ));
                }
                (AfterComma, Some(b']')) => {
                    return Err(format!("line {line}: JSON allows no comma before ]"));
                }
                (AfterElement, _) => {
                    return Err(format!("line {line}: expected , or ] in the array"));
                }
                _ => {
                    return Err(format!(
                        "line {line}: expected a JSON object. Each row must be one, either in an \
                         array or on a line of its own"
                    ));
                }
            };
            self.advance(1);
        }
    }

    /// Parses the object at the current offset. Returns its length, or `None` if its end has not
    /// been read.
    fn parse_object(&self, record: &mut Record) -> Result<Option<usize>, String> {
        let pending = &self.buffer[self.at..];
        let mut objects = serde_json::Deserializer::from_slice(pending).into_iter::<Members<'_>>();
        let members = match objects.next() {
            Some(Ok(Members(members))) => members,
            Some(Err(error)) if !error.is_eof() => return Err(self.describe(&error)),
            _ => return Ok(None),
        };
        let (length, line) = (objects.byte_offset(), self.line);
        self.encoding
            .check(&pending[..length])
            .map_err(|problem| format!("line {line} {problem}"))?;
        let names = members.iter().map(|(name, _)| &*name.0);
        if !names.clone().eq(record.names.iter()) {
            record.names = Arc::from_iter(names.map(str::to_owned));
        }
        record.line = line;
        record.text.clear();
        record.places.clear();
        for (_, value) in members {
            push_value(record, value.get())
                .map_err(|error| format!("line {line}: {}", cause(&error)))?;
        }
        for (range, spelling) in record.places.iter_mut().filter(|(_, it)| *it == Spelling::Text) {
            if self.null.iter().any(|null| *null == record.text[range.clone()]) {
                *spelling = Spelling::Null;
            }
        }
        Ok(Some(length))
    }

    fn describe(&self, error: &serde_json::Error) -> String {
        let line = self.line + error.line().saturating_sub(1);
        let text = self.buffer[self.at..].split(|byte| *byte == b'\n').nth(line - self.line);
        match self.encoding.check(text.unwrap_or_default()) {
            Err(problem) if cause(error).contains("unicode") => format!("line {line} {problem}"),
            _ => format!("line {line} is not valid JSON: {}", cause(error)),
        }
    }
}

impl Records for JsonRecords {
    fn next(&mut self, record: &mut Record) -> Result<bool, String> {
        if !self.find_object()? {
            return Ok(false);
        }
        let length = loop {
            if let Some(length) = self.parse_object(record)? {
                break length;
            }
            if !self.read_more()? {
                return Err(format!(
                    "line {}: the object never ends, so it may be truncated",
                    self.line
                ));
            }
        };
        self.advance(length);
        self.rows += 1;
        if self.place != Place::Outside {
            self.place = Place::AfterElement;
        } else if self.rows == 1
            && let Some(problem) = wrapped_rows(record)
            && !self.find_object()?
        {
            return Err(format!(
                "line {}: the file is one object, {problem}. If the object is a row, enclose it in [ ]",
                record.line
            ));
        }
        Ok(true)
    }
}

/// Describes how an object seems to hold a whole table, if it does.
fn wrapped_rows(record: &Record) -> Option<String> {
    let is_nested = |(_, spelling): (&str, Spelling)| spelling == Spelling::Plain;
    match record.fields().position(|field| is_nested(field) && field.0.starts_with("[{")) {
        Some(list) => Some(format!("whose rows `jq '.{:?}'` would extract", record.names[list])),
        None => (!record.places.is_empty() && record.fields().all(is_nested)).then(|| {
            "whose members seem to be columns or rows; save one object for each row".to_owned()
        }),
    }
}

/// Appends a value. An array or an object becomes its JSON text, unless it is a BLOB.
fn push_value(record: &mut Record, json: &str) -> serde_json::Result<()> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Blob {
        base64: String,
    }
    match json.as_bytes() {
        b"null" => record.push("", Spelling::Null),
        b"true" => record.push("1", Spelling::Number),
        b"false" => record.push("0", Spelling::Number),
        [b'"', ..] => record.push(&serde_json::from_str::<Text<'_>>(json)?.0, Spelling::Text),
        [b'{', ..] if let Ok(blob) = serde_json::from_str::<Blob>(json) => {
            record.push(&blob.base64, Spelling::Base64);
        }
        [b'{' | b'[', ..] => record.push(&without_spaces(json), Spelling::Plain),
        _ => record.push(json, Spelling::Number),
    }
    Ok(())
}

/// Removes the indentation from JSON. Parsing it would reorder its members and round its numbers.
fn without_spaces(json: &str) -> String {
    let (mut in_string, mut is_escaped) = (false, false);
    let keeps = |c: &char| {
        in_string ^= *c == '"' && !is_escaped;
        is_escaped = *c == '\\' && !is_escaped;
        in_string || !c.is_ascii_whitespace()
    };
    json.chars().filter(keeps).collect()
}

/// The message of `error` without its position, which is not that in the file.
fn cause(error: &serde_json::Error) -> String {
    let message = error.to_string();
    message.rsplit_once(" at line ").map_or(&*message, |(cause, _)| cause).to_owned()
}

/// A string that is copied only if it has escapes.
#[derive(Deserialize)]
struct Text<'j>(#[serde(borrow)] Cow<'j, str>);

/// The members of an object in their order, including repeated ones.
struct Members<'j>(Vec<(Text<'j>, &'j RawValue)>);

impl<'j> Deserialize<'j> for Members<'j> {
    fn deserialize<D: Deserializer<'j>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'j> Visitor<'j> for Members<'j> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'j>>(mut self, mut members: A) -> Result<Self, A::Error> {
        while let Some(member) = members.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(json: impl AsRef<[u8]>) -> Result<Vec<String>, String> {
        let mut reader = JsonRecords::open(
            (&Input::of(json, TextEncoding::Utf8), Pass::Last),
            &ImportOptions::default(),
        )?;
        let (mut rows, mut record) = (Vec::new(), Record::default());
        while reader.next(&mut record)? {
            let fields = record.names.iter().zip(record.fields());
            let fields = Vec::from_iter(fields.map(|(name, (text, _))| format!("{name}={text}")));
            rows.push(format!("{}: {}", record.line, fields.join(" ")));
        }
        Ok(rows)
    }

    #[test]
    fn arrays_and_lines_give_the_same_rows() {
        let (first, second) =
            (r#"{"a": 1.50, "b": "\u00e9"}"#, r#"{"a": {"z": [1, "\" "], "b": 2}}"#);
        let expected = ["1: a=1.50 b=é", r#"3: a={"z":[1,"\" "],"b":2}"#];
        assert_eq!(rows(format!("[{first},\r\n\r\n{second}]")).unwrap(), expected);
        assert_eq!(rows(format!("{first}\n\n{second}\n")).unwrap(), expected);
    }

    #[test]
    fn objects_may_cross_the_end_of_the_buffer() {
        let object = r#"{"é":-1.5e+3,"b":true,"c":"\ud83d\ude42é"}"#;
        for padding in READ_BYTES - object.len()..READ_BYTES {
            let rows = rows(" ".repeat(padding) + object);
            assert_eq!(rows.unwrap(), ["1: é=-1.5e+3 b=1 c=🙂é"], "{padding}");
        }
    }

    #[test]
    fn malformed_json_names_its_line() {
        for (json, problem) in [
            (&b"[{\"a\":1},\n{\"a\":2}"[..], "line 2: the array never ends"),
            (b"{\"a\":1}\n{\"a\":", "line 2: the object never ends"),
            (b"{\"a\":1}\n{\n'a':2}", "line 3 is not valid JSON"),
            (b"{\"a\":1}\n{\"a\":\"\xe9\"}", "line 2 is not UTF-8"),
            (b"{\"a\":[1,2],\"b\":{\"0\":3}}", "line 1: the file is one object"),
            (b"[{\"a\":1},]", "line 1: JSON allows no comma"),
            (b"[[1,2]]", "line 1: expected a JSON object"),
            (b"{\"data\":[{\"a\":1}]}", "line 1: the file is one object"),
        ] {
            let error = rows(json).unwrap_err();
            assert!(error.starts_with(problem), "{error}");
        }
    }
}
