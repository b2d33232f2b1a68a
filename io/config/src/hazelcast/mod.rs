//! The `hazelcast.xml` file, in the format of Hazelcast 3.x (used by OrientDB), 4 and 5.

mod elements;
mod join;
mod parse;
mod properties;
mod types;

use std::path::Path;

use super::error::{ConfigError, Location};
use super::file;
use super::note::{Note, Notes};
use super::variables::Variables;

pub(super) use elements::parse_bool;
pub(super) use properties::{AUTO_REMOVE_SYNTAX, auto_remove_from_ms};
pub use properties::{Located, Properties};
pub use types::{
    DEFAULT_GROUP, Group, Hazelcast, Join, Multicast, Network, SymmetricEncryption, TcpIp,
};

impl Hazelcast {
    /// Reads and parses the file at `path`.
    ///
    /// # Errors
    /// [`ConfigError`] if the file is unreadable, exceeds a limit or is invalid.
    pub fn load(path: &Path, variables: &Variables<'_>) -> Result<(Self, Vec<Note>), ConfigError> {
        Self::parse(&path.display().to_string(), &file::read(path)?, variables)
    }

    /// Parses `bytes`. `name` is the file name used in messages. Does not panic on any input.
    ///
    /// # Errors
    /// [`ConfigError`] if the input exceeds a limit or is invalid.
    pub fn parse(
        name: &str,
        bytes: &[u8],
        variables: &Variables<'_>,
    ) -> Result<(Self, Vec<Note>), ConfigError> {
        let text = file::text(name, bytes)?;
        let mut notes = Notes::default();
        let root = super::xml::read(name, &text, variables, &mut notes)?;
        let node = super::xml::XmlNode::root(name, &root);
        if node.name() != "hazelcast" {
            let Location { file, line, .. } = node.location();
            let location = Location { file, line, path: node.name().to_owned() };
            return Err(ConfigError::WrongRoot { location, found: node.name().to_owned() });
        }
        let hazelcast = parse::hazelcast(&node, variables, &mut notes)?;
        Ok((hazelcast, notes.finish()))
    }
}
