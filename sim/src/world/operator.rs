//! Sends operator requests to nodes and checks their replies.

use std::time::Duration;

use quorate_node::configuration::{ConfigCommand, Configuration};
use quorate_node::stats::StatsDetail;
use quorate_node::wire::BarrierScope;
use quorate_node::{Command, CommandId, CommandReply, ConfigVersion, DatabaseId, Input};

use super::SimEvent;
use super::follow_up::drained_server;
use super::{ProcessId, World};
use crate::checks::workloads::Operation;
use crate::counts::Count;
use crate::outcome::{CheckResult, Violation};
use crate::plan::clock::MS;
use crate::plan::{DatabaseRequest, OperatorRequest};
use crate::trace::trace_event;
use crate::view::{Lane, RequestOutcome, RequestRef, TraceEvent};

/// The tolerance for replies that arrive after their timeout.
const GRACE: u64 = 5_000 * MS;

/// The timeout of statistics and barrier requests.
const STATS_TIMEOUT_MS: u64 = 500;

/// The longest timeout that any client uses to open a session.
const OPEN_SESSION_TIMEOUT_MAX: u64 = 10_000 * MS;
const DRAIN_POLL_INTERVAL: u64 = 200 * MS;

/// An operator command that was sent to a node.
#[derive(Clone, Debug)]
pub(crate) struct IssuedCommand {
    /// The process that received the command.
    pub process: ProcessId,
    /// When the command was sent.
    pub at: u64,
    pub command: Command,
    /// The configuration version that the node knew at that time. Server names in the command refer
    /// to this version.
    pub since: ConfigVersion,
    /// The reply, once it has arrived.
    pub reply: Option<CommandReply>,
}

impl World {
    pub(super) fn send_operator_request(
        &mut self,
        host: usize,
        request: OperatorRequest,
    ) -> CheckResult {
        if !self.hosts[host].is_up() || self.hosts[host].paused {
            return Ok(());
        }
        // A node that accepts only one command at a time must still get this one.
        self.send_request(host, request)?;
        self.cancel_activity(host)?;
        self.choose_tie_breakers(host)?;
        self.change_placement(host)?;
        self.rotate_backup_keys(host)
    }

    fn send_request(&mut self, host: usize, request: OperatorRequest) -> CheckResult {
        if let OperatorRequest::Database(database, request) = &request
            && self.handle_backup_or_restore(host, *database, request)?
        {
            return Ok(());
        }
        let scope = match &request {
            OperatorRequest::Database(database, _) => {
                BarrierScope::Database(format!("db{database}"))
            }
            _ => BarrierScope::Membership,
        };
        let Some(command) = self.build_command(host, request) else { return Ok(()) };
        if matches!(command, Command::Drain { .. }) {
            self.schedule_in(DRAIN_POLL_INTERVAL, SimEvent::AwaitDrain(host));
        }
        self.issue_command(host, command)?;
        if !self.hosts[host].is_up() {
            return Ok(());
        }
        // Follow each request with a statistics request and a barrier, as an operator checking the
        // result would.
        let timeout = Duration::from_millis(STATS_TIMEOUT_MS);
        self.issue_command(host, Command::CollectStats { timeout, detail: StatsDetail::Basic })?;
        if !self.hosts[host].is_up() {
            return Ok(());
        }
        let version = self.issued.last().map_or(ConfigVersion::ZERO, |issued| issued.since);
        self.issue_command(host, Command::Barrier { version, scope, timeout })
    }

    /// Removes a server as soon as `host` reports it as drained, like `quorate stop --leave`. Once the
    /// faults have ended, that is left to [`Self::follow_up`].
    pub(super) fn await_drain(&mut self, host: usize) -> CheckResult {
        if self.fault_free.is_some() {
            return Ok(());
        }
        let config = self.node(host).and_then(|node| node.configuration());
        match config.and_then(|it| drained_server(it)) {
            Some(node) if !self.hosts[host].paused => {
                self.issue_command(host, Command::RemoveServer { server: node.to_string() })
            }
            _ => {
                self.schedule_in(DRAIN_POLL_INTERVAL, SimEvent::AwaitDrain(host));
                Ok(())
            }
        }
    }

    /// Cancels whatever a host is running, if the plan says so.
    fn cancel_activity(&mut self, host: usize) -> CheckResult {
        if !self.plan.cancels_work {
            return Ok(());
        }
        let Some(node) = self.node(host) else { return Ok(()) };
        let (server, now) = (node.id(), self.hosts[host].clock.local(self.now));
        for activity in node.activity(now) {
            if self.hosts[host].is_up() {
                self.counts.add(Count::Cancellations);
                self.issue_command(host, Command::Cancel { server, id: activity.id })?;
            }
        }
        Ok(())
    }

    /// Prefers up to two of the masters that a host knows as tie-breakers, if the plan says so.
    fn choose_tie_breakers(&mut self, host: usize) -> CheckResult {
        if !self.plan.chooses_tie_breakers {
            return Ok(());
        }
        let node = self.node(host);
        let Some(config) = node.and_then(|node| node.configuration()) else { return Ok(()) };
        let masters: Vec<_> = config.masters().map(|(_, server)| server.name.clone()).collect();
        let turn = self.issued.len() / 4;
        let names = masters.iter().cycle().skip(turn).take([1, 2, 2, 0][turn % 4]).cloned();
        self.counts.add(Count::TieBreakersChosen);
        self.issue_command(host, Command::Change(ConfigCommand::SetTieBreakers(names.collect())))
    }

    /// Changes the keys of the backup, if the plan says so.
    fn rotate_backup_keys(&mut self, host: usize) -> CheckResult {
        if !self.hosts[host].is_up() {
            return Ok(());
        }
        let command = self.key_rotation(self.issued.len());
        command.map_or(Ok(()), |command| self.issue_command(host, Command::Change(command)))
    }

    pub(super) fn issue_command(&mut self, host: usize, command: Command) -> CheckResult {
        let id = CommandId(self.issued.len() as u64);
        let (request_ref, lane, description) =
            (RequestRef::Command(id.0), Lane::Operators, &command);
        let event =
            TraceEvent::Request { id: request_ref, lane, host: Some(host), log: None, description };
        trace_event!(self, event, "host {host} receives command {}: {command:?}", id.0);
        self.counts.add(Count::Commands);
        let process = self.process_of(host);
        let known = self.hosts[host].node.as_ref().and_then(|node| node.configuration());
        let since = known.map_or(ConfigVersion::ZERO, |config| config.version);
        let issued =
            IssuedCommand { process, at: self.now, command: command.clone(), since, reply: None };
        self.issued.push(issued);
        self.deliver(host, Input::Command { id, command }, false)
    }

    fn build_command(&self, receiver: usize, request: OperatorRequest) -> Option<Command> {
        let server = |host: usize| {
            let node = self.disks.get(self.hosts[host].dir?).node;
            // Alternate between referring to servers by name and by id.
            let by_id = (self.issued.len() / 2).is_multiple_of(2);
            let name = if by_id { None } else { self.hosts[host].plan.name.clone() };
            Some(name.unwrap_or_else(|| node.to_string()))
        };
        let database = |number| format!("db{number}");
        Some(match request {
            OperatorRequest::Remove(host)
                if self.plan.placement.is_some() && !self.issued.len().is_multiple_of(3) =>
            {
                Command::Drain { server: server(host)?, is_draining: true }
            }
            OperatorRequest::Remove(host) => Command::RemoveServer { server: server(host)? },
            OperatorRequest::SetRole(host, role) => {
                Command::SetRole { server: server(host)?, role }
            }
            OperatorRequest::SetRegistration(host, registration) => {
                Command::SetRegistration { server: server(host)?, registration }
            }
            OperatorRequest::Create(n) => {
                let id = DatabaseId(self.issued.len() as u128 + 1);
                Command::Change(quorate_node::configuration::create_default_database(
                    database(n),
                    id,
                ))
            }
            OperatorRequest::Drop(n) => {
                Command::Change(ConfigCommand::DropDatabase { name: database(n) })
            }
            OperatorRequest::Stop => Command::Stop,
            OperatorRequest::Finalize => {
                Command::Change(ConfigCommand::Finalize(quorate_node::ClusterVersion::NEWEST))
            }
            OperatorRequest::UseNewFeature => {
                Command::Change(super::upgrades::new_feature(self.issued.len()))
            }
            OperatorRequest::Merge => {
                let host = &self.hosts[receiver];
                let status = host.node.as_ref()?.status(host.clock.local(self.now));
                Command::Merge { into: *status.split_with.first()? }
            }
            OperatorRequest::Database(n, request)
                if let DatabaseRequest::Sync(shard, full, force) = *request =>
            {
                let shard = Some(shard.to_owned());
                Command::Sync { database: database(n), shard, full, force }
            }
            OperatorRequest::Database(n, request) => {
                Command::Change(self.database_command(receiver, database(n), *request)?)
            }
        })
    }

    /// Builds the configuration command for a database request, using the receiving node's
    /// configuration.
    fn database_command(
        &self,
        receiver: usize,
        name: String,
        mut request: DatabaseRequest,
    ) -> Option<ConfigCommand> {
        let node = self.node(receiver)?;
        let existing = node.configuration().and_then(|existing| existing.databases.get(&name));
        let id = existing.map(|existing| existing.id);
        let server = |host: usize| Some(self.disks.get(self.hosts[host].dir?).node);
        let name_of = |host: usize| {
            let config = node.configuration()?;
            Some(config.servers.get(&server(host)?)?.name.clone())
        };
        if let DatabaseRequest::Create(rules) | DatabaseRequest::Configure(rules, _) = &mut request
        {
            self.complete_rules(node.configuration().map(AsRef::as_ref), rules);
        }
        Some(match request {
            DatabaseRequest::Create(rules) => {
                let id = DatabaseId(self.issued.len() as u128 + 1);
                ConfigCommand::CreateDatabase { name, id, rules: Box::new(rules) }
            }
            DatabaseRequest::Drop => ConfigCommand::DropDatabase { name },
            DatabaseRequest::Configure(rules, drop_omitted) => {
                let is_dropped = |shard: &&String| {
                    drop_omitted && *shard != "main" && !rules.shards.contains_key(*shard)
                };
                let drop = existing?.shards.keys().filter(is_dropped).cloned().collect();
                ConfigCommand::Configure {
                    name,
                    id: id?,
                    rules: Box::new(rules),
                    drop,
                    based_on: None,
                }
            }
            DatabaseRequest::AddShard(shard, rules) => {
                let (shard, rules) = (shard.to_owned(), Box::new(rules));
                ConfigCommand::AddShard { name, id: id?, shard, rules }
            }
            DatabaseRequest::DropShard(shard) => {
                ConfigCommand::DropShard { name, id: id?, shard: shard.to_owned() }
            }
            DatabaseRequest::SetOwner(shard, owner) => {
                let owner = owner.and_then(name_of);
                ConfigCommand::SetOwner { name, id: id?, shard: shard.to_owned(), owner }
            }
            DatabaseRequest::SetOffline(shard, host, offline) => {
                let log = existing?.shards.get(shard)?.log;
                ConfigCommand::SetOffline { log, node: server(host)?, offline }
            }
            // These are not configuration changes. See `handle_backup_or_restore` and
            // `World::build_command`.
            DatabaseRequest::BackUp(_)
            | DatabaseRequest::Restore(..)
            | DatabaseRequest::Import(..)
            | DatabaseRequest::Sync(..) => {
                return None;
            }
        })
    }

    pub(super) fn on_command_reply(
        &mut self,
        host: usize,
        id: CommandId,
        reply: &CommandReply,
    ) -> CheckResult {
        let event = TraceEvent::Response(RequestRef::Command(id.0), RequestOutcome::from(reply));
        trace_event!(self, event, "host {host} replies to command {}: {reply:?}", id.0);
        let process = self.process_of(host);
        let index = usize::try_from(id.0).unwrap_or(usize::MAX);
        let unexpected = |problem: &str| {
            let detail = format!("host {host} replies to {id:?} with {reply:?}, but {problem}");
            Err(Violation::new("unexpected-reply", detail))
        };
        match self.issued.get_mut(index) {
            None => return unexpected("no such command was issued"),
            Some(issued) if issued.process != process => {
                return unexpected("it was sent to another process");
            }
            Some(IssuedCommand { reply: Some(_), .. }) => {
                return unexpected("it was already answered");
            }
            Some(issued) => issued.reply = Some(reply.clone()),
        }
        let IssuedCommand { command, since, at, .. } = self.issued[index].clone();
        if let CommandReply::Stats { servers } = reply {
            let is_complete = servers.iter().all(|(_, stats)| stats.is_ok());
            self.counts.add(if is_complete { Count::StatsComplete } else { Count::StatsPartial });
            let servers_max = Configuration::SERVERS_MAX + 1;
            // A paused node cannot notice the timeout until it resumes.
            let since = at.max(self.hosts[host].resumed_at);
            if servers.len() > servers_max || self.now > since + STATS_TIMEOUT_MS * MS + GRACE {
                let detail = format!(
                    "host {host} returned statistics too late or for too many servers: {reply:?}"
                );
                return Err(Violation::new("statistics-late", detail));
            }
        }
        self.acknowledge(command, since, reply);
        Ok(())
    }

    /// Checks that every command and request sent to a process that is still running has been
    /// answered.
    pub(super) fn check_all_answered(&self) -> CheckResult {
        for (id, issued) in self.issued.iter().enumerate() {
            if issued.reply.is_none() && self.is_alive(issued.process) {
                let detail = format!(
                    "host {} has not answered command {id}, sent at {} ms: {:?}",
                    issued.process.host,
                    issued.at / 1_000_000,
                    issued.command
                );
                return Err(Violation::new("command-unanswered", detail));
            }
        }
        for (id, pending) in &self.clients.requests {
            // Of the requests without a client, only restores are checked. A probe may still be in
            // flight.
            let is_restore = matches!(pending.record.operation, Operation::Restore(_));
            // Session requests are retried continually, so they count only once their timeout has
            // passed.
            let deadline = match (&pending.record.operation, pending.attempt) {
                (Operation::OpenSession, _) => pending.at + OPEN_SESSION_TIMEOUT_MAX,
                (_, Some(attempt)) => attempt.deadline,
                _ => 0,
            };
            let due = deadline == 0 || self.now > deadline + GRACE;
            if (pending.client.is_some() || is_restore) && due && self.is_alive(pending.process) {
                let detail = format!(
                    "host {} has not answered request {id}, sent at {} ms: {:?}",
                    pending.process.host,
                    pending.at / 1_000_000,
                    pending.record
                );
                return Err(Violation::new("transaction-unanswered", detail));
            }
        }
        Ok(())
    }
}
