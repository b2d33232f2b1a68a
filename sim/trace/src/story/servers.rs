//! Narrates what nodes report: discovery, membership, elections and the state of copies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_node::configuration::{Configuration, CopyStatus, Registration, ServerStatus};
use quorate_node::shard::{CopyHash, Verdict};
use quorate_node::{ClusterEvent, ClusterId, Event, LogId, Node, NodeId, State, StopReason, Term};

use super::{Narrator, Topic, Writer};
use crate::plan::addresses::{PORT, host_at};
use crate::plan::words::{Words, duration, list, registration, role};
use crate::view::Lane;

/// The last observed state of the current process of a host.
#[derive(Debug, Default)]
struct Process {
    started_at: u64,
    state: Option<State>,
    /// The hosts that it has heard, or that have heard it, while it looked for a cluster.
    contacts: BTreeSet<usize>,
    /// The shards of which it reports its own copy as unusable.
    unusable: BTreeSet<LogId>,
}

/// The last observed state of the servers.
#[derive(Debug, Default)]
pub(super) struct Servers {
    hosts: BTreeMap<NodeId, usize>,
    processes: BTreeMap<usize, Process>,
    /// When the process of each host that is down has ended.
    down_since: BTreeMap<usize, u64>,
    /// The last coordinator of each cluster.
    coordinators: BTreeMap<Option<ClusterId>, Lane>,
    /// The newest configuration of each cluster.
    configs: BTreeMap<ClusterId, Arc<Configuration>>,
    /// The last term of each log in which a leader was elected.
    terms: BTreeMap<(ClusterId, LogId), Term>,
    /// The last voters of each configuration log.
    voters: BTreeMap<ClusterId, BTreeSet<NodeId>>,
    /// The number of archived copies of each shard on each node.
    archived: BTreeMap<(NodeId, LogId), usize>,
}

impl Servers {
    pub(super) fn on_start(&mut self, host: usize, node: NodeId) {
        self.hosts.insert(node, host);
        self.processes.remove(&host);
        self.down_since.remove(&host);
    }

    pub(super) fn on_exit(&mut self, host: usize, now: u64) {
        self.down_since.insert(host, now);
    }

    /// For how many nanoseconds the host of `lane` has been down, if it is.
    pub(super) fn downtime(&self, lane: Lane, now: u64) -> Option<u64> {
        let Lane::Host(host) = lane else { return None };
        self.down_since.get(&host).map(|since| now - since)
    }

    /// Why the cluster does without the server of `lane`, as a clause that starts with `it`.
    fn absence(&self, lane: Lane, now: u64) -> String {
        let is_leaving = |(host, process): (&usize, &Process)| {
            lane == Lane::Host(*host) && process.state == Some(State::Leaving)
        };
        match self.downtime(lane, now) {
            Some(downtime) => format!("it has been down for {}", duration(downtime)),
            None if self.processes.iter().any(is_leaving) => "it is shutting down".to_owned(),
            None => "it has stopped responding".to_owned(),
        }
    }

    /// The lane of the host on which a node last started.
    pub(super) fn lane(&self, node: NodeId) -> Lane {
        self.hosts.get(&node).map_or(Lane::World, |host| Lane::Host(*host))
    }

    /// The names of some nodes' hosts, in the order of the hosts.
    pub(super) fn names(&self, writer: &Writer, nodes: impl Iterator<Item = NodeId>) -> String {
        let lanes = BTreeSet::from_iter(nodes.map(|node| self.lane(node)));
        list(lanes.into_iter().map(|lane| writer.name(lane)))
    }

    fn shard_name(&self, cluster: Option<ClusterId>, log: LogId) -> String {
        let shard = cluster.and_then(|cluster| self.configs.get(&cluster)?.shard_of(log));
        shard.map_or("a shard".to_owned(), |it| format!("{}/{}", it.database_name, it.name))
    }

    /// Whether `term` is newer than every term of this log that was passed before.
    fn is_new_term(&mut self, cluster: Option<ClusterId>, log: LogId, term: Term) -> bool {
        let Some(cluster) = cluster else { return false };
        let last = self.terms.entry((cluster, log)).or_default();
        std::mem::replace(last, term.max(*last)) < term
    }

    /// The members and databases of each cluster that has not dissolved.
    pub(super) fn ending(&self, writer: &Writer) -> Vec<String> {
        let describe = |config: &Arc<Configuration>| {
            let (group, servers) =
                (&config.group, self.names(writer, config.servers.keys().copied()));
            let databases = match list(config.databases.keys().cloned()) {
                _ if config.databases.is_empty() => String::new(),
                names => format!(", and holds {names}"),
            };
            format!("the cluster of {group} consists of {servers}{databases}")
        };
        let lasting = self.configs.values().filter(|config| config.dissolved_into.is_none());
        BTreeSet::from_iter(lasting.map(describe)).into_iter().collect()
    }
}

impl Writer {
    /// The words ` of group-1` for a host in that group, or nothing if there is only one group.
    fn group_of(&self, lane: Lane) -> String {
        let Lane::Host(host) = lane else { return String::new() };
        Words(&self.hosts).group(host).map(|group| format!(" of {group}")).unwrap_or_default()
    }

    fn cluster_of(&self, lane: Lane) -> String {
        format!("the cluster{}", self.group_of(lane))
    }
}

impl Narrator {
    /// Observes the arrival of a multicast announcement. Members announce themselves all the time,
    /// so only the first one between two hosts is narrated, while one of them is discovering.
    pub fn on_announcement(&mut self, to: usize, from: SocketAddr) {
        let Some(from) = host_at(SocketAddr::new(from.ip(), PORT)).filter(|from| *from != to)
        else {
            return;
        };
        let mut is_first_contact = false;
        for (host, other) in [(to, from), (from, to)] {
            let process = self.servers.processes.get_mut(&host);
            if let Some(process) = process.filter(|it| it.state == Some(State::Discovering)) {
                is_first_contact |= process.contacts.insert(other);
            }
        }
        if !is_first_contact {
            return;
        }
        let writer = &mut self.writer;
        let [own, theirs] = [to, from].map(|host| writer.hosts[host].credentials.group);
        let remark = if own == theirs { "" } else { ", which is in another group" };
        let sender = writer.name(Lane::Host(from));
        writer.tell_jointly(Topic::Membership, Lane::Host(to), |who| {
            format!("{who} {} the announcement of {sender}{remark}", who.pick("hears", "hear"))
        });
    }

    /// Observes a node that stops by itself.
    pub fn on_stop(&mut self, host: usize, reason: &StopReason) {
        let text = format!("{} stops: {reason}", self.writer.name(Lane::Host(host)));
        self.writer.tell(Topic::Membership, vec![Lane::Host(host)], text);
    }

    /// Observes the number of archived copies of a shard after a node has cleaned up its files.
    pub fn on_cleanup(
        &mut self,
        node: NodeId,
        (cluster, log): (Option<ClusterId>, LogId),
        archived: usize,
    ) {
        if self.servers.archived.insert((node, log), archived).unwrap_or(0) < archived {
            let (lane, shard) = (self.servers.lane(node), self.servers.shard_name(cluster, log));
            let text = format!("{} archives its previous file of {shard}", self.writer.name(lane));
            self.writer.tell(Topic::Copy, vec![lane], text);
        }
    }

    /// Observes a node after an input, in case it has committed a change of the voters.
    pub(crate) fn on_node_state(&mut self, host: usize, node: &Node) {
        let Some((cluster, raft)) = node.cluster().zip(node.configuration_log()) else { return };
        if !raft.is_leader() || raft.membership().is_joint() || raft.commit() < raft.last_index() {
            return;
        }
        let voters = raft.membership().voters();
        let before = self.servers.voters.insert(cluster, voters.clone());
        if let Some(before) = before.filter(|before| *before != voters) {
            let (lane, count) = (Lane::Host(host), voters.len());
            let (added, dropped) = (&voters - &before, &before - &voters);
            let (changed, [singular, plural]) = match added.is_empty() {
                true => (dropped, ["is no longer a master", "are no longer masters"]),
                false => (added, ["has caught up", "have caught up"]),
            };
            let change = if changed.len() == 1 { singular } else { plural };
            let changed = self.servers.names(&self.writer, changed.into_iter());
            let names = self.servers.names(&self.writer, voters.into_iter());
            let (cluster, plural) =
                (self.writer.cluster_of(lane), if count == 1 { "" } else { "s" });
            let text =
                format!("{changed} {change}, so {cluster} now has {count} voter{plural}: {names}");
            self.writer.tell(Topic::Membership, vec![lane], text);
        }
    }

    /// Observes an event that the node on `host` emits.
    pub fn on_node_event(&mut self, host: usize, node: &Node, event: &Event) {
        let (servers, writer) = (&mut self.servers, &mut self.writer);
        let (lane, cluster) = (Lane::Host(host), node.cluster());
        let name = writer.name(lane);
        match event {
            Event::Cluster(ClusterEvent::State(state)) => self.on_state(host, *state),
            Event::Cluster(ClusterEvent::Configuration(config)) => self.on_config(config),
            &Event::Cluster(ClusterEvent::Coordinator { node: Some(leader), term })
                if servers.is_new_term(cluster, LogId::CONFIGURATION, term) =>
            {
                let leader = servers.lane(leader);
                let cause = match servers.coordinators.insert(cluster, leader) {
                    None => ", because the cluster is new".to_owned(),
                    Some(previous) if previous == leader => String::new(),
                    Some(previous) => match servers.downtime(previous, writer.now) {
                        Some(_) => format!(", because {} is down", writer.name(previous)),
                        None => format!(", in place of {}", writer.name(previous)),
                    },
                };
                let (name, cluster) = (writer.name(leader), writer.cluster_of(lane));
                let text =
                    format!("{name} is elected coordinator of {cluster} in term {term}{cause}");
                writer.tell(Topic::Election, vec![leader], text);
            }
            &Event::Owner { log, node: owner, term, takeover }
                if servers.is_new_term(cluster, log, term) =>
            {
                let (owner, shard) = (servers.lane(owner), servers.shard_name(cluster, log));
                let (name, group) = (writer.name(owner), writer.group_of(owner));
                let listed = node.configuration().and_then(|config| config.shard_of(log));
                let cause = match takeover {
                    Some((_, reason)) => format!(", because {reason}"),
                    None if listed.is_some_and(|it| it.awaits_start()) => {
                        ", because the shard is new".to_owned()
                    }
                    None => String::new(),
                };
                let text =
                    format!("{name} is elected owner of {shard}{group} in term {term}{cause}");
                writer.tell(Topic::Election, vec![owner], text);
            }
            Event::Copies(copies) => {
                let own = copies.iter().filter(|(_, holder, _)| *holder == node.id());
                let unusable = BTreeSet::from_iter(own.map(|(log, ..)| *log));
                let Some(process) = servers.processes.get_mut(&host) else { return };
                let before = std::mem::replace(&mut process.unusable, unusable.clone());
                for log in before.difference(&unusable).filter(|log| node.shard(**log).is_some()) {
                    let shard = servers.shard_name(cluster, *log);
                    let text = format!("{name} reports that its copy of {shard} is healthy");
                    writer.tell(Topic::Copy, vec![lane], text);
                }
            }
            Event::TransferStarted { database, shard, donor, reason } => {
                let donor = writer.name(servers.lane(*donor));
                let text = format!("{name} asks {donor} for {database}/{shard}, because {reason}");
                writer.tell(Topic::Copy, vec![lane], text);
            }
            Event::TransferCompleted { database, shard, donor, bytes, .. } => {
                let donor = writer.name(servers.lane(*donor));
                let text = format!(
                    "{name} has downloaded {database}/{shard} from {donor} ({bytes} bytes)"
                );
                writer.tell(Topic::Copy, vec![lane], text);
            }
            Event::TransferFailed { database, shard, reason, .. } => {
                let text = format!("{name} fails to download {database}/{shard}: {reason}");
                writer.tell(Topic::Copy, vec![lane], text);
            }
            Event::CopiesCompared { database, shard, copies } => {
                for CopyHash { node, verdict, .. } in copies {
                    let verdict = match verdict {
                        Verdict::Outvoted => "outvoted",
                        Verdict::Disputed => "disputed",
                        _ => continue,
                    };
                    writer.tell_jointly(Topic::Copy, servers.lane(*node), |who| {
                        format!("in a comparison, {database}/{shard} is {verdict} on {who}")
                    });
                }
            }
            _ => {}
        }
    }

    fn on_state(&mut self, host: usize, state: State) {
        let (writer, lane) = (&mut self.writer, Lane::Host(host));
        let started = || Process { started_at: writer.now, ..Process::default() };
        let process = self.servers.processes.entry(host).or_insert_with(started);
        let (name, cluster, plan) =
            (writer.name(lane), writer.cluster_of(lane), &writer.hosts[host]);
        let means = if plan.multicast { "by multicast" } else { "at its seed addresses" };
        let text = match (process.state.replace(state), state) {
            (None, State::Discovering) => format!("{name} starts and looks for {cluster} {means}"),
            (None, State::Returning) => format!("{name} restarts from its data directory"),
            (_, State::Founding) => {
                let waited = duration(writer.now - process.started_at);
                format!("{name} finds no cluster to join in {waited}, and bootstraps one")
            }
            (Some(State::Returning | State::Member), State::Joining) => {
                format!("{name} learns that it was removed, and asks to join again")
            }
            (_, State::Joining) => format!("{name} discovers {cluster} and asks to join"),
            (Some(State::Returning), State::Member) => {
                format!("{name} resumes as a member, because {cluster} still lists it")
            }
            (_, State::Leaving) => format!("{name} begins to shut down"),
            _ => return,
        };
        writer.tell(Topic::Membership, vec![lane], text);
    }

    /// Tells how a configuration differs from the newest one so far.
    fn on_config(&mut self, new: &Arc<Configuration>) {
        let configs = &mut self.servers.configs;
        if configs.get(&new.cluster).is_some_and(|known| known.version >= new.version) {
            return;
        }
        if let Some(old) = configs.insert(new.cluster, new.clone()) {
            self.compare_servers(&old, new);
            self.compare_shards(&old, new);
        }
    }

    fn compare_servers(&mut self, old: &Configuration, new: &Configuration) {
        let writer = &mut self.writer;
        for node in BTreeSet::from_iter(old.servers.keys().chain(new.servers.keys())) {
            let lane = self.servers.lane(*node);
            let (name, cluster) = (writer.name(lane), writer.cluster_of(lane));
            let (before, after) = (old.servers.get(node), new.servers.get(node));
            let Some(server) = after.or(before) else { continue };
            let kind = format!("{} {}", registration(server.registration), role(server.role));
            let absence = self.servers.absence(lane, writer.now);
            let text = match (before, after) {
                (None, _) => format!("{name} is admitted to {cluster} as a {kind}"),
                (_, None) => {
                    let cause = match server.registration {
                        _ if new.expelled.contains_key(node) => " by an operator".to_owned(),
                        Registration::Dynamic => format!(", because {absence}"),
                        Registration::Static => String::new(),
                    };
                    format!("{name}, a {kind}, is removed from {cluster}{cause}")
                }
                (Some(before), _) if before.status != server.status => {
                    match (server.status, server.registration) {
                        (ServerStatus::Online, _) => {
                            format!("{name} is marked ONLINE, because it responds again")
                        }
                        (ServerStatus::Away, Registration::Dynamic) => {
                            format!("{name} is marked AWAY, because {absence}")
                        }
                        (ServerStatus::Away, Registration::Static) => {
                            format!(
                                "{name} is marked AWAY, because {absence}; being static, it stays a member"
                            )
                        }
                    }
                }
                (Some(it), _)
                    if (it.role, it.registration) != (server.role, server.registration) =>
                {
                    format!("{name} becomes a {kind}")
                }
                _ => continue,
            };
            writer.tell(Topic::Membership, vec![lane], text);
        }
    }

    fn compare_shards(&mut self, old: &Configuration, new: &Configuration) {
        let (servers, writer) = (&self.servers, &mut self.writer);
        for shard in new.shards() {
            let before = old.shard_of(shard.shard.log).map(|before| &before.shard.copies);
            for (node, status) in &shard.shard.copies {
                let lane = servers.lane(*node);
                let name =
                    format!("{}/{}{}", shard.database_name, shard.name, writer.group_of(lane));
                match before.and_then(|copies| copies.get(node)) {
                    None => writer.tell_jointly(Topic::Copy, lane, |who| {
                        format!("{who} {} assigned a copy of {name}", who.pick("is", "are"))
                    }),
                    Some(before) if before == status => {}
                    Some(before) => writer.tell_jointly(Topic::Copy, lane, |who| {
                        let (copies, are) = (who.pick("copy", "copies"), who.pick("is", "are"));
                        let is_away = new.servers[node].status == ServerStatus::Away;
                        let cause = match status {
                            CopyStatus::NotAvailable if is_away => who.pick(
                                ", because its server is away",
                                ", because their servers are away",
                            ),
                            CopyStatus::Online if !before.is_complete() => who.pick(
                                ", because it has caught up",
                                ", because they have caught up",
                            ),
                            _ => "",
                        };
                        format!("the {copies} of {name} on {who} {are} {status}{cause}")
                    }),
                }
            }
        }
    }
}
