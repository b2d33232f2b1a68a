//! Handles network events at hosts: dials, handshakes, link changes, and arriving datagrams and
//! packets.

use std::net::SocketAddr;

use bytes::Bytes;
use quorate_node::ClusterInput;
use quorate_node::{DialError, Input, Node};

use super::{FailoverEvent, ProcessId, SimEvent, World};
use crate::counts::Count;
use crate::network::{CloseNotice, LinkRef, Side, StreamPacket};
use crate::outcome::CheckResult;
use crate::plan::addresses::{address, host_at};
use crate::plan::clock::MS;
use crate::trace::trace_host;
use crate::view::{DeliveryOutcome, Lane, MessageId};

impl World {
    /// Records the messages that are still in flight when the run ends.
    pub(super) fn record_in_flight(&mut self) {
        if !self.trace.is_recording() {
            return;
        }
        while let Some((_, event)) = self.queue.pop() {
            let (trace_id, to) = match event {
                SimEvent::Datagram { to, trace_id, .. } => (trace_id, Some(Lane::Host(to))),
                SimEvent::Packet { link, side, packet } => {
                    let end = self.network.links.get(link).map(|link| link.ends[side]);
                    (packet.trace_id, end.map(|end| Lane::Host(end.host)))
                }
                SimEvent::DialArrives { addr, trace_id, .. } => {
                    (trace_id, host_at(addr).map(Lane::Host))
                }
                SimEvent::Failover(FailoverEvent::AtHost(connection, _, trace_id)) => {
                    let failover = self.failover.as_ref();
                    (
                        trace_id,
                        failover.and_then(|f| f.host_of_connection(connection)).map(Lane::Host),
                    )
                }
                SimEvent::Failover(FailoverEvent::AtClient { app, trace_id, .. }) => {
                    (trace_id, Some(Lane::Failover(app)))
                }
                _ => continue,
            };
            if let Some(to) = to {
                self.trace.record_delivery(self.now, trace_id, to, DeliveryOutcome::InFlight);
            }
        }
    }

    /// Records that a message reaches a host. `listens` says whether the process accepts it.
    pub(super) fn record_arrival(
        &mut self,
        trace_id: Option<MessageId>,
        host: usize,
        listens: bool,
    ) {
        let outcome = match (self.hosts[host].is_up() && listens, self.hosts[host].paused) {
            (true, false) => DeliveryOutcome::Arrived,
            (true, true) => DeliveryOutcome::Queued,
            (false, _) => DeliveryOutcome::NoReceiver,
        };
        self.trace.record_delivery(self.now, trace_id, Lane::Host(host), outcome);
    }

    pub(super) fn on_datagram(
        &mut self,
        to: usize,
        from: SocketAddr,
        trace_id: Option<MessageId>,
        bytes: Bytes,
    ) -> CheckResult {
        let host_state = &self.hosts[to];
        let listens = host_state.is_up() && host_state.plan.multicast;
        self.record_arrival(trace_id, to, listens);
        if !listens {
            return Ok(());
        }
        self.counts.add(Count::Datagrams);
        self.trace.narrate(self.now, |narrator| narrator.on_announcement(to, from));
        self.fingerprint.word(0x100 + to as u64);
        self.deliver(to, Input::Cluster(ClusterInput::Datagram { from, bytes }), false)
    }

    pub(super) fn on_packet(
        &mut self,
        link: LinkRef,
        side: Side,
        packet: StreamPacket,
    ) -> CheckResult {
        let StreamPacket { pre_vote, appends, trace_id, bytes } = packet;
        let arrival = self.network.arrival(link, side);
        let is_deliverable = arrival.is_some_and(|process| self.is_alive(process));
        if trace_id.is_some()
            && let Some(link_state) = self.network.links.get(link)
        {
            let host = link_state.ends[side].host;
            self.record_arrival(trace_id, host, is_deliverable);
        }
        if !is_deliverable {
            return Ok(());
        }
        let Some(process) = arrival else { return Ok(()) };
        if let Some(link_state) = self.network.links.get(link) {
            let sender = link_state.nodes[1 - side];
            self.hosts[process.host].last_received.insert(sender, self.now);
            self.witness_appends(process.host, sender, appends);
        }
        self.counts.add(Count::Packets);
        self.fingerprint.word(0x200 + process.host as u64);
        self.deliver(
            process.host,
            Input::Cluster(ClusterInput::Packet { link: link.id(side), bytes }),
            pre_vote,
        )
    }

    /// Handles a dial that reaches its target. The handshake succeeds only if the group, password
    /// and encryption settings match.
    pub(super) fn on_dial(
        &mut self,
        dialer: ProcessId,
        addr: SocketAddr,
        trace_id: Option<MessageId>,
    ) -> CheckResult {
        let latency = self.network.rng.between(1, 5) * MS;
        let dial_timeout = self.network.rng.between(500, 3_000) * MS;
        let fails =
            self.fault_free.is_none() && self.network.rng.chance(self.network.plan.dial_fail_ppm);
        if addr.ip().is_loopback() {
            return self.schedule_dial_failure(dialer, addr, DialError::Myself, latency);
        }
        let target = host_at(addr).filter(|host| *host < self.hosts.len());
        let Some(target) = target else {
            return self.schedule_dial_failure(dialer, addr, DialError::Unreachable, dial_timeout);
        };
        if fails || !self.network.can_connect(dialer.host, target) {
            self.network.note_disturbance(dialer.host, target, self.now);
            self.trace.record_delivery(
                self.now,
                trace_id,
                Lane::Host(target),
                DeliveryOutcome::Lost,
            );
            return self.schedule_dial_failure(dialer, addr, DialError::Unreachable, dial_timeout);
        }
        self.record_arrival(trace_id, target, true);
        let (source, dest) = (&self.hosts[dialer.host], &self.hosts[target]);
        let ids = (source.node.as_ref().map(Node::id), dest.node.as_ref().map(Node::id));
        let (Some(one), Some(other)) = ids else {
            return self.schedule_dial_failure(dialer, addr, DialError::Unreachable, latency);
        };
        if dest.paused {
            return self.schedule_dial_failure(dialer, addr, DialError::Unreachable, dial_timeout);
        }
        if target == dialer.host {
            return self.schedule_dial_failure(dialer, addr, DialError::Myself, latency);
        }
        if source.plan.credentials != dest.plan.credentials {
            self.counts.add(Count::Refusals);
            let from = SocketAddr::new(
                address(dialer.host).ip(),
                40_000 + u16::try_from(self.network.rng.below(20_000)).unwrap_or(0),
            );
            let acceptor = self.process_of(target);
            self.schedule_in(latency, SimEvent::Refused { process: acceptor, from });
            return self.schedule_dial_failure(dialer, addr, DialError::Refused, latency);
        }
        let ends = [dialer, self.process_of(target)];
        self.network.open(&mut self.queue, self.now + latency, ends, [one, other], addr);
        Ok(())
    }

    fn schedule_dial_failure(
        &mut self,
        dialer: ProcessId,
        addr: SocketAddr,
        error: DialError,
        wait: u64,
    ) -> CheckResult {
        self.schedule_in(wait, SimEvent::DialFailed { process: dialer, addr, error });
        Ok(())
    }

    pub(super) fn on_dial_failed(
        &mut self,
        dialer: ProcessId,
        addr: SocketAddr,
        error: DialError,
    ) -> CheckResult {
        self.hosts[dialer.host].dials = self.hosts[dialer.host].dials.saturating_sub(1);
        trace_host!(
            self,
            dialer.host,
            Links,
            "host {} failed to dial {addr}: {error:?}",
            dialer.host
        );
        self.deliver(dialer.host, Input::Cluster(ClusterInput::DialFailed { addr, error }), false)
    }

    pub(super) fn on_link_up(&mut self, link: LinkRef, side: Side) -> CheckResult {
        let Some(process) = self.network.complete_handshake(link, side) else { return Ok(()) };
        if !self.is_alive(process) {
            self.network.close(&mut self.queue, self.now, link, side, false);
            return Ok(());
        }
        let Some(link_state) = self.network.links.get(link) else { return Ok(()) };
        let peer = link_state.nodes[1 - side];
        let dialed = (side == 0).then_some(link_state.addr);
        self.counts.add(Count::Links);
        if side == 0 {
            self.hosts[process.host].dials = self.hosts[process.host].dials.saturating_sub(1);
        }
        trace_host!(
            self,
            process.host,
            Links,
            "host {} opens link {:?} to {peer:?}",
            process.host,
            link.id(side)
        );
        let input = Input::Cluster(ClusterInput::LinkUp {
            link: link.id(side),
            peer,
            dialed,
            same_host: false,
        });
        self.deliver(process.host, input, false)
    }

    pub(super) fn on_link_down(&mut self, link: LinkRef, side: Side) -> CheckResult {
        match self.network.mark_down(link, side) {
            CloseNotice::Down(process) if self.is_alive(process) => {
                trace_host!(
                    self,
                    process.host,
                    Links,
                    "host {} loses link {:?}",
                    process.host,
                    link.id(side)
                );
                self.deliver(
                    process.host,
                    Input::Cluster(ClusterInput::LinkDown { link: link.id(side) }),
                    false,
                )
            }
            CloseNotice::NeverUp(process, addr) if self.is_alive(process) => {
                self.on_dial_failed(process, addr, DialError::Unreachable)
            }
            _ => Ok(()),
        }
    }
}
