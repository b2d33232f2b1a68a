//! Encodes, proposes and inspects the commands in the configuration log.

use std::sync::Arc;

use bytes::Bytes;

use crate::configuration::{Applied, ConfigCommand, Configuration, Rejection};
use crate::ids::Index;
use crate::raft::Payload;
use crate::{View, configuration};

/// Encodes a command as the data of a log entry.
pub(crate) fn encode_command(command: &ConfigCommand) -> Bytes {
    quorate_codec::encode(command).into()
}

/// Decodes the command in a configuration log entry. Returns `None` if this release does not know
/// it.
pub(crate) fn decode_command(data: &[u8]) -> Option<ConfigCommand> {
    quorate_codec::decode(data).ok()
}

/// Applies `command` to a copy of the configuration, and returns the outcome and that copy.
pub(crate) fn dry_run(
    cx: &View,
    command: &ConfigCommand,
) -> Result<(Applied, Option<Configuration>), Rejection> {
    let mut config = cx.cluster_config.map(Arc::as_ref).cloned();
    Ok((configuration::apply(&mut config, command, cx.host_rules)?, config))
}

/// The commands in entries that are not applied yet; `None` for one of a newer release.
pub fn unapplied_commands(cx: &View) -> impl Iterator<Item = Option<ConfigCommand>> {
    let entries = cx.raft.into_iter().flat_map(|raft| {
        (raft.applied().0 + 1..=raft.last_index().0).filter_map(|index| raft.entry(Index(index)))
    });
    entries.filter_map(|entry| match &entry.payload {
        Payload::Data(data) => Some(decode_command(data)),
        Payload::Empty | Payload::Membership(_) => None,
    })
}
