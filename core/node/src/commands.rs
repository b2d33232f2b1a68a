//! Connects operator commands to the cluster, or to the components that execute them.

use std::time::Duration;

use quorate_cluster::HostInput;
use quorate_cluster::{Cluster, Command as ClusterCommand};

use super::host::ShardHost;
use super::shards::owner_commands::{Assignment, Completion};
use super::shards::sql_router::shard_named;
use super::{Command, CommandError, CommandReply};
use crate::configuration::{ConfigCommand, MAIN, OperatorChange, Rejection};
use crate::engine::Pace;
use crate::ids::{CommandId, NodeId};
use crate::shard::{Upload, shard_id};
use crate::sql::RequestError;
use crate::wire::{OwnerOutcome, OwnerTask, Packet};
use crate::{ClusterError, ClusterInput};

impl ShardHost {
    pub(super) fn on_command(&mut self, cluster: &mut Cluster, id: CommandId, command: Command) {
        if let Err(error) = self.start_command(cluster, id, command) {
            self.common.context(cluster).reply(id, CommandReply::Failed(error));
        }
    }

    fn start_command(
        &mut self,
        cluster: &mut Cluster,
        id: CommandId,
        command: Command,
    ) -> Result<(), CommandError> {
        if matches!(command, Command::Merge { .. }) {
            self.inspector(cluster).check_merge().map_err(ClusterError::Merge)?;
        }
        if let Command::BeginLoad { id, .. } = command {
            self.loads.begin(id);
        }
        let loader = self.id;
        let mut pass =
            |command| cluster.handle(self.now, ClusterInput::Command { id, command }, self);
        let change = |server, change| ClusterCommand::ChangeServer { server, change };
        match command {
            Command::Stop => pass(ClusterCommand::Stop),
            Command::AnnounceStop { is_intended } => {
                pass(ClusterCommand::AnnounceStop { is_intended })
            }
            Command::Merge { into } => pass(ClusterCommand::Merge { into }),
            Command::Change(command) => pass(ClusterCommand::Change(command.into())),
            Command::BeginLoad { name, id, rules } => {
                let command = ConfigCommand::BeginLoad { name, id, rules, loader };
                pass(ClusterCommand::Change(command.into()))
            }
            Command::EndLoad { id: database } => {
                self.loads.end(database);
                let version = self.common.view(cluster).config_version();
                self.common.context(cluster).reply(id, CommandReply::Done { version });
            }
            Command::RemoveServer { server } => pass(change(server, OperatorChange::Remove)),
            Command::Drain { server, is_draining } => {
                pass(change(server, OperatorChange::Drain(is_draining)))
            }
            Command::AskDonor { donor, log, message } => self.copies.downloads.ask(
                &mut self.common.context(cluster),
                id,
                (donor, log),
                message,
            ),
            Command::SetRole { server, role } => pass(change(server, OperatorChange::Role(role))),
            Command::SetRegistration { server, registration } => {
                pass(change(server, OperatorChange::Registration(registration)))
            }
            // Allowed in every state: it is read-only, and most useful when the cluster is
            // unhealthy.
            Command::CollectStats { timeout, detail } => {
                self.stats.collect(&mut self.common.context(cluster), id, timeout, detail)
            }
            Command::Recover(request) => self.start_recovery(cluster, id, request)?,
            Command::Cancel { server, id: activity } => {
                if server == self.id {
                    self.sql.cancel_activity(&mut self.common.context(cluster), activity);
                } else if let Some(link) = cluster.view().links.usable(server) {
                    self.common.context(cluster).send_packet(link, &Packet::Cancel(activity));
                }
                let version = self.common.view(cluster).config_version();
                self.common.context(cluster).reply(id, CommandReply::Done { version });
            }
            Command::Barrier { version, scope, timeout } => {
                self.barriers.start(&self.common.view(cluster), id, version, scope, timeout)
            }
            // Like SQL requests, these do not need the configuration log.
            Command::Compare { database, shard, timeout } => {
                self.start_owner_command(
                    cluster,
                    id,
                    (database, shard),
                    OwnerTask::Compare,
                    timeout,
                )?;
            }
            Command::Restore { database, shard, upload, timeout } => {
                let task = OwnerTask::Restore(Upload { node: self.id, number: upload });
                self.start_owner_command(cluster, id, (database, shard), task, timeout)?;
            }
            Command::Sync { database, shard, full, force } => {
                cluster.check_available()?;
                let mut commands = Vec::new();
                let shards = self.copies.sync(
                    &mut self.common.context(cluster),
                    &mut commands,
                    &database,
                    shard.as_deref(),
                    full,
                    force,
                )?;
                for command in commands {
                    cluster.handle_host(HostInput::Change(command.into()), self);
                }
                self.common.context(cluster).reply(id, CommandReply::Syncing { shards });
            }
            Command::BackupSnapshot { database, shard, timeout } => {
                cluster.check_available()?;
                self.start_owner_command(
                    cluster,
                    id,
                    (database, shard),
                    OwnerTask::BackupSnapshot,
                    timeout,
                )?;
            }
        }
        Ok(())
    }

    /// Accepts a command for the owner of a shard.
    pub(crate) fn start_owner_command(
        &mut self,
        cluster: &mut Cluster,
        id: CommandId,
        (database, shard): (String, Option<String>),
        task: OwnerTask,
        timeout: Duration,
    ) -> Result<(), CommandError> {
        let is_snapshot = task == OwnerTask::BackupSnapshot;
        let (cx, name) = (&self.common.view(cluster), shard.as_deref());
        let named = match (task, self.loads.shard(cx, &database, name)) {
            (OwnerTask::Restore(_), Some(loading)) => Ok(loading),
            _ => shard_named(cx, &database, name, false),
        };
        let target = match named {
            Ok(target) => shard_id(target),
            Err(RequestError::UnknownDatabase { .. }) if is_snapshot => {
                return Err(Rejection::UnknownDatabase { name: database }.into());
            }
            Err(RequestError::UnknownShard { .. }) if is_snapshot => {
                let shard = shard.unwrap_or_else(|| MAIN.to_owned());
                return Err(Rejection::UnknownShard { database, shard }.into());
            }
            Err(error) => return Err(error.into()),
        };
        if self.owner_commands.len() >= self.common.node_config.cluster_limits.commands_max {
            return Err(CommandError::Cluster(ClusterError::Busy));
        }
        self.owner_commands.start(self.now, id, (target, task), timeout);
        Ok(())
    }

    /// Sends the commands that are due, and advances the tasks of this node.
    pub(crate) fn run_owner_tasks(&mut self, cluster: &mut Cluster) {
        let has_backups = self.common.node_config.backup.is_some() || self.backups.has_reports();
        for assignment in self.owner_commands.drive(&mut self.common.context(cluster), has_backups)
        {
            self.start_owner_task(cluster, self.id, assignment);
        }
        for log in self.restores.run_restores(&mut self.common.context(cluster)) {
            let done =
                self.restores.drive_restore(&mut self.common.context(cluster), &self.copies, log);
            self.complete_owner_tasks(cluster, done);
        }
        let compared = self.verifications.drive(&mut self.common.context(cluster));
        let stored = self.backups.finished_snapshots();
        self.complete_owner_tasks(cluster, compared.into_iter().chain(stored));
    }

    /// Starts a task from `sender`, which is this node or has to be a server of the cluster.
    pub(crate) fn start_owner_task(
        &mut self,
        cluster: &mut Cluster,
        sender: NodeId,
        assignment: Assignment,
    ) {
        let Assignment { requester, log, task, deadline } = assignment;
        let cx = &mut self.common.context(cluster);
        let is_allowed = requester.link.is_none() || cx.is_server(sender);
        let leads = cx.shards.shard(log).is_some_and(|shard| shard.log().is_leader());
        let started = match task {
            _ if !is_allowed || !leads => {
                let owner = if is_allowed { cx.shards.leader(log) } else { None };
                Err(RequestError::NotOwner { owner }.into())
            }
            OwnerTask::Compare => {
                let (reports, request) = (&self.copies.reports, Some((requester, deadline)));
                let began =
                    self.verifications.compare_copies(cx, reports, (log, Pace::Urgent), request);
                began.map_err(OwnerOutcome::from)
            }
            OwnerTask::Restore(upload) => {
                self.restores.restore(cx, requester, log, upload, deadline)
            }
            OwnerTask::BackupSnapshot => self.backups.request_snapshot(cx, requester, log),
        };
        self.complete_owner_tasks(cluster, started.err().map(|failure| (requester, failure)));
    }

    /// Reports outcomes to the nodes that have the commands.
    pub(crate) fn complete_owner_tasks(
        &mut self,
        cluster: &mut Cluster,
        done: impl IntoIterator<Item = Completion>,
    ) {
        for (requester, outcome) in done {
            match requester.link {
                None => self.on_owner_outcome(cluster, (requester, outcome)),
                Some(link) if cluster.view().links.all.contains_key(&link) => {
                    self.common
                        .context(cluster)
                        .send_packet(link, &Packet::OwnerOutcome { id: requester.id, outcome });
                }
                Some(_) => {}
            }
        }
    }

    /// Handles the outcome of one of this node's commands.
    pub(crate) fn on_owner_outcome(
        &mut self,
        cluster: &mut Cluster,
        (requester, outcome): Completion,
    ) {
        self.owner_commands.on_outcome(&mut self.common.context(cluster), requester, outcome);
    }
}
