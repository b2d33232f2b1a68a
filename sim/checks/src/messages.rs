//! Checks that a node sends a message only after the state it depends on is durable.

use quorate_node::raft::{Body, Message};
use quorate_node::wire::ClusterPacket;
use quorate_node::wire::{Hello, Packet};
use quorate_node::{ClusterId, Index, LogId, NodeId, Term};

use super::Checks;
use crate::disk::Directory;
use crate::outcome::{CheckResult, Violation, ensure};

impl Checks {
    /// Checks a packet that the node on `directory` sends to `to`.
    /// Reports `vote-not-durable`, `voted-twice`, `append-not-durable`, `term-not-durable`,
    /// `incarnation-not-durable`, `welcome-not-durable`, `cluster-not-durable`,
    /// `write-count-not-durable`, `damaged-node-takes-part` or `lost-entry-acknowledged`.
    pub fn check_packet(
        &mut self,
        directory: &Directory,
        to: NodeId,
        packet: &Packet,
    ) -> CheckResult {
        let node = directory.node;
        if let Packet::Cluster(ClusterPacket::Raft { writes, .. })
        | Packet::Cluster(ClusterPacket::Logs { writes, .. })
        | Packet::Cluster(ClusterPacket::Witnessed { writes, .. })
        | Packet::Cluster(ClusterPacket::Hello(Hello { writes, .. })) = packet
        {
            let began_at = directory.durable.identity.incarnations.last().map(|i| i.writes_before);
            let durable = directory.durable.write_count.max(began_at.unwrap_or_default());
            ensure(*writes <= durable, "write-count-not-durable", || {
                format!("{node:?} reports write {writes} to {to:?}, but has synced only {durable}")
            })?;
        }
        match packet {
            Packet::Cluster(ClusterPacket::Raft { log, message, .. }) => {
                self.check_raft_message(directory, to, *log, message)
            }
            Packet::Cluster(ClusterPacket::Logs { messages, .. }) => {
                messages.iter().try_for_each(|(log, message)| {
                    self.check_raft_message(directory, to, *log, message)
                })
            }
            Packet::Cluster(ClusterPacket::Hello(hello)) => {
                if directory.durable.identity.incarnations.last() == Some(&hello.incarnation) {
                    return Ok(());
                }
                let detail = format!(
                    "{node:?} sends Hello to {to:?} with incarnation {:?}, which is not durable",
                    hello.incarnation
                );
                Err(Violation::new("incarnation-not-durable", detail))
            }
            Packet::Cluster(ClusterPacket::Welcome { incarnation }) => {
                let stored = directory.peer_incarnation(to);
                if stored.is_some_and(|stored| stored.number >= incarnation.number) {
                    return Ok(());
                }
                let detail = format!(
                    "{node:?} welcomes incarnation {incarnation:?} of {to:?}, but has only stored \
                     {stored:?}"
                );
                Err(Violation::new("welcome-not-durable", detail))
            }
            Packet::Cluster(ClusterPacket::PeerInfo(info)) => {
                self.check_advertised_cluster(directory, info.cluster)
            }
            _ => Ok(()),
        }
    }

    /// Checks the cluster that the node on `directory` advertises.
    /// Reports `cluster-not-durable` if that cluster is not durable on its disk.
    pub fn check_advertised_cluster(
        &mut self,
        directory: &Directory,
        cluster: Option<ClusterId>,
    ) -> CheckResult {
        let Some(cluster) = cluster else { return Ok(()) };
        let log = &directory.durable_log;
        let ledger = self.config_ledger_mut(cluster);
        // The first node to advertise a cluster must have bootstrapped it, so its log cannot be
        // empty.
        let bootstrapped = ledger.announced || log.last_index() > Index::ZERO;
        ledger.announced = true;
        ensure(log.cluster == Some(cluster) && bootstrapped, "cluster-not-durable", || {
            format!(
                "{:?} advertises {cluster:?}, but its disk has cluster {:?} and last log index {}",
                directory.node,
                log.cluster,
                log.last_index()
            )
        })
    }

    fn check_raft_message(
        &mut self,
        directory: &Directory,
        to: NodeId,
        log: LogId,
        message: &Message,
    ) -> CheckResult {
        let node = directory.node;
        let term = message.term;
        ensure(!directory.abstains(), "damaged-node-takes-part", || {
            format!("{node:?} has lost records, but sends {message:?} in {log:?}")
        })?;
        match &message.body {
            Body::Vote { .. } => check_vote_durable(directory, log, term, node),
            Body::VoteReply { granted: true, .. } => {
                check_vote_durable(directory, log, term, to)?;
                let before = *self.votes.entry((node, log, term)).or_insert(to);
                ensure(before == to, "voted-twice", || {
                    format!("{node:?} votes for both {before:?} and {to:?} in term {term}")
                })
            }
            Body::Appended { matched } => {
                let ledger = directory.written_log.cluster.and_then(|c| self.shard(c, log));
                let commit = ledger.map_or(Index::ZERO, |ledger| ledger.commit());
                let lost = directory.lost_entries(log).find(|index| *index > commit);
                ensure(lost.is_none_or(|lost| lost > *matched), "lost-entry-acknowledged", || {
                    format!("{node:?} acknowledges {matched} of {log:?}, but cannot read {lost:?}")
                })?;
                check_append_durable(directory, log, term, *matched)
            }
            Body::Append { .. } | Body::Heartbeat { .. } | Body::Install { .. } => {
                check_term_durable(directory, log, term)
            }
            _ => Ok(()),
        }
    }
}

fn check_vote_durable(
    directory: &Directory,
    log: LogId,
    term: Term,
    candidate: NodeId,
) -> CheckResult {
    ensure(directory.votes.get(&(log, term)) == Some(&candidate), "vote-not-durable", || {
        format!(
            "{:?} sends a vote for {candidate:?} in term {term} of {log:?}, but its durable state \
             is {:?}",
            directory.node,
            directory.durable_log_of(log).map(|durable| durable.hard)
        )
    })
}

fn check_append_durable(
    directory: &Directory,
    log: LogId,
    term: Term,
    matched: Index,
) -> CheckResult {
    if matched == Index::ZERO {
        return Ok(());
    }
    check_term_durable(directory, log, term)?;
    let (Some(log), Some(written)) = (directory.durable_log_of(log), directory.written(log)) else {
        let detail = format!(
            "{:?} acknowledges index {matched} of {log:?} but does not have that log",
            directory.node
        );
        return Err(Violation::new("append-not-durable", detail));
    };
    // Pending writes may have truncated the log since. The durable log must match them up to the
    // acknowledged index.
    let agrees = match written.term_at(matched) {
        Some(term) => log.covers(matched, term),
        None => log.last_index() >= matched,
    };
    ensure(log.base >= matched || agrees, "append-not-durable", || {
        format!(
            "{:?} acknowledges index {matched} in term {term}, but its durable log (last index \
             {}) lacks that entry",
            directory.node,
            log.last_index()
        )
    })
}

fn check_term_durable(directory: &Directory, log: LogId, term: Term) -> CheckResult {
    let durable =
        directory.durable_log_of(log).map(|durable| durable.hard.term.max(durable.last_term()));
    let durable = durable.unwrap_or_default();
    ensure(durable >= term, "term-not-durable", || {
        format!(
            "{:?} sends a message in term {term} of {log:?}, but its durable term is {durable}",
            directory.node
        )
    })
}
