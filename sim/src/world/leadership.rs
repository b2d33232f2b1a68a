//! Tracks which logs each node leads and whom it hears from, for the [`Leadership`] checks.

use quorate_node::engine::{SqlLimits, WriteRights};
use quorate_node::raft::{Message, Raft};
use quorate_node::sql::Reply;
use quorate_node::wire::ClusterPacket;
use quorate_node::wire::Packet;
use quorate_node::{LogId, Node, NodeId, State};

use super::clients::IssuedRequest;
use super::outputs::DeferredCheck;
use super::{Host, World};
use crate::checks::leadership::{Leadership, needs_confirmation};
use crate::outcome::{CheckResult, ensure};
use crate::plan::Plan;
use crate::plan::clock::MS;
use crate::plan::clock::millis;

/// A leader steps down after one election timeout without a quorum. On slow links, one that has just
/// woken takes nearly this many, as measured by its own clock.
const ISOLATED_TIMEOUTS_MAX: u64 = 3;

/// All Raft logs of a node.
pub(super) fn logs(node: &Node) -> impl Iterator<Item = (LogId, &Raft)> {
    let config = node.configuration_log().map(|raft| (LogId::CONFIGURATION, raft));
    config.into_iter().chain(node.shards().map(|(log, shard)| (log, shard.log())))
}

/// The time before which a packet no longer shows a leader that its sender is reachable, or 0.
fn contact_cutoff(host: &Host, plan: &Plan, now: u64) -> u64 {
    let span = ISOLATED_TIMEOUTS_MAX * millis(plan.timings.election_max) * MS;
    let cutoff = now.saturating_sub(host.clock.stretch(now, span));
    // A node that notices a pause or a clock jump gives its peers more time.
    if cutoff <= host.resumed_at.max(host.jumped_at) { 0 } else { cutoff }
}

/// Reports `moved-copy-sleeps` if a copy that has lost its placement runs no timers. It would not ask for
/// its release, and so would keep its disk space.
fn check_moved_copies(node: &Node) -> CheckResult {
    // A removed server gives up nothing. It may know of its removal only from a relayed configuration.
    let is_server = node.latest_config().is_some_and(|it| it.servers.contains_key(&node.id()));
    if node.state() != State::Member || !is_server {
        return Ok(());
    }
    let config = node.configuration();
    let dormant = node.shards().filter(|(log, _)| node.is_shard_dormant(*log));
    dormant.filter_map(|(log, _)| Some(config?.shard_of(log)?.shard)).try_for_each(|shard| {
        ensure(
            shard.copies.contains_key(&node.id()) || shard.bootstrap.is_some(),
            "moved-copy-sleeps",
            || {
                format!(
                    "{:?} is not placed on {:?}, which does not ask to give it up",
                    shard.log,
                    node.id()
                )
            },
        )
    })
}

/// Checks that no shard sleeps through the loss of its leader. A request would wake it, and so hide the
/// fault from every check that sends one. Reports `silent-sleeper-followed` or `leaderless-shard-sleeps`.
fn check_followers(host: &Host, node: &Node, cutoff: u64) -> CheckResult {
    if node.state() != State::Member {
        return Ok(());
    }
    for (log, shard) in node.shards().filter(|(_, shard)| !shard.log().is_leader()) {
        match shard.log().leader() {
            Some(leader) if shard.log().follows_sleeper() => {
                let heard = host.last_received.get(&leader).copied().unwrap_or_default();
                ensure(heard >= cutoff, "silent-sleeper-followed", || {
                    format!(
                        "{:?} follows {leader:?} in {log:?}, last heard at {heard} ns",
                        node.id()
                    )
                })?;
            }
            _ => ensure(!node.is_shard_dormant(log), "leaderless-shard-sleeps", || {
                format!("{:?} has no sleeping leader in {log:?}, and runs no timer", node.id())
            })?,
        }
    }
    Ok(())
}

impl World {
    /// Updates a host's leaderships after an input, and checks that each still has a quorum.
    pub(super) fn observe_leaderships(&mut self, host: usize) -> CheckResult {
        let host = &mut self.hosts[host];
        let Some(node) = &host.node else { return Ok(()) };
        let led = || logs(node).filter(|(_, raft)| raft.is_leader());
        let mut count = 0;
        for (log, raft) in led() {
            count += 1;
            let (term, membership) = (raft.term(), raft.membership());
            let new = || Leadership::new(node.id(), term, membership.clone(), self.now);
            let leadership = host.leaderships.entry(log).or_insert_with(new);
            leadership.update(term, membership, self.now);
            leadership.check_round(raft, self.now, &host.last_received)?;
        }
        if host.leaderships.len() > count {
            host.leaderships.retain(|known, _| led().any(|(log, _)| log == *known));
        }
        let version = node.latest_config().map(|config| config.version).unwrap_or_default();
        if host.config_since.0 != version {
            host.config_since = (version, self.now);
        }
        let cutoff = contact_cutoff(host, &self.plan, self.now);
        check_followers(host, node, cutoff)?;
        check_moved_copies(node)?;
        let mut leaderships = host.leaderships.values();
        leaderships.try_for_each(|leadership| leadership.check_contact(cutoff, &host.last_received))
    }

    /// Checks an owner that starts a transaction against its release and configuration. Reports
    /// `executed-with-newer-protocol`, `executed-with-wrong-rights` or
    /// `executed-without-write-quorum`.
    pub(super) fn check_may_execute(
        &self,
        host: usize,
        log: LogId,
        SqlLimits { rights, .. }: SqlLimits,
    ) -> CheckResult {
        let host = &self.hosts[host];
        let (Some(node), Some(leadership)) = (&host.node, host.leaderships.get(&log)) else {
            return Ok(());
        };
        // The transaction may have started before the same input changed the configuration.
        if host.config_since.1 >= self.now {
            return Ok(());
        }
        let config = node.latest_config();
        let Some(shard) = config.and_then(|config| config.shard_of(log)) else { return Ok(()) };
        let name = shard.config.servers.get(&node.id()).map(|server| &server.name);
        let static_owner = shard.shard.owner.as_ref();
        let is_caretaker = static_owner.is_some() && static_owner != name;
        let is_valid = is_caretaker == (rights == WriteRights::Caretaker);
        ensure(is_valid, "executed-with-wrong-rights", || {
            format!(
                "{name:?} writes to {log:?} as {rights:?}; the static owner is {static_owner:?}"
            )
        })?;
        let cutoff = contact_cutoff(host, &self.plan, self.now);
        leadership.check_write_quorum(shard.write_quorum(), cutoff, &host.last_received)
    }

    /// Records and checks the Raft messages in a packet. Each end is a host and its node.
    pub(super) fn track_raft_messages(
        &mut self,
        (from, sender): (usize, NodeId),
        (to, receiver): (usize, NodeId),
        packet: &Packet,
    ) -> CheckResult {
        let mut track = |log: &LogId, message: &Message| {
            if let Some(leadership) = self.hosts[to].leaderships.get_mut(log) {
                leadership.record_message(sender, message, self.now);
            }
            let Some(leadership) = self.hosts[from].leaderships.get(log) else { return Ok(()) };
            // The current input may have made the leader step down, which keeps its term.
            let own = self.node(from).and_then(|node| logs(node).find(|(id, _)| id == log));
            if own.is_some_and(|(_, raft)| raft.is_leader()) {
                leadership.check_own_message(receiver, message)?;
            }
            Ok(())
        };
        match packet {
            Packet::Cluster(ClusterPacket::Raft { log, message, .. }) => track(log, message),
            Packet::Cluster(ClusterPacket::Logs { messages, .. }) => {
                messages.iter().try_for_each(|(log, message)| track(log, message))
            }
            _ => Ok(()),
        }
    }

    /// Queues the check that a quorum has confirmed the owner, if this reply requires it.
    pub(super) fn expect_confirmation(&mut self, (log, op, at): IssuedRequest, reply: &Reply) {
        if needs_confirmation(&op) && matches!(reply, Reply::Done { .. } | Reply::Began { .. }) {
            self.defer(DeferredCheck::Confirmed(log, at));
        }
    }
}
