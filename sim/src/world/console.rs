//! What an operator can ask a running node. Checks use this instead of the node itself, so that
//! they cannot come to depend on its internal state.

use quorate_node::configuration::Configuration;
use quorate_node::{Condition, NotReady, ReadyFor};
use quorate_node::{Node, State};

use super::World;
use crate::disk::Directory;

/// A running server's directory, and single parts of its status, which is costly as a whole.
#[derive(Clone, Copy)]
pub(super) struct Console<'a> {
    pub host: usize,
    pub directory: &'a Directory,
    node: &'a Node,
}

impl<'a> Console<'a> {
    /// The configuration that it has applied. Each one is compared with the committed one.
    pub(super) fn configuration(self) -> Option<&'a Configuration> {
        self.node.configuration().map(AsRef::as_ref)
    }

    pub(super) fn is_member(self) -> bool {
        self.node.state() == State::Member
    }

    pub(super) fn conditions(self) -> Vec<Condition> {
        self.node.conditions()
    }

    pub(super) fn write_readiness(self, database: &str) -> Result<(), NotReady> {
        self.node.readiness(ReadyFor::Write, Some(database))
    }
}

impl World {
    pub(super) fn console(&self, host: usize) -> Option<Console<'_>> {
        Some(Console { host, directory: self.directory_of(host)?, node: self.node(host)? })
    }

    pub(super) fn consoles(&self) -> impl Iterator<Item = Console<'_>> {
        (0..self.hosts.len()).filter_map(|host| self.console(host))
    }

    /// The configuration in the status of `host`.
    pub(super) fn config_at(&self, host: usize) -> Option<&Configuration> {
        self.console(host)?.configuration()
    }

    pub(super) fn directory_of(&self, host: usize) -> Option<&Directory> {
        Some(self.disks.get(self.hosts[host].dir?))
    }
}
