//! Imports: an operator creates a database with content, in the steps of the server's route.

use std::collections::BTreeMap;

use quorate_node::configuration::{ConfigCommand, DatabaseRules};
use quorate_node::sql::Reply;
use quorate_node::{Command, CommandReply, DatabaseId};

use super::clients::PendingRequest;
use super::{ProcessId, SimEvent, World};
use crate::checks::workloads::Operation;
use crate::counts::Count;
use crate::outcome::{CheckResult, ensure};
use crate::plan::RestoreSource;
use crate::plan::clock::MS;

const POLL_INTERVAL: u64 = 20 * MS;
/// The client of every so many imports dies just before the last step.
const DEATH_INTERVAL: u128 = 5;

/// The reply that an import waits for.
#[derive(Clone, Copy, Debug)]
enum Awaited {
    /// To the command with this number, which begins the load.
    Begin(usize),
    /// To the request with this id, which restores a shard.
    Restore(u64),
    /// None, because that request has been answered. The flag says whether it has succeeded.
    Restored(bool),
    /// To the command with this number, which finishes the load.
    Finish(usize),
}

#[derive(Debug)]
struct Import {
    process: ProcessId,
    name: String,
    source: RestoreSource,
    awaited: Awaited,
    /// The number of shards whose restore has been requested.
    requested: usize,
}

/// The imports of a run.
#[derive(Debug, Default)]
pub(crate) struct Imports {
    running: BTreeMap<DatabaseId, Import>,
    /// The databases of all imports that have not asked to be finished.
    unfinished: Vec<DatabaseId>,
}

impl Imports {
    pub(super) fn on_reply(&mut self, request: u64, reply: &CommandReply) {
        for import in self.running.values_mut() {
            if matches!(import.awaited, Awaited::Restore(id) if id == request) {
                import.awaited = Awaited::Restored(matches!(reply, CommandReply::Restored { .. }));
            }
        }
    }
}

impl World {
    pub(super) fn begin_import(
        &mut self,
        host: usize,
        name: String,
        mut rules: DatabaseRules,
        source: RestoreSource,
    ) -> CheckResult {
        self.complete_rules(self.config_at(host), &mut rules);
        let (number, process) = (self.issued.len(), self.process_of(host));
        let (id, awaited) = (DatabaseId(number as u128 + 1), Awaited::Begin(number));
        let import = Import { process, name: name.clone(), source, awaited, requested: 0 };
        self.imports.running.insert(id, import);
        self.imports.unfinished.push(id);
        self.schedule_in(POLL_INTERVAL, SimEvent::ImportStep(id));
        self.issue_command(host, Command::BeginLoad { name, id, rules: Box::new(rules) })
    }

    /// Takes the next step of an import, if the previous one has been answered.
    pub(super) fn step_import(&mut self, id: DatabaseId) -> CheckResult {
        let Some(mut import) = self.imports.running.remove(&id) else { return Ok(()) };
        if !self.is_alive(import.process) {
            return Ok(());
        }
        let host = import.process.host;
        let is_done = |number: usize| {
            self.issued[number].reply.as_ref().map(|it| matches!(it, CommandReply::Done { .. }))
        };
        let goes_on = match import.awaited {
            _ if self.hosts[host].paused => None,
            Awaited::Restore(_) => None,
            Awaited::Begin(number) => is_done(number),
            Awaited::Restored(has_succeeded) => Some(has_succeeded),
            Awaited::Finish(number) => is_done(number).map(|is_finished| {
                self.counts.add_many(Count::LoadsFinished, is_finished.into());
                false
            }),
        };
        let database = self.config_at(host).and_then(|config| config.databases.get(&import.name));
        let database = database.filter(|database| database.id == id);
        let next = database.map(|it| it.shards.keys().nth(import.requested).cloned());
        match (goes_on, next) {
            (None, _) => {}
            (Some(true), Some(Some(shard))) => {
                let (name, source) = (import.name.clone(), import.source);
                let Some(restore) = self.prepare_restore(host, name, &shard, source)? else {
                    return self.issue_command(host, Command::EndLoad { id });
                };
                import.awaited = Awaited::Restore(self.clients.peek_next());
                import.requested += 1;
                self.continue_import(id, import);
                return self.submit_restore(host, restore);
            }
            (Some(true), Some(None)) if !id.0.is_multiple_of(DEATH_INTERVAL) => {
                self.imports.unfinished.retain(|other| *other != id);
                import.awaited = Awaited::Finish(self.issued.len());
                let finish = ConfigCommand::FinishLoad { name: import.name.clone(), id };
                self.continue_import(id, import);
                return self.issue_command(host, Command::Change(finish));
            }
            (Some(_), _) => return self.issue_command(host, Command::EndLoad { id }),
        }
        self.continue_import(id, import);
        Ok(())
    }

    fn continue_import(&mut self, id: DatabaseId, import: Import) {
        self.imports.running.insert(id, import);
        self.schedule_in(POLL_INTERVAL, SimEvent::ImportStep(id));
    }

    /// Reports `served-before-import` if a request has run on a database whose import has not been
    /// finished. The content would replace its write, and be missing from its read.
    pub(super) fn check_loaded(&mut self, request: &PendingRequest, reply: &Reply) -> CheckResult {
        let config = self.checks.config(request.record.cluster);
        let shard = config.and_then(|config| config.shard_of(request.record.log));
        let is_unfinished =
            shard.is_some_and(|it| self.imports.unfinished.contains(&it.database.id));
        if !is_unfinished || matches!(request.record.operation, Operation::Restore(_)) {
            return Ok(());
        }
        self.counts.add(Count::RequestsWhileLoading);
        ensure(matches!(reply, Reply::Failed(_)), "served-before-import", || {
            format!("{:?} got {reply:?}, but its database is still loading", request.record)
        })
    }
}
