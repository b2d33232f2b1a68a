//! Sends operator requests to nodes and checks their replies.

use std::time::Duration;

use quorate_core::configuration::{ConfigCommand, Configuration};
use quorate_core::wire::BarrierScope;
use quorate_core::{Command, CommandId, ConfigVersion, DatabaseId, Input, Reply};

use super::{RunRef, World};
use crate::checks::workloads::Operation;
use crate::counts::Count;
use crate::network::MS;
use crate::outcome::{Verdict, Violation};
use crate::plan::{DatabaseOrder, Order};
use crate::trace::tell;
use crate::view::{Ask, Became, Lane, Told};

/// The tolerance for replies that arrive after their timeout.
const GRACE: u64 = 5_000 * MS;

/// The timeout of statistics and barrier requests.
const MEASURED_WITHIN_MS: u64 = 500;

/// The longest timeout that any client uses to open a session.
const LONGEST: u64 = 10_000 * MS;

/// An operator command that was sent to a node.
#[derive(Clone, Debug)]
pub struct Issued {
    /// The process that received the command.
    pub by: RunRef,
    /// When the command was sent.
    pub at: u64,
    /// The command.
    pub command: Command,
    /// The configuration version that the node knew at that time. Server names in the command refer
    /// to this version.
    pub since: ConfigVersion,
    /// The reply, once it has arrived.
    pub reply: Option<Reply>,
}

impl World {
    pub(super) fn order(&mut self, host: usize, order: Order) -> Verdict {
        if !self.hosts[host].is_up() || self.hosts[host].paused {
            return Ok(());
        }
        if let Order::Database(database, order) = &order
            && self.file_order(host, *database, order)?
        {
            return Ok(());
        }
        let scope = match &order {
            Order::Database(database, _) => BarrierScope::Database(format!("db{database}")),
            _ => BarrierScope::Membership,
        };
        let Some(command) = self.command(host, order) else { return Ok(()) };
        self.give(host, command)?;
        if !self.hosts[host].is_up() {
            return Ok(());
        }
        // Follow each request with a statistics request and a barrier, as an operator checking the
        // result would.
        let timeout = Duration::from_millis(MEASURED_WITHIN_MS);
        self.give(host, Command::Measure { timeout })?;
        if !self.hosts[host].is_up() {
            return Ok(());
        }
        let version = self.issued.last().map_or(ConfigVersion::ZERO, |issued| issued.since);
        self.give(host, Command::Barrier { version, scope, timeout })
    }

    fn give(&mut self, host: usize, command: Command) -> Verdict {
        let id = CommandId(self.issued.len() as u64);
        let (ask, who) = (Ask::Order(id.0), Lane::Operators);
        let told = Told::Asks { ask, who, host: Some(host), log: None, what: &command };
        tell!(self, told, "host {host} receives command {}: {command:?}", id.0);
        self.counts.add(Count::Commands);
        let by = self.run_of(host);
        let known = self.hosts[host].node.as_ref().and_then(|node| node.configuration());
        let since = known.map_or(ConfigVersion::ZERO, |document| document.version);
        self.issued.push(Issued { by, at: self.now, command: command.clone(), since, reply: None });
        self.deliver(host, Input::Command { id, command }, false)
    }

    fn command(&self, asked: usize, order: Order) -> Option<Command> {
        let server = |host: usize| {
            let node = self.disks.get(self.hosts[host].dir?).node;
            // Alternate between referring to servers by name and by id.
            let by_id = (self.issued.len() / 2).is_multiple_of(2);
            let name = self.hosts[host].plan.name.clone().filter(|_| !by_id);
            Some(name.unwrap_or_else(|| node.to_string()))
        };
        let database = |number| format!("db{number}");
        Some(match order {
            Order::Remove(host) => Command::RemoveServer { server: server(host)? },
            Order::SetRole(host, role) => Command::SetRole { server: server(host)?, role },
            Order::SetRegistration(host, registration) => {
                Command::SetRegistration { server: server(host)?, registration }
            }
            Order::Create(n) => {
                let id = DatabaseId(self.issued.len() as u128 + 1);
                Command::Change(ConfigCommand::create_database(database(n), id))
            }
            Order::Drop(n) => Command::Change(ConfigCommand::DropDatabase { name: database(n) }),
            Order::Stop => Command::Stop,
            Order::Merge => {
                let host = &self.hosts[asked];
                let status = host.node.as_ref()?.status(host.clock.local(self.now));
                Command::Merge { into: *status.split_with.first()? }
            }
            Order::Database(n, order) if let DatabaseOrder::Sync(shard, full, force) = *order => {
                let shard = Some(shard.to_owned());
                Command::Sync { database: database(n), shard, full, force }
            }
            Order::Database(n, order) => {
                Command::Change(self.database_command(asked, database(n), *order)?)
            }
        })
    }

    /// Builds the configuration command for a database request, using the receiving node's
    /// configuration.
    fn database_command(
        &self,
        asked: usize,
        name: String,
        order: DatabaseOrder,
    ) -> Option<ConfigCommand> {
        let node = self.hosts[asked].node.as_ref()?;
        let held = node.configuration().and_then(|held| held.databases.get(&name));
        let id = held.map(|held| held.id);
        let server = |host: usize| Some(self.disks.get(self.hosts[host].dir?).node);
        let name_of = |host: usize| {
            let document = node.configuration()?;
            Some(document.servers.get(&server(host)?)?.name.clone())
        };
        Some(match order {
            DatabaseOrder::Create(rules) => {
                let id = DatabaseId(self.issued.len() as u128 + 1);
                ConfigCommand::CreateDatabase { name, id, rules: Box::new(rules) }
            }
            DatabaseOrder::Drop => ConfigCommand::DropDatabase { name },
            DatabaseOrder::Configure(rules, all) => {
                let unnamed =
                    |shard: &&String| *shard != "main" && !rules.shards.contains_key(*shard);
                let drop = held?.shards.keys().filter(unnamed).filter(|_| all).cloned().collect();
                ConfigCommand::Configure { name, id: id?, rules: Box::new(rules), drop }
            }
            DatabaseOrder::AddShard(shard, rules) => {
                let (shard, rules) = (shard.to_owned(), Box::new(rules));
                ConfigCommand::AddShard { name, id: id?, shard, rules }
            }
            DatabaseOrder::DropShard(shard) => {
                ConfigCommand::DropShard { name, id: id?, shard: shard.to_owned() }
            }
            DatabaseOrder::SetOwner(shard, owner) => {
                let owner = owner.and_then(name_of);
                ConfigCommand::SetOwner { name, id: id?, shard: shard.to_owned(), owner }
            }
            DatabaseOrder::SetOffline(shard, host, offline) => {
                let log = held?.shards.get(shard)?.log;
                ConfigCommand::SetOffline { log, node: server(host)?, offline }
            }
            // These are not configuration changes. See `file_order` and `World::command`.
            DatabaseOrder::BackUp(_) | DatabaseOrder::Restore(..) | DatabaseOrder::Sync(..) => {
                return None;
            }
        })
    }

    pub(super) fn replied(&mut self, host: usize, id: CommandId, reply: &Reply) -> Verdict {
        let told = Told::Answered(Ask::Order(id.0), Became::from(reply));
        tell!(self, told, "host {host} replies to command {}: {reply:?}", id.0);
        let by = self.run_of(host);
        let place = usize::try_from(id.0).unwrap_or(usize::MAX);
        let wrong = |what: &str| {
            let detail = format!("host {host} replies to {id:?} with {reply:?}, but {what}");
            Err(Violation::new("unexpected-reply", detail))
        };
        match self.issued.get_mut(place) {
            None => return wrong("no such command was issued"),
            Some(issued) if issued.by != by => return wrong("it was sent to another process"),
            Some(Issued { reply: Some(_), .. }) => return wrong("it was already answered"),
            Some(issued) => issued.reply = Some(reply.clone()),
        }
        let Issued { command, since, at, .. } = self.issued[place].clone();
        if let Reply::Measured { servers } = reply {
            let whole = servers.iter().all(|(_, measures)| measures.is_ok());
            self.counts.add(if whole { Count::Measured } else { Count::MeasuredInPart });
            let servers_max = Configuration::SERVERS_MAX + 1;
            // A paused node cannot notice the timeout until it resumes.
            let since = at.max(self.hosts[host].resumed);
            if servers.len() > servers_max || self.now > since + MEASURED_WITHIN_MS * MS + GRACE {
                return Err(Violation::new(
                    "statistics-late",
                    format!(
                        "host {host} returned statistics too late or for too many servers: {reply:?}"
                    ),
                ));
            }
        }
        self.acknowledge(command, since, reply);
        Ok(())
    }

    /// Checks that every command and request sent to a process that is still running has been
    /// answered.
    pub(super) fn all_answered(&self) -> Verdict {
        for (id, issued) in self.issued.iter().enumerate() {
            if issued.reply.is_none() && self.is_now(issued.by) {
                let detail = format!(
                    "host {} has not answered command {id}, sent at {} ms: {:?}",
                    issued.by.host,
                    issued.at / 1_000_000,
                    issued.command
                );
                return Err(Violation::new("command-unanswered", detail));
            }
        }
        for (id, request) in &self.clients.requests {
            // Of the requests without a client, only restores are checked. A probe may still be in
            // flight.
            let restores = matches!(request.asked.operation, Operation::Restore(_));
            // Session requests are retried continually, so they count only once their timeout has
            // passed.
            let until = match (&request.asked.operation, request.attempt) {
                (Operation::Open, _) => request.at + LONGEST,
                (_, Some(attempt)) => attempt.until,
                _ => 0,
            };
            let due = until == 0 || self.now > until + GRACE;
            if (request.client.is_some() || restores) && due && self.is_now(request.by) {
                let detail = format!(
                    "host {} has not answered request {id}, sent at {} ms: {:?}",
                    request.by.host,
                    request.at / 1_000_000,
                    request.asked
                );
                return Err(Violation::new("transaction-unanswered", detail));
            }
        }
        Ok(())
    }
}
