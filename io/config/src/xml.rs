//! Parses XML into a tree of elements with line numbers.
//!
//! Size, depth and element count are limited by [`ConfigLimits`]. A DOCTYPE is rejected, and only
//! character references and the five predefined entities are expanded, which rules out external
//! entities and entity expansion attacks. As in Hazelcast, names are lowercased and stripped of
//! their namespace prefix.

use quick_xml::events::{BytesRef, BytesStart, Event};
use quick_xml::{Reader, XmlVersion};

use super::error::{ConfigError, ConfigLimits, Location, escape_control};
use super::file::LineIndex;
use super::hazelcast::parse_bool;
use super::note::Notes;
use super::variables::Variables;
use quorate_system::root_cause;

/// An XML element with its content.
#[derive(Debug, Default)]
pub(crate) struct Element {
    /// The name in lower case, without a namespace prefix.
    pub(crate) name: String,
    /// The line of the start tag.
    pub(crate) line: u32,
    /// Names and values. Names are in lower case, without a namespace prefix.
    pub(crate) attributes: Vec<(String, String)>,
    /// The child elements in file order.
    pub(crate) children: Vec<Element>,
    /// The element's own text, trimmed and without comments.
    pub(crate) text: String,
}

impl Element {
    /// Whether its attribute `enabled` turns it off.
    pub(crate) fn is_disabled(&self) -> bool {
        let mut attributes = self.attributes.iter();
        attributes.any(|(name, value)| name == "enabled" && parse_bool(value) == Some(false))
    }
}

/// Parses a document and substitutes variables in text and attribute values.
pub(crate) fn read(
    file: &str,
    text: &str,
    variables: &Variables<'_>,
    notes: &mut Notes,
) -> Result<Element, ConfigError> {
    let lines = LineIndex::new(text.as_bytes());
    let mut builder =
        Builder { file, lines, variables, notes, open: Vec::new(), root: None, count: 0 };
    let mut reader = Reader::from_str(text);
    loop {
        let at = offset(reader.buffer_position());
        let event = match reader.read_event() {
            Ok(event) => event,
            Err(error) => {
                let at = offset(reader.error_position());
                return Err(builder.syntax(at, root_cause(&error)));
            }
        };
        match event {
            Event::Start(start) => builder.start(at, &start)?,
            Event::Empty(start) => {
                builder.start(at, &start)?;
                builder.end()?;
            }
            Event::End(_) => builder.end()?,
            Event::Text(piece) => builder.text(at, &piece.xml10_content())?,
            Event::CData(piece) => builder.text(at, &piece.xml10_content())?,
            Event::GeneralRef(entity) => builder.entity(at, &entity)?,
            Event::Decl(declaration) => {
                let declared = declaration.encoding().and_then(Result::ok);
                builder.encoding(at, declared.as_deref(), text)?;
            }
            Event::DocType(_) => return Err(builder.forbidden(at, "a DOCTYPE".to_owned())),
            Event::Comment(_) | Event::PI(_) => {}
            Event::Eof => return builder.finish(at),
        }
    }
}

fn offset(position: u64) -> usize {
    usize::try_from(position).unwrap_or(usize::MAX)
}

struct Builder<'a> {
    file: &'a str,
    lines: LineIndex,
    variables: &'a Variables<'a>,
    notes: &'a mut Notes,
    /// The elements that are not closed yet, outermost first.
    open: Vec<Element>,
    root: Option<Element>,
    count: usize,
}

impl Builder<'_> {
    fn syntax(&self, at: usize, reason: String) -> ConfigError {
        let (file, line) = (self.file.to_owned(), self.lines.line_of(at));
        ConfigError::Syntax { file, line, format: "XML", reason: escape_control(&reason) }
    }

    fn forbidden(&self, at: usize, what: String) -> ConfigError {
        ConfigError::Entity { file: self.file.to_owned(), line: self.lines.line_of(at), what }
    }

    fn exceeded(&self, at: usize, max: usize, what: &'static str) -> ConfigError {
        ConfigError::LimitExceeded { location: self.location(self.lines.line_of(at)), max, what }
    }

    fn location(&self, line: u32) -> Location {
        let names: Vec<&str> = self.open.iter().map(|e| e.name.as_str()).collect();
        Location { file: self.file.to_owned(), line, path: names.join("/") }
    }

    fn start(&mut self, at: usize, start: &BytesStart<'_>) -> Result<(), ConfigError> {
        if self.open.is_empty() && self.root.is_some() {
            return Err(self.syntax(at, "more than one root element".to_owned()));
        }
        let line = self.lines.line_of(at);
        self.count += 1;
        if self.count > ConfigLimits::ELEMENTS {
            return Err(self.exceeded(at, ConfigLimits::ELEMENTS, "elements"));
        }
        if self.open.len() >= ConfigLimits::DEPTH {
            return Err(self.exceeded(at, ConfigLimits::DEPTH, "levels of elements"));
        }
        let name = self.name(at, start.local_name().as_ref())?;
        self.open.push(Element { name, line, ..Element::default() });
        let attributes = self.attributes(at, start)?;
        if let Some(element) = self.open.last_mut() {
            element.attributes = attributes;
        }
        Ok(())
    }

    fn name(&self, at: usize, name: &str) -> Result<String, ConfigError> {
        if name.is_empty() {
            return Err(self.syntax(at, "empty element or attribute name".to_owned()));
        }
        if name.chars().any(char::is_control) {
            return Err(self.syntax(at, format!("the name {name:?} contains a control character")));
        }
        if name.len() > ConfigLimits::NAME_BYTES {
            return Err(self.exceeded(at, ConfigLimits::NAME_BYTES, "bytes in a name"));
        }
        Ok(name.to_ascii_lowercase())
    }

    fn attributes(
        &mut self,
        at: usize,
        start: &BytesStart<'_>,
    ) -> Result<Vec<(String, String)>, ConfigError> {
        let mut parsed = Vec::new();
        for (count, attribute) in start.attributes().enumerate() {
            if count >= ConfigLimits::ATTRIBUTES {
                return Err(self.exceeded(at, ConfigLimits::ATTRIBUTES, "attributes"));
            }
            let attribute = attribute.map_err(|error| self.syntax(at, root_cause(&error)))?;
            let key = attribute.key.as_ref();
            // Namespace declarations and the schema location are not needed.
            if key == "xmlns" || key.starts_with("xmlns:") || key.starts_with("xsi:") {
                continue;
            }
            let value = attribute
                .normalized_value(XmlVersion::Implicit1_0)
                .map_err(|error| self.syntax(at, root_cause(&error)))?;
            let name = self.name(at, attribute.key.local_name().as_ref())?;
            let mut location = self.location(self.lines.line_of(at));
            location.path.push_str(&format!("/@{name}"));
            let is_in_effect = !self.open.iter().any(Element::is_disabled);
            let value =
                self.variables.replace(value.trim(), &location, is_in_effect, self.notes)?;
            parsed.push((name, value));
        }
        Ok(parsed)
    }

    fn text(&mut self, at: usize, piece: &str) -> Result<(), ConfigError> {
        match self.open.last_mut() {
            // Skip whitespace between elements, which would otherwise count against the text limit.
            Some(element) if element.text.is_empty() && piece.trim().is_empty() => {}
            Some(element) => element.text.push_str(piece),
            None if piece.trim().is_empty() => {}
            None => return Err(self.syntax(at, "text outside of <hazelcast>".to_owned())),
        }
        Ok(())
    }

    fn entity(&mut self, at: usize, entity: &BytesRef<'_>) -> Result<(), ConfigError> {
        let char_ref =
            entity.resolve_char_ref().map_err(|error| self.syntax(at, root_cause(&error)))?;
        let character = char_ref.or(match entity.as_ref() {
            "lt" => Some('<'),
            "gt" => Some('>'),
            "amp" => Some('&'),
            "apos" => Some('\''),
            "quot" => Some('"'),
            _ => None,
        });
        let Some(character) = character else {
            let name: String = entity.chars().take(40).collect();
            let path = self.location(0).path;
            let what = format!("the entity &{}; in {path}", escape_control(&name));
            return Err(self.forbidden(at, what));
        };
        self.text(at, character.encode_utf8(&mut [0; 4]))
    }

    fn encoding(&self, at: usize, declared: Option<&str>, text: &str) -> Result<(), ConfigError> {
        let Some(declared) = declared else { return Ok(()) };
        let decoded = ["utf-8", "utf8", "us-ascii", "ascii", "utf-16", "utf-16le", "utf-16be"];
        if text.is_ascii() || decoded.iter().any(|name| declared.eq_ignore_ascii_case(name)) {
            return Ok(());
        }
        let reason = "the declared encoding is not UTF-8; save the file in UTF-8 and update its \
                      XML declaration";
        Err(self.syntax(at, reason.to_owned()))
    }

    fn end(&mut self) -> Result<(), ConfigError> {
        // quick-xml has already rejected an end tag without a start tag.
        let Some(mut element) = self.open.pop() else { return Ok(()) };
        let mut location = self.location(element.line);
        if !location.path.is_empty() {
            location.path.push('/');
        }
        location.path.push_str(&element.name);
        let is_in_effect = !self.open.iter().chain([&element]).any(Element::is_disabled);
        element.text =
            self.variables.replace(element.text.trim(), &location, is_in_effect, self.notes)?;
        match self.open.last_mut() {
            Some(parent) => parent.children.push(element),
            None => self.root = Some(element),
        }
        Ok(())
    }

    fn finish(self, at: usize) -> Result<Element, ConfigError> {
        if let Some(open) = self.open.last() {
            let reason = format!("<{0}> is never closed: </{0}> is missing", open.name);
            let file = self.file.to_owned();
            return Err(ConfigError::Syntax { file, line: open.line, format: "XML", reason });
        }
        let empty = self.syntax(at, "no root element".to_owned());
        self.root.ok_or(empty)
    }
}

/// A reference to an element that also knows its file and its path from the root.
#[derive(Clone, Copy, Debug)]
pub(crate) struct XmlNode<'a> {
    pub(crate) file: &'a str,
    pub(crate) element: &'a Element,
    parent: Option<&'a XmlNode<'a>>,
}

impl<'a> XmlNode<'a> {
    pub(crate) fn root(file: &'a str, element: &'a Element) -> Self {
        Self { file, element, parent: None }
    }

    pub(crate) fn name(&self) -> &'a str {
        &self.element.name
    }

    pub(crate) fn text(&self) -> &'a str {
        &self.element.text
    }

    /// Iterates over the child elements.
    pub(crate) fn children(&'a self) -> impl Iterator<Item = XmlNode<'a>> {
        let file = self.file;
        self.element.children.iter().map(move |element| Self { file, element, parent: Some(self) })
    }

    pub(crate) fn attribute(&self, name: &str) -> Option<&'a str> {
        let found = self.element.attributes.iter().find(|(key, _)| key == name);
        found.map(|(_, value)| value.as_str())
    }

    pub(crate) fn location(&self) -> Location {
        let path = match self.parent {
            Some(parent) => format!("{}/{}", parent.location().path, self.name()),
            None => self.name().to_owned(),
        };
        Location { file: self.file.to_owned(), line: self.element.line, path }
    }

    pub(crate) fn attribute_location(&self, name: &str) -> Location {
        let mut location = self.location();
        location.path.push_str(&format!("/@{name}"));
        location
    }

    /// Creates the error for an invalid text in this element.
    pub(crate) fn invalid_value(&self, expected: impl Into<String>) -> ConfigError {
        ConfigError::value(self.location(), self.text(), expected)
    }
}
