//! Records changes in each node's Raft role, term and copy status, per log.

use quorate_node::configuration::CopyStatus;
use quorate_node::raft::{Raft, Role};
use quorate_node::{LogId, Node, Term};

use super::Recording;

/// Identifies one log on one host.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Track {
    pub(super) host: usize,
    /// A shard's log or [`LogId::CONFIGURATION`].
    pub(super) log: LogId,
}

/// A node's state in one log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LogState {
    /// An index into [`LogState::ROLES`].
    pub(super) role: u8,
    pub(super) term: Term,
    /// For the configuration log, the configuration version that the node knows. For a shard, the
    /// status of its copy as an index into [`LogState::COPIES`].
    pub(super) version: u64,
    /// Whether the node considers itself the shard's owner.
    pub(super) owns: bool,
}

impl LogState {
    /// The display names of Raft roles.
    pub(super) const ROLES: [&str; 5] =
        ["follower", "pre-candidate", "candidate", "leader", "learner"];
    /// The display names of copy statuses.
    pub(super) const COPIES: [&str; 6] =
        ["no copy", "NOT_AVAILABLE", "SYNCHRONIZING", "ONLINE", "BACKUP", "OFFLINE"];
}

impl Recording {
    /// Records any change in the state of a host's node.
    pub(crate) fn record_node_state(&mut self, now: u64, host: usize, node: &Node) {
        let config = node.configuration();
        if let Some(raft) = node.configuration_log() {
            let version = config.map_or(0, |config| config.version.0);
            let (role, term) = (role(raft), raft.term());
            let state = LogState { role, term, version, owns: false };
            self.set_state(now, Track { host, log: LogId::CONFIGURATION }, state);
        }
        for (log, shard) in node.shards() {
            let raft = shard.log();
            let shard_config = config.and_then(|config| config.shard_of(log));
            if let Some(shard_config) = shard_config
                && !self.shards.contains_key(&log)
            {
                let name = format!("{}/{}", shard_config.database_name, shard_config.name);
                self.shards.insert(log, name);
            }
            let copy = shard_config
                .and_then(|shard_config| shard_config.shard.copies.get(&node.id()).copied());
            let (role, term, version) = (role(raft), raft.term(), status_index(copy));
            let state = LogState { role, term, version, owns: shard.is_owner() };
            self.set_state(now, Track { host, log }, state);
        }
        let dropped =
            |track: &Track| track.log != LogId::CONFIGURATION && node.shard(track.log).is_none();
        let all = Track { host, log: LogId(0) }..Track { host: host + 1, log: LogId(0) };
        let dropped: Vec<Track> =
            self.current_states.range(all).map(|(t, _)| *t).filter(dropped).collect();
        dropped.into_iter().for_each(|track| self.clear_state(now, track));
    }

    /// Clears all states of a host whose process has stopped.
    pub(super) fn clear_host(&mut self, now: u64, host: usize) {
        let all = Track { host, log: LogId(0) }..Track { host: host + 1, log: LogId(0) };
        let tracks: Vec<Track> = self.current_states.range(all).map(|(track, _)| *track).collect();
        tracks.into_iter().for_each(|track| self.clear_state(now, track));
    }

    fn set_state(&mut self, now: u64, track: Track, state: LogState) {
        if self.current_states.get(&track) != Some(&state) {
            self.current_states.insert(track, state);
            self.states.push((now, track, Some(state)));
        }
    }

    fn clear_state(&mut self, now: u64, track: Track) {
        self.current_states.remove(&track);
        self.states.push((now, track, None));
    }
}

fn role(raft: &Raft) -> u8 {
    match raft.role() {
        Role::Follower if !raft.membership().is_voter(raft.node()) => 4,
        Role::Follower => 0,
        Role::PreCandidate => 1,
        Role::Candidate => 2,
        Role::Leader => 3,
    }
}

fn status_index(copy: Option<CopyStatus>) -> u64 {
    match copy {
        None => 0,
        Some(CopyStatus::NotAvailable) => 1,
        Some(CopyStatus::Synchronizing) => 2,
        Some(CopyStatus::Online) => 3,
        Some(CopyStatus::Backup) => 4,
        Some(CopyStatus::Offline) => 5,
    }
}
