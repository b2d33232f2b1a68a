//! Narrates what failover clients experience: their server, the layout and their requests.

use std::collections::BTreeMap;

use quorate_node::NodeId;
use quorate_node::client::{Event, Layout};

use super::{Narrator, Topic, Writer};
use crate::plan::words::{duration, list};
use crate::view::{Lane, RequestOutcome, RequestRef};

/// The last observed state of one client.
#[derive(Debug, Default)]
struct Client {
    /// The server that it uses, or used last.
    server: Option<Lane>,
    /// When it last switched servers, until a request from before that time is answered.
    switched_at: Option<u64>,
    /// The description of its layout.
    layout: String,
    /// When each pending request was made, by ticket.
    pending: BTreeMap<u64, u64>,
}

/// The last observed state of the clients, and the totals of their requests.
#[derive(Debug, Default)]
pub(super) struct Clients {
    all: BTreeMap<usize, Client>,
    succeeded: u64,
    failed: u64,
    /// The longest time until a response, in nanoseconds.
    slowest: u64,
}

impl Clients {
    pub(super) fn on_request(&mut self, writer: &Writer, id: RequestRef) {
        if let RequestRef::Ticket(client, ticket) = id {
            self.all.entry(client).or_default().pending.insert(ticket, writer.now);
        }
    }

    pub(super) fn on_response(
        &mut self,
        writer: &mut Writer,
        id: RequestRef,
        outcome: RequestOutcome,
    ) {
        let RequestRef::Ticket(index, ticket) = id else { return };
        let client = self.all.entry(index).or_default();
        let Some(made_at) = client.pending.remove(&ticket) else { return };
        let (took, is_done) = (writer.now - made_at, outcome == RequestOutcome::Done);
        self.slowest = self.slowest.max(took);
        *(if is_done { &mut self.succeeded } else { &mut self.failed }) += 1;
        if client.switched_at.take_if(|switched_at| made_at < *switched_at).is_some() {
            let (verb, took) = (if is_done { "succeed" } else { "fail" }, duration(took));
            writer.tell_jointly(Topic::Client, Lane::Failover(index), |who| {
                let (noun, ending) = (who.pick("request", "requests"), who.pick("s", ""));
                format!("the pending {noun} of {who} {verb}{ending} after {took}")
            });
        }
    }

    /// The totals, if there were requests.
    pub(super) fn ending(&self) -> Option<String> {
        let Self { succeeded, failed, slowest, .. } = *self;
        let slowest = duration(slowest);
        (succeeded + failed > 0).then(|| {
            format!(
                "{succeeded} client requests succeeded and {failed} failed; the slowest took \
                 {slowest}"
            )
        })
    }
}

impl Narrator {
    /// Observes an event of the failover client with this index.
    pub fn on_client_event(&mut self, index: usize, event: &Event) {
        match event {
            Event::ServerChanged(server) => self.on_server_change(index, *server),
            Event::Layout(layout) => {
                let text = self.describe_layout(layout);
                let client = self.clients.all.entry(index).or_default();
                if std::mem::replace(&mut client.layout, text.clone()) != text {
                    self.writer.tell_jointly(Topic::Client, Lane::Failover(index), |who| {
                        format!("{who} {} the layout: {text}", who.pick("receives", "receive"))
                    });
                }
            }
            Event::Copies(_) | Event::Refused { .. } => {}
        }
    }

    fn on_server_change(&mut self, index: usize, server: Option<NodeId>) {
        let (writer, lane) = (&mut self.writer, Lane::Failover(index));
        let client = self.clients.all.entry(index).or_default();
        let server = server.map(|node| self.servers.lane(node));
        let host = if let Some(Lane::Host(host)) = server { Some(host) } else { None };
        writer.story.connections.push((writer.now, index, host));
        let Some(server) = server else { return };
        let to = writer.name(server);
        match client.server.replace(server) {
            None => writer.tell_jointly(Topic::Client, lane, |who| {
                format!("{who} {} to {to}", who.pick("connects", "connect"))
            }),
            Some(previous) if previous == server => {}
            Some(previous) => {
                let from = writer.name(previous);
                client.switched_at = Some(writer.now);
                let silence = self.servers.downtime(previous, writer.now).map(duration);
                let cause = silence.map(|it| format!(", because {from} has not answered for {it}"));
                let cause = cause.unwrap_or_default();
                writer.tell_jointly(Topic::Client, lane, |who| {
                    format!("{who} {} from {from} to {to}{cause}", who.pick("switches", "switch"))
                });
            }
        }
    }

    /// The servers and owners in a layout, as in `n1 and n2 online; n0 away; n1 owns db0/main`.
    fn describe_layout(&self, layout: &Layout) -> String {
        let mut parts = Vec::new();
        for (is_online, status) in [(true, "online"), (false, "away")] {
            let servers = layout.servers.iter().filter(|server| server.is_online == is_online);
            if servers.clone().next().is_some() {
                let names = self.servers.names(&self.writer, servers.map(|server| server.node));
                parts.push(format!("{names} {status}"));
            }
        }
        let mut owned = BTreeMap::<Lane, Vec<String>>::new();
        for shard in &layout.shards {
            if let Some(owner) = shard.owner {
                let name = format!("{}/{}", shard.database, shard.name);
                owned.entry(self.servers.lane(owner)).or_default().push(name);
            }
        }
        let owns = |(owner, shards)| format!("{} owns {}", self.writer.name(owner), list(shards));
        parts.extend(owned.into_iter().map(owns));
        parts.join("; ")
    }
}
