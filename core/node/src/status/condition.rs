//! A condition: something that an operator should know about the cluster, a server or a shard.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::cause::Cause;
use super::wording;
use crate::configuration::ShardRef;

/// Something that is wrong, or is being repaired.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Condition {
    /// The object that the condition affects.
    pub subject: Subject,
    /// The problem that this object has.
    pub cause: Cause,
}

/// The object that a condition describes. Servers are identified by name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Subject {
    /// The whole cluster, as the reporting node sees it.
    Cluster,
    /// The server with this name.
    Server(String),
    /// A shard as a whole.
    Shard(ShardName),
    /// One server's copy of a shard.
    Copy(ShardName, String),
}

/// The full name of a shard.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ShardName {
    /// The name of the database that the shard belongs to.
    pub database: String,
    /// The shard's name within the database.
    pub shard: String,
}

/// How urgent a condition is, most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Requests fail, or data is at risk.
    Critical,
    /// Requests succeed, but with less redundancy or protection than configured.
    Warning,
    /// Expected to end without an operator.
    Info,
}

/// The operations that a condition prevents.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Blocked {
    /// Inserts into the shard. It still counts as writable.
    Inserts,
    /// Writes to the shard. For the cluster: changes of its configuration.
    Writes,
    /// Reads of the shard that need its owner.
    LinearizableReads,
    /// All reads of the shard.
    Reads,
    /// The readiness of the server concerned, for any traffic.
    Readiness,
}

/// The properties that all conditions with one cause share.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConditionKind {
    /// The stable identifier, in snake case.
    pub code: &'static str,
    /// The heading in `quorate status`. Related kinds share one.
    pub title: &'static str,
    /// How urgent it is.
    pub severity: Severity,
    /// The operations that it prevents.
    pub blocks: &'static [Blocked],
    /// Whether it also occurs briefly in normal operation, and so is listed only if it persists.
    pub(super) is_delayed: bool,
    /// Whether it is sent to the other servers.
    pub(super) is_shared: bool,
}

impl ConditionKind {
    pub(super) const fn new(severity: Severity, code: &'static str, title: &'static str) -> Self {
        Self { code, title, severity, blocks: &[], is_delayed: false, is_shared: true }
    }

    pub(super) const fn blocking(self, blocks: &'static [Blocked]) -> Self {
        Self { blocks, ..self }
    }

    /// Lists the condition only once it has outlasted an election. Readiness does not wait.
    pub(super) const fn delayed(self) -> Self {
        Self { is_delayed: true, ..self }
    }

    /// Keeps the condition from peers, because each node determines it for itself.
    pub(super) const fn unshared(self) -> Self {
        Self { is_shared: false, ..self }
    }
}

/// A condition in words, in the same form for every cause. Commands are in backticks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConditionReport {
    /// The identifier of this kind of condition, from [`ConditionKind::code`].
    pub code: String,
    /// The heading for this kind of condition, from [`ConditionKind::title`].
    pub title: String,
    /// How urgent it is.
    pub severity: Severity,
    /// The server, if the subject is a server or a copy.
    pub server: Option<String>,
    /// The database, if the subject is a shard or a copy.
    pub database: Option<String>,
    /// The shard, if the subject is a shard or a copy.
    pub shard: Option<String>,
    /// The operations that it prevents.
    pub blocks: Vec<Blocked>,
    /// The problem, naming the subject. Has no final period.
    pub message: String,
    /// The operator's next step. Has no final period.
    pub next_step: String,
    /// The server whose data directory `--data DIR` stands for in the next step.
    pub run_on: Option<String>,
}

impl Condition {
    /// The code, severity and effect.
    #[must_use]
    pub fn kind(&self) -> ConditionKind {
        self.cause.kind()
    }

    /// Whether the condition prevents `what`.
    #[must_use]
    pub fn blocks(&self, what: Blocked) -> bool {
        self.kind().blocks.contains(&what)
    }

    /// The condition in words, taken by itself. See also [`ConditionReport::of_all`].
    #[must_use]
    pub fn report(&self) -> ConditionReport {
        let ConditionKind { code, title, severity, blocks, .. } = self.kind();
        let (message, next_step) = wording::describe(&self.subject, &self.cause);
        let shard = self.subject.shard();
        ConditionReport {
            code: code.to_owned(),
            title: title.to_owned(),
            severity,
            server: self.subject.server().map(str::to_owned),
            database: shard.map(|name| name.database.clone()),
            shard: shard.map(|name| name.shard.clone()),
            blocks: blocks.to_vec(),
            message,
            next_step,
            run_on: wording::run_on(&self.subject, &self.cause).map(str::to_owned),
        }
    }
}

impl ConditionReport {
    /// Fills in the shell-quoted data directory of `server`, if the next step needs it.
    pub fn set_data_dir(&mut self, server: &str, directory: &str) {
        if self.run_on.as_deref() == Some(server) {
            self.next_step = self.next_step.replace("--data DIR", &format!("--data {directory}"));
        }
    }

    /// The object that the condition describes.
    #[must_use]
    pub fn subject(&self) -> Subject {
        let names = self.database.clone().zip(self.shard.clone());
        match (names.map(|(database, shard)| ShardName { database, shard }), self.server.clone()) {
            (None, None) => Subject::Cluster,
            (None, Some(server)) => Subject::Server(server),
            (Some(shard), None) => Subject::Shard(shard),
            (Some(shard), Some(server)) => Subject::Copy(shard, server),
        }
    }
}

impl fmt::Display for ConditionReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}. {}.", self.title, self.message, self.next_step)
    }
}

impl Subject {
    /// The server, if the subject is a server or a copy.
    #[must_use]
    pub fn server(&self) -> Option<&str> {
        match self {
            Self::Server(server) | Self::Copy(_, server) => Some(server),
            Self::Cluster | Self::Shard(_) => None,
        }
    }

    /// The shard, if the subject is a shard or a copy.
    #[must_use]
    pub fn shard(&self) -> Option<&ShardName> {
        match self {
            Self::Shard(shard) | Self::Copy(shard, _) => Some(shard),
            Self::Cluster | Self::Server(_) => None,
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("the cluster"),
            Self::Server(server) => f.write_str(server),
            Self::Shard(shard) => shard.fmt(f),
            Self::Copy(shard, server) => write!(f, "{shard} on {server}"),
        }
    }
}

impl From<ShardRef<'_>> for ShardName {
    fn from(shard: ShardRef<'_>) -> Self {
        Self { database: shard.database_name.to_owned(), shard: shard.name.to_owned() }
    }
}

impl fmt::Display for ShardName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.database, self.shard)
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Info => "info",
        })
    }
}
