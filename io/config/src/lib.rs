//! Reads the two configuration files of an OrientDB installation unchanged, and knows no command-line
//! flag.
//!
//! ```text
//! hazelcast.xml ──Hazelcast::load───────┐
//!                                       ├── Settings::new ──> node settings
//! database JSON ──DatabaseConfig::load──┘
//! ```
//!
//! Both files are fully validated before the node starts. An error gives the file, line, path,
//! value and expected form. A setting that cannot be honoured is an error too. One that concerns
//! only OrientDB's or Hazelcast's own machinery, or is disabled, produces a [`Note`].
//! The parsers enforce size limits ([`ConfigLimits`]), never read other files and never
//! panic. Passwords are stored as [`Secret`]s, which cannot be printed.
//!
//! ```
//! use quorate_config::{Hazelcast, Settings, Variables};
//!
//! let xml = br#"<hazelcast>
//!   <group><name>shop</name><password>${PASSWORD}</password></group>
//!   <network><join><multicast enabled="true"/></join></network>
//! </hazelcast>"#;
//! let lookup = |name: &str| (name == "PASSWORD").then(|| "s3cret".to_owned());
//! let (hazelcast, notes) = Hazelcast::parse("hazelcast.xml", xml, &Variables::new(&lookup))?;
//! assert!(notes.is_empty());
//! let (settings, _) = Settings::new(Some(hazelcast), None)?;
//! assert_eq!(settings.group, "shop");
//! assert_eq!(format!("{:?}", settings.password), "Some(***)");
//! assert_eq!(settings.password.unwrap().expose(), "s3cret");
//! # Ok::<(), quorate_config::ConfigError>(())
//! ```
#![forbid(unsafe_code)]

mod database;
mod error;
mod file;
mod hazelcast;
mod interfaces;
mod json;
mod members;
mod note;
mod pattern;
mod ports;
mod provider;
mod public_address;
mod secret;
mod settings;
mod timings;
mod variables;
mod xml;

#[cfg(test)]
mod tests;

pub use database::{DataCenter, DatabaseConfig, QuorumRule, ShardRules};
pub use error::{ConfigError, ConfigLimits, Location};
pub use hazelcast::{
    DEFAULT_GROUP, Group, Hazelcast, Join, Located, Multicast, Network, Properties,
    SymmetricEncryption, TcpIp,
};
pub use interfaces::{Interfaces, NoMatchingInterface, Patterns};
pub use members::{Candidates, Member, Members, TooManyCandidates};
pub use note::{Level, Note};
pub use pattern::AddressPattern;
pub use ports::{Port, parse_outbound_ports};
pub use provider::{
    AwsCredentials, Ec2Config, KubernetesConfig, KubernetesSelector, ProviderConfig,
};
pub use public_address::PublicAddress;
pub use secret::Secret;
pub use settings::Settings;
pub use variables::Variables;
