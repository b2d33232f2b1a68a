//! Decides when a stale data directory (rolled back or superseded by a clone) may be started.
//!
//! A stale directory lacks the votes and entries that its node has acknowledged since. Only peers
//! can detect this, because they remember the node's latest incarnation and writes. No protocol can
//! detect it if no surviving peer knows of later ones, or if the stale directory is a quorum on its
//! own. The simulator therefore starts a stale directory `r` of node `a` only if all of the
//! following hold:
//!
//! 1. `r` belongs to a cluster. Otherwise it would bootstrap or join one with a node id that is in
//!    use.
//! 2. `a` alone is not a quorum of any log in `r`.
//! 3. Every other directory that may still take part in the cluster durably records an incarnation
//!    of `a` that `r` does not know, with one of the writes that `r` lacks, if there are any. Or it has
//!    received a keepalive that `a` sent after an append that `r` lacks. The simulator counts those
//!    appends itself, whatever the nodes report or store. This includes servers that have been down
//!    all along, because they could form a quorum of an old membership with `r`.
//! 4. The same remains true for every other stale directory that may still start, so that two of
//!    them cannot vouch for each other.
//!
//! Every peer then rejects `r` with `StaleDisk`, which is equivalent to losing `a` permanently and
//! is always safe. If `r` was started beside its original, the original must continue.

use quorate_node::{History, LogId, NodeId, Recovered};

use super::World;
use crate::checks::quorum::is_quorum;
use crate::disk::{DirId, Directory, DirectoryBackup, ShadowLog};
use crate::plan::clock::MS;

/// The time in which a node with an idle disk stores what it has heard: several keepalive intervals.
const STORE_WITHIN: u64 = 1_500 * MS;

impl World {
    /// Notes that a keepalive, which `sender` sent after `appends` durable appends, reaches `host`.
    pub(super) fn witness_appends(&mut self, host: usize, sender: NodeId, appends: u64) {
        if appends == 0 {
            return;
        }
        let Some(dir) = self.hosts[host].dir else { return };
        // A node may forget a peer if its table is small, and stores nothing on a full disk.
        let may_forget = self.plan.cluster_limits.peer_incarnations_max < 64
            || self.plan.databases.as_ref().is_some_and(|plan| plan.disk_bytes.is_some());
        let (state, directory) = (&mut self.hosts[host], self.disks.get_mut(dir));
        if may_forget || state.paused || state.disk_failed || !directory.pending.is_empty() {
            return;
        }
        let (before, since) = *state.witnessing.entry(sender).or_insert((appends, self.now));
        if self.now - since >= STORE_WITHIN {
            directory.witnessed.insert(sender, before);
            state.witnessing.insert(sender, (appends, self.now));
        }
    }

    /// Whether the backup `old` of `dir` may be started while `dir` is in use.
    pub(super) fn may_start_beside(&self, dir: DirId, old: &DirectoryBackup) -> bool {
        let original = self.disks.get(dir);
        let is_startable = |(other, d): (DirId, &Directory)| self.is_startable_stale(other, d);
        // Two stale directories would not know of each other's later writes.
        old.state.identity.cluster == original.durable.identity.cluster
            && old.appends < original.appends
            && !self.disks.iter().any(is_startable)
            && self.is_known_stale(dir, (&old.state, old.appends), None)
    }

    /// Whether the stale directory `dir` may be started.
    pub(super) fn may_start_stale(&self, dir: DirId) -> bool {
        let directory = self.disks.get(dir);
        self.is_known_stale(dir, (&directory.durable, directory.appends), None)
    }

    /// Whether `dir` may be rolled back to the state `old`.
    pub(super) fn may_roll_back(&self, dir: DirId, backup: &DirectoryBackup) -> bool {
        let old = &backup.state;
        if !self.is_known_stale(dir, (old, backup.appends), None) {
            return false;
        }
        let other_stale = self
            .disks
            .iter()
            .filter(|(other, d)| *other != dir && self.is_startable_stale(*other, d));
        other_stale
            .filter(|(_, d)| d.durable.identity.cluster == old.identity.cluster)
            .all(|(other, d)| self.is_known_stale(other, (&d.durable, d.appends), Some((dir, old))))
    }

    /// Whether a directory is stale and its host may still start it.
    fn is_startable_stale(&self, dir: DirId, directory: &Directory) -> bool {
        directory.retired.is_some() && self.hosts.iter().any(|h| h.dir == Some(dir) && !h.is_gone)
    }

    /// Whether all peers know of a later state than `old`. `pending_rollback` substitutes
    /// the state of a peer that is about to be rolled back.
    fn is_known_stale(
        &self,
        dir: DirId,
        (old, appends): (&Recovered, u64),
        pending_rollback: Option<(DirId, &Recovered)>,
    ) -> bool {
        let node = old.identity.node;
        // Without a cluster, it would bootstrap or join one with a node id that is in use.
        let Some(cluster) = old.identity.cluster else { return false };
        let is_sole_quorum = |log: LogId| {
            let log = ShadowLog::of(old, log);
            log.membership().is_none_or(|m| is_quorum(m, &|id| id == node))
        };
        // A shard in which the node alone is a quorum could accept writes before any peer is
        // contacted.
        let shards = old.logs.keys().filter(|log| **log != LogId::CONFIGURATION);
        if is_sole_quorum(LogId::CONFIGURATION) || shards.copied().any(is_sole_quorum) {
            return false;
        }
        let lacks_writes = self.disks.iter().any(|(_, other)| {
            other.durable.identity.node == node && other.durable.write_count > old.write_count
        });
        self.disks.iter().all(|(other, directory)| {
            let takes_part =
                directory.retired.is_none() || self.is_startable_stale(other, directory);
            let (state, witnessed) = match pending_rollback {
                Some((replaced, backup)) if replaced == other => (backup, None),
                _ => (&directory.durable, directory.witnessed.get(&node)),
            };
            let concerned = takes_part
                && other != dir
                && state.identity.cluster == Some(cluster)
                && state.identity.node != node;
            !concerned || remembers_newer(state, old, lacks_writes) || witnessed > Some(&appends)
        })
    }
}

/// Whether `state` records an incarnation that `old` does not know. If `old` `lacks_writes`, it must
/// record one of those too, because a node accepts any directory that has all the writes it knows of.
fn remembers_newer(state: &Recovered, old: &Recovered, lacks_writes: bool) -> bool {
    let history = History { incarnations: &old.identity.incarnations, writes: old.write_count };
    state.peers.get(&old.identity.node).is_some_and(|record| {
        record.incarnation.is_some_and(|known| !old.identity.knows_incarnation(known))
            && (!lacks_writes || record.marks.iter().any(|mark| !history.contains(*mark)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::fingerprint::Fingerprint;
    use crate::plan::Plan;
    use crate::trace::Trace;

    /// A fault-free world with `hosts` hosts, after running for `ms` milliseconds.
    fn world(hosts: usize, ms: u64) -> World {
        let plan = Plan::fault_free(3, hosts, 600_000);
        let mut world =
            World::new(plan, &crate::storage::MemoryTier, Fingerprint::default(), Trace::default());
        run_for(&mut world, ms);
        world
    }

    fn run_for(world: &mut World, ms: u64) {
        let until = world.now + ms * MS;
        while world.now < until {
            assert!(world.step().expect("a fault-free run has no violation"));
        }
    }

    fn dir(world: &World, host: usize) -> DirId {
        world.hosts[host].dir.expect("started")
    }

    fn back_up(world: &World, dir: DirId) -> DirectoryBackup {
        world.disks.get(dir).to_backup()
    }

    #[test]
    fn rollback_requires_all_peers_to_know_a_newer_incarnation() {
        let mut world = world(3, 4_000);
        let first = dir(&world, 0);
        let old = back_up(&world, first);
        assert!(!world.may_roll_back(first, &old), "the backup is from the current incarnation");
        world.kill(0, false, Some(MS)).expect("killed");
        run_for(&mut world, 4_000);
        assert!(world.may_roll_back(first, &old), "the peers know of the restart");
        let second = dir(&world, 1);
        let forgetful = world.disks.get_mut(second);
        forgetful.durable.peers.remove(&old.state.identity.node);
        forgetful.witnessed.clear();
        assert!(!world.may_roll_back(first, &old), "one peer does not know of the restart");
    }

    #[test]
    fn never_rolls_back_a_sole_voter_or_a_directory_without_cluster() {
        let mut world = world(1, 4_000);
        let only = dir(&world, 0);
        let old = back_up(&world, only);
        world.kill(0, false, Some(MS)).expect("killed");
        run_for(&mut world, 4_000);
        assert!(!world.may_roll_back(only, &old), "the node alone is a quorum");
        let fresh = DirectoryBackup { state: Recovered::fresh(old.state.identity.node), ..old };
        assert!(
            !world.may_roll_back(only, &fresh),
            "the node would bootstrap again with the same id"
        );
    }

    #[test]
    fn two_stale_directories_cannot_vouch_for_each_other() {
        let mut world = world(4, 4_000);
        let dirs: Vec<DirId> = (0..2).map(|host| dir(&world, host)).collect();
        let old: Vec<_> = dirs.iter().map(|dir| back_up(&world, *dir)).collect();
        for host in 0..2 {
            world.kill(host, false, Some(MS)).expect("killed");
            run_for(&mut world, 4_000);
        }
        assert!(world.may_roll_back(dirs[0], &old[0]));
        assert!(world.may_roll_back(dirs[1], &old[1]));
        world.kill(0, false, None).expect("killed");
        world.disks.get_mut(dirs[0]).restore(old[0].clone());
        assert!(!world.may_roll_back(dirs[1], &old[1]), "the two would accept each other");
    }
}
