//! Connection management for the client: dialling, health checks, server selection and failover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::api::{ConnectionId, Event, Output, Strategy, ToServer};
use super::layout::Layout;
use super::{Client, backoff};
use crate::copies::CopyReport;
use crate::ids::{LogId, NodeId};
use crate::marks::sometimes;
use crate::shard::ShardId;
use crate::time::Time;

/// Maximum number of concurrent connection attempts.
const DIALING_MAX: usize = 3;
/// Maximum number of times that the interval between probes of a degraded server doubles.
const DOUBLED_MAX: u32 = 5;

/// A connection to a server.
#[derive(Debug)]
pub(super) struct Connection {
    address: SocketAddr,
    /// The server's ID, once its welcome has arrived.
    pub(super) node: Option<NodeId>,
    began: Time,
    heard: Time,
    next_ping: Time,
    /// The server failed its last request with an error that another server might not return.
    /// Carries over to a new connection to the same address.
    unfit: bool,
    /// With `RoundRobinRequest`, when the degraded server next gets a request as a probe.
    tried_again: Time,
    /// Consecutive probes since the server became degraded.
    trials: u32,
    /// The value of `Servers::asks` when this connection was last chosen.
    asked: u64,
    /// Wire ID and response deadline of the first abandoned request that is still unanswered.
    owes: Option<(u64, Time)>,
    /// The server's latest report of copies that are not healthy.
    copies: Vec<(LogId, NodeId, CopyReport)>,
    /// The server's latest layout. Kept because the server resends it only when it changes.
    layout: Layout,
}

/// Dial state of one address.
#[derive(Debug, Default)]
struct Target {
    /// Earliest time of the next dial.
    not_before: Time,
    /// Consecutive failed or lost connections.
    failures: u32,
    /// The value of `Servers::turns` at the last dial. The least recently dialled address goes
    /// first.
    turn: u64,
    /// The reason, if the server rejected this client permanently and has not admitted it since.
    refuses: Option<String>,
    /// The server is reachable but failed its last request.
    unfit: bool,
}

/// How long a client that all servers rejected waits before dialling again. By then its token may
/// have been reinstated, or the servers' clocks corrected.
const REFUSED_FOR: Duration = Duration::from_secs(30);

/// The client's connections and per-address dial state.
#[derive(Debug, Default)]
pub(super) struct Servers {
    pub(super) all: BTreeMap<ConnectionId, Connection>,
    targets: BTreeMap<SocketAddr, Target>,
    last: u64,
    turns: u64,
    /// Number of times that a connection was chosen for a request.
    asks: u64,
    next_dial: Time,
    /// The current connection.
    using: Option<ConnectionId>,
    /// With `RoundRobinRequest`, the connection that got the last request.
    asked: ConnectionId,
    /// Whether any server has ever admitted this client.
    let_in: bool,
    /// Since when all known servers have rejected this client.
    refused_since: Option<Time>,
    /// When to dial again after all servers rejected this client.
    ask_again: Time,
}

impl Servers {
    /// The number of addresses with dial state.
    pub(super) fn addresses(&self) -> usize {
        self.targets.len()
    }

    /// Records the wire ID and response deadline of a request that was abandoned in flight.
    pub(super) fn still_owes(&mut self, id: ConnectionId, what: (u64, Time)) {
        if let Some(connection) = self.all.get_mut(&id) {
            connection.owes.get_or_insert(what);
        }
    }

    /// Clears the abandoned request if this response is for it.
    pub(super) fn has_answered(&mut self, id: ConnectionId, number: u64) {
        if let Some(connection) = self.all.get_mut(&id) {
            connection.owes.take_if(|(owed, _)| *owed == number);
        }
    }

    /// The response deadline of the connection's abandoned request, if any.
    pub(super) fn owes(&self, id: ConnectionId) -> Option<Time> {
        self.all.get(&id)?.owes.map(|(_, by)| by)
    }
}

impl Client {
    /// Chooses the connection for the next request, other than `but` if possible.
    pub(super) fn choose(&mut self, but: Option<ConnectionId>) -> Option<ConnectionId> {
        let chosen = self.next_to_ask(but)?;
        self.servers.asks += 1;
        if let Some(connection) = self.servers.all.get_mut(&chosen) {
            connection.asked = self.servers.asks;
            // One request probes whether the server has recovered. The others go elsewhere
            // meanwhile.
            if connection.unfit && self.now >= connection.tried_again {
                connection.trials = (connection.trials + 1).min(DOUBLED_MAX);
                connection.tried_again =
                    self.now + self.config.retry_max * (1 << connection.trials);
            }
        }
        Some(chosen)
    }

    fn next_to_ask(&mut self, but: Option<ConnectionId>) -> Option<ConnectionId> {
        let servers = &self.servers;
        let in_turn = self.config.strategy == Strategy::RoundRobinRequest;
        let fit = |id: &ConnectionId| servers.all.get(id).is_some_and(|c| !c.unfit);
        if let Some(using) = servers.using.filter(fit).filter(|_| !in_turn) {
            // Other connections may still be draining, and get no new requests.
            return Some(using);
        }
        let ready = |(id, c): (&ConnectionId, &Connection)| c.node.is_some().then_some(*id);
        let mut open: Vec<ConnectionId> = servers.all.iter().filter_map(ready).collect();
        let may_do = |id: &ConnectionId| {
            let connection = &servers.all[id];
            !connection.unfit || (in_turn && self.now >= connection.tried_again)
        };
        if open.iter().any(may_do) {
            open.retain(may_do);
        } else if !in_turn {
            // All servers are degraded: use the least recently chosen one.
            return open.into_iter().min_by_key(|id| servers.all[id].asked);
        }
        if open.len() > 1 {
            open.retain(|id| Some(*id) != but);
        }
        if !in_turn {
            return servers.using.filter(|id| open.contains(id)).or(open.first().copied());
        }
        let near: Vec<ConnectionId> =
            open.iter().copied().filter(|id| self.is_near(servers.all[id].address)).collect();
        let among = if near.is_empty() { open } else { near };
        let next = among.iter().find(|id| **id > servers.asked).or(among.first()).copied();
        self.servers.asked = next.unwrap_or_default();
        next
    }

    /// Whether the server is in the client's data centre. Always true if the client has none.
    fn is_near(&self, address: SocketAddr) -> bool {
        let Some(own) = &self.config.data_center else { return true };
        let known = self.layout.servers.iter().find(|server| server.address == Some(address));
        known.is_some_and(|server| server.data_centers.contains(own))
    }

    /// Closes idle and hung connections, sends pings, and dials as the strategy requires.
    pub(super) fn tend_connections(&mut self) {
        let now = self.now;
        let silent = |c: &&Connection| now.since(c.heard.max(c.began)) >= self.config.silence;
        let gone: Vec<ConnectionId> =
            self.servers.all.iter().filter(|(_, c)| silent(c)).map(|(id, _)| *id).collect();
        gone.into_iter().for_each(|id| self.leave(id));
        let due = |c: &&Connection| c.node.is_some() && now >= c.next_ping;
        let asked: Vec<ConnectionId> =
            self.servers.all.iter().filter(|(_, c)| due(c)).map(|(id, _)| *id).collect();
        for id in asked {
            if self.hangs(id) {
                // Mark it as degraded, or it could win the race to accept the next connection.
                self.fit(id, false);
                self.leave(id);
            } else if let Some(connection) = self.servers.all.get_mut(&id) {
                connection.next_ping = now + self.config.ping;
                self.out.push_back(Output::Send(id, ToServer::Ping(now.as_millis())));
            }
        }
        self.dial();
        self.use_one();
    }

    /// Closes a connection and treats it as lost.
    fn leave(&mut self, id: ConnectionId) {
        self.out.push_back(Output::Close(id));
        self.lost(id);
    }

    /// Whether an established connection is not degraded.
    fn is_open(&self) -> bool {
        self.servers.all.values().any(|connection| connection.node.is_some() && !connection.unfit)
    }

    /// Records whether the server handled its last request. A degraded server stays current until a
    /// better one is connected.
    pub(super) fn fit(&mut self, id: ConnectionId, is: bool) {
        if let Some(connection) = self.servers.all.get_mut(&id) {
            if !is && !connection.unfit {
                (connection.trials, connection.tried_again) = (0, self.now + self.config.retry_max);
            }
            connection.unfit = !is;
            self.servers.targets.entry(connection.address).or_default().unfit = !is;
        }
    }

    /// Dials the next address if another connection is needed.
    fn dial(&mut self) {
        let now = self.now;
        let all = self.config.strategy == Strategy::RoundRobinRequest;
        let open = self.is_open();
        let dialing = self.servers.all.values().filter(|c| c.node.is_none()).count();
        // Attempts are staggered, and the first server to respond is used.
        let wanted = if open { all && dialing == 0 } else { dialing < DIALING_MAX };
        let rests = self.refused.is_some() && now < self.servers.ask_again;
        if rests || !wanted || (now < self.servers.next_dial && dialing > 0) {
            return;
        }
        let Some(address) = self.next_address(open) else { return };
        self.servers.last += 1;
        self.servers.turns += 1;
        let id = ConnectionId(self.servers.last);
        let target = self.servers.targets.entry(address).or_default();
        target.turn = self.servers.turns;
        let connection = Connection {
            address,
            node: None,
            began: now,
            heard: now,
            next_ping: now + self.config.ping,
            unfit: target.unfit,
            tried_again: now,
            trials: 0,
            asked: 0,
            owes: None,
            copies: Vec::new(),
            layout: Layout::default(),
        };
        self.servers.all.insert(id, connection);
        self.servers.next_dial = now + self.config.stagger;
        self.out.push_back(Output::Dial(id, address));
    }

    /// Picks the next address to dial. Addresses that were skipped for many rounds come first, then
    /// those in the client's data centre, least recently dialled first. If a healthy connection
    /// exists (`open`), only servers in the layout are candidates, and only local ones if there are
    /// any.
    fn next_address(&mut self, open: bool) -> Option<SocketAddr> {
        let now = self.now;
        let listed = self.layout.servers.iter().filter_map(|server| server.address);
        let mut addresses: Vec<SocketAddr> = listed.collect();
        if !open {
            addresses.extend(&self.config.seeds);
        } else if addresses.iter().any(|address| self.is_near(*address)) {
            addresses.retain(|address| self.is_near(*address));
        }
        addresses.sort_unstable();
        addresses.dedup();
        // The layout may be stale, and all preferred servers may be gone. Limit how often they can
        // take precedence, so that every address is tried eventually.
        let patience = 2 * addresses.len() as u64;
        let held: Vec<SocketAddr> = self.servers.all.values().map(|c| c.address).collect();
        addresses.retain(|address| !held.contains(address));
        let targets = &self.servers.targets;
        let target = |address: &SocketAddr| targets.get(address);
        addresses.retain(|address| target(address).is_none_or(|t| now >= t.not_before));
        let rank = |address: &SocketAddr| {
            let failures = target(address).map_or(0, |t| t.failures);
            let turn = target(address).map_or(0, |t| t.turn);
            if self.servers.turns.saturating_sub(turn) > patience {
                return (false, false, false, false, false, turn);
            }
            let online =
                self.layout.servers.iter().all(|s| s.address != Some(*address) || s.is_online);
            // Degraded servers rank last, even after unreachable ones. Otherwise the client could
            // alternate between two of them forever.
            let unfit = target(address).is_some_and(|t| t.unfit);
            (true, unfit, !self.is_near(*address), !online, failures > 0, turn)
        };
        let best = addresses.iter().map(&rank).min()?;
        let among: Vec<SocketAddr> =
            addresses.iter().copied().filter(|address| rank(address) == best).collect();
        // Break ties randomly, so that clients that start together spread over the servers.
        let which = self.below(among.len());
        among.get(which).copied()
    }

    /// Records activity on a connection. Returns `false` if the connection is unknown.
    pub(super) fn heard(&mut self, id: ConnectionId) -> bool {
        let now = self.now;
        let Some(connection) = self.servers.all.get_mut(&id) else { return false };
        connection.heard = now;
        true
    }

    /// Records progress on a large message, and extends the connection's response deadlines by the
    /// time it took.
    pub(super) fn moving(&mut self, id: ConnectionId) {
        let now = self.now;
        let Some(connection) = self.servers.all.get_mut(&id) else { return };
        let took = now.since(std::mem::replace(&mut connection.heard, now));
        if let Some((_, by)) = &mut connection.owes {
            *by = *by + took;
        }
        self.requests.come_later(id, took);
    }

    /// Handles a server's welcome message.
    pub(super) fn welcomed(&mut self, id: ConnectionId, node: NodeId) {
        let Some(connection) = self.servers.all.get_mut(&id) else { return };
        connection.node = Some(node);
        (self.servers.let_in, self.servers.refused_since, self.refused) = (true, None, None);
        let target = self.servers.targets.entry(connection.address).or_default();
        (target.failures, target.refuses) = (0, None);
        let fit = |using: ConnectionId| self.servers.all.get(&using).is_some_and(|c| !c.unfit);
        let spare = self.config.strategy != Strategy::RoundRobinRequest
            && self.servers.using.is_some_and(|using| using != id && fit(using));
        if spare {
            self.out.push_back(Output::Close(id));
            self.servers.all.remove(&id);
        }
    }

    /// Handles a rejection. A server that has just started may not know the user yet, so a
    /// rejection is final only when all known servers agree. If the client was admitted before,
    /// they must also keep rejecting it for some time.
    pub(super) fn refused_by(&mut self, id: ConnectionId, reason: String, final_: bool) {
        let Some(address) = self.servers.all.get(&id).map(|connection| connection.address) else {
            return;
        };
        let before = self.servers.targets.get(&address).and_then(|target| target.refuses.clone());
        self.leave(id);
        // A client that retries after a permanent rejection may be rate-limited. That temporary
        // rejection does not cancel the permanent one.
        let for_good = if final_ { Some(reason.clone()) } else { before };
        let reason = for_good.clone().unwrap_or(reason);
        self.servers.targets.entry(address).or_default().refuses = for_good;
        let final_ = self.servers.targets[&address].refuses.is_some() && self.all_refuse();
        if final_ {
            sometimes!(RefusedByAll);
            self.refused = Some(reason.clone());
            self.servers.ask_again = self.now + REFUSED_FOR;
            self.refuse_all(&reason);
        }
        self.out.push_back(Output::Event(Event::Refused { reason, final_ }));
    }

    /// Whether all known servers reject this client. If it was never admitted, unreachable servers
    /// count as rejecting it.
    fn all_refuse(&mut self) -> bool {
        let let_in = self.servers.let_in;
        let refuses = |address: &SocketAddr| {
            let target = self.servers.targets.get(address);
            target.is_some_and(|t| t.refuses.is_some() || (!let_in && t.failures > 0))
        };
        let listed = self.layout.servers.iter().filter_map(|server| server.address.as_ref());
        if !listed.chain(&self.config.seeds).all(refuses) {
            self.servers.refused_since = None;
            return false;
        }
        let since = *self.servers.refused_since.get_or_insert(self.now);
        !let_in || self.now.since(since) >= self.config.attempt()
    }

    /// Selects the current connection, preferring one that is not degraded.
    fn use_one(&mut self) {
        let all = &self.servers.all;
        let held = self.servers.using.filter(|using| all.contains_key(using));
        let fit = |id: &ConnectionId| all[id].node.is_some() && !all[id].unfit;
        let open = || all.iter().find(|(_, c)| c.node.is_some()).map(|(id, _)| *id);
        let better = || all.keys().copied().find(fit);
        let using = held.filter(fit).or_else(better).or(held).or_else(open);
        if using != self.servers.using {
            self.servers.using = using;
            self.switched();
            let node = using.and_then(|id| self.servers.all[&id].node);
            self.out.push_back(Output::Event(Event::Using(node)));
            if let Some(connection) = using.and_then(|id| self.servers.all.get(&id)) {
                self.learn(connection.layout.clone());
            }
            self.tell_of_copies();
        }
        self.end_others();
    }

    /// Closes the connections other than the current one.
    ///
    /// They stay open while the current server is degraded, or a slower but healthy server would
    /// never get the chance to replace it. A connection with reads or transaction steps in flight
    /// drains first: the client may have left that server because of a problem with a different
    /// shard.
    fn end_others(&mut self) {
        let using = self.servers.using.filter(|id| !self.servers.all[id].unfit);
        if using.is_none() || self.config.strategy == Strategy::RoundRobinRequest {
            return;
        }
        let others = self.servers.all.keys().copied().filter(|id| Some(*id) != using);
        let others: Vec<ConnectionId> = others.collect();
        for id in others {
            // Writes are deduplicated, so they can be resent on the current connection.
            self.hand_over(id);
            if !self.is_waited_for(id) {
                self.out.push_back(Output::Close(id));
                self.servers.all.remove(&id);
                self.requests_lost(id);
            }
        }
    }

    /// Handles a layout from a server. It is ignored if the current server belongs to a different
    /// cluster.
    pub(super) fn told_of_layout(&mut self, id: ConnectionId, layout: Layout) {
        let Some(connection) = self.servers.all.get_mut(&id) else { return };
        connection.layout.clone_from(&layout);
        let using = self.servers.using.and_then(|using| self.servers.all.get(&using));
        let counts = using.and_then(|using| using.layout.cluster);
        if counts.is_none_or(|cluster| layout.cluster == Some(cluster)) {
            self.learn(layout);
        }
    }

    /// Whether a response came from a server's configuration rather than from a shard, and that
    /// configuration is older than the client's layout.
    pub(super) fn is_behind(&self, id: ConnectionId, of: Option<ShardId>) -> bool {
        let told = self.servers.all.get(&id).map(|connection| &connection.layout);
        let older = |told: &Layout| {
            told.cluster == self.layout.cluster && told.version < self.layout.version
        };
        of.is_none() && told.is_some_and(older)
    }

    fn learn(&mut self, layout: Layout) {
        let before = self.has_seen_much().then(|| self.layout.clone());
        if self.layout.merge(layout) {
            self.forget_gone();
            if let Some(before) = before {
                self.forget_dropped(&before);
            }
            self.forget_addresses();
            self.out.push_back(Output::Event(Event::Layout(self.layout.clone())));
        }
    }

    /// Drops the dial state of addresses that are no longer in use.
    fn forget_addresses(&mut self) {
        let listed = self.layout.servers.iter().filter_map(|server| server.address);
        let held = self.servers.all.values().map(|connection| connection.address);
        let known: BTreeSet<SocketAddr> =
            listed.chain(held).chain(self.config.seeds.iter().copied()).collect();
        self.servers.targets.retain(|address, _| known.contains(address));
    }

    /// Stores a server's report of copies that are not healthy.
    pub(super) fn told_of_copies(
        &mut self,
        id: ConnectionId,
        copies: Vec<(LogId, NodeId, CopyReport)>,
    ) {
        if let Some(connection) = self.servers.all.get_mut(&id) {
            connection.copies = copies;
        }
        self.tell_of_copies();
    }

    /// Emits the current server's copy report if it has changed. While disconnected, the last
    /// report stands.
    fn tell_of_copies(&mut self) {
        let using = self.servers.using.and_then(|id| self.servers.all.get(&id));
        let Some(connection) = using.filter(|connection| connection.copies != self.copies) else {
            return;
        };
        self.copies.clone_from(&connection.copies);
        self.out.push_back(Output::Event(Event::Copies(self.copies.clone())));
    }

    /// Handles a failed or closed connection: backs off from its address and fails over.
    pub(super) fn lost(&mut self, id: ConnectionId) {
        let Some(connection) = self.servers.all.remove(&id) else { return };
        let retry = (self.config.retry, self.config.retry_max);
        let target = self.servers.targets.entry(connection.address).or_default();
        target.failures = target.failures.saturating_add(1);
        target.refuses = None;
        let wait = backoff(retry, target.failures, &mut self.rng);
        target.not_before = self.now + wait;
        self.servers.next_dial = self.now;
        self.requests_lost(id);
        self.use_one();
    }

    /// When connection maintenance is next due.
    pub(super) fn connections_due(&self) -> Option<Time> {
        let silence = self.config.silence;
        let each = self.servers.all.values().map(|connection| {
            let silent = connection.heard.max(connection.began) + silence;
            if connection.node.is_some() { silent.min(connection.next_ping) } else { silent }
        });
        let rests = self.refused.is_some() && self.servers.ask_again > self.now;
        let wants =
            !rests && (!self.is_open() || self.config.strategy == Strategy::RoundRobinRequest);
        let dialing = self.servers.all.values().any(|c| c.node.is_none());
        // The next time at which an address leaves its backoff, or the stagger delay of a pending
        // dial ends.
        let again = self.servers.targets.values().map(|target| target.not_before);
        let again = again.filter(|at| *at > self.now).min();
        let next = (dialing && !self.is_open()).then_some(self.servers.next_dial);
        let dial = next.filter(|at| *at > self.now).into_iter().chain(again).min();
        let again = rests.then_some(self.servers.ask_again);
        each.chain(dial.filter(|_| wants)).chain(again).min()
    }
}
