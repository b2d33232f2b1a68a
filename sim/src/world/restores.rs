//! Operator backups of shards to files, and restores from such files.

use std::time::Duration;

use quorate_node::engine::{Engine, Fault, SqlLimits, Work};
use quorate_node::sql::{Position, Statement, Value};
use quorate_node::{Command, Index, LogId};

use super::World;
use crate::checks::workloads::Operation;
use crate::checks::{ShardKey, damage};
use crate::counts::Count;
use crate::disk::DirId;
use crate::outcome::{CheckResult, Violation};
use crate::plan::{DatabaseRequest, RestoreSource};
use crate::trace::trace_host;

/// The number of backup files kept.
const BACKUPS_MAX: usize = 8;
const RESTORE_TIMEOUT: Duration = Duration::from_secs(5);
/// The table whose rows make each restore file unique.
const MARKER_TABLE: &str = "m";

/// A shard, the number of the file that was uploaded for it, and the command that restores it.
type Restore = (ShardKey, u64, Command);

impl World {
    /// Executes a backup, restore or import request. Returns false for any other request.
    pub(super) fn handle_backup_or_restore(
        &mut self,
        host: usize,
        database: u8,
        request: &DatabaseRequest,
    ) -> Result<bool, Violation> {
        let name = format!("db{database}");
        match request {
            DatabaseRequest::BackUp(shard) => self.back_up_shard(host, &name, shard)?,
            DatabaseRequest::Restore(shard, source) => {
                let restore = self.prepare_restore(host, name, shard, *source)?;
                restore.into_iter().try_for_each(|it| self.submit_restore(host, it))?
            }
            DatabaseRequest::Import(rules, source) => {
                self.begin_import(host, name, rules.clone(), *source)?
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Exports the committed content of a node's copy, if the copy is intact.
    fn open_content(&mut self, host: usize, dir: DirId, log: LogId) -> Option<Vec<u8>> {
        let open = self.hosts[host].engines.get(&log)?.open;
        let open = open.or_else(|| self.hosts[host].node.as_ref()?.backup_source(log))?;
        let has_damage = self.has_damaged_values();
        let volume = &mut self.disks.get_mut(dir).volume;
        if !volume.is_intact((log, open)) {
            return None;
        }
        // The checks could not tell a restored damaged value from an injected one.
        match volume.in_memory((log, open)) {
            Some(copy) if has_damage => Some(damage::without(copy).to_file()),
            _ => volume.export((log, open)).ok(),
        }
    }

    fn back_up_shard(&mut self, host: usize, database: &str, shard: &str) -> CheckResult {
        let found = self.shard_at(host, database, shard).zip(self.hosts[host].dir);
        let Some(((cluster, log), dir)) = found else { return Ok(()) };
        let Some(file) = self.open_content(host, dir, log) else { return Ok(()) };
        trace_host!(
            self,
            host,
            Copies(log),
            "host {host} backs up {log:?} to a file of {} bytes",
            file.len()
        );
        self.counts.add(Count::Backups);
        if let (Some(copy), Some(ledger)) =
            (self.tier.read_file(&file), self.checks.shard(cluster, log))
        {
            ledger.content.check_copy(&format!("the backup of host {host}"), &copy.hash())?;
        }
        if self.backups.len() >= BACKUPS_MAX {
            self.backups.remove(0);
        }
        self.backups.push(file);
        Ok(())
    }

    /// Uploads a file to a host, unless the host would refuse it.
    pub(super) fn prepare_restore(
        &mut self,
        host: usize,
        database: String,
        shard: &str,
        content: RestoreSource,
    ) -> Result<Option<Restore>, Violation> {
        let found = self.shard_at(host, &database, shard).zip(self.hosts[host].dir);
        let Some((target, dir)) = found else { return Ok(None) };
        let number = self.clients.next();
        let tier = self.tier;
        let marked = |file| tier.edit_file(file, &mut |copy| add_marker_row(copy, number));
        let file = match content {
            RestoreSource::Garbage => Ok(b"rubbish".to_vec()),
            RestoreSource::Empty => marked(None),
            RestoreSource::Backup(ago) => {
                let Some(file) = self.backups.iter().rev().nth(ago) else { return Ok(None) };
                marked(Some(file))
            }
        };
        let file =
            file.map_err(|fault| Violation::new("backup-not-restorable", fault.to_string()))?;
        // The server refuses an upload that would reach into the log reserve.
        if self.measure(host).is_some_and(|space| space.spare() < file.len() as u64) {
            return Ok(None);
        }
        if let Some(copy) = tier.read_file(&file) {
            self.checks.record_upload(target, number, &copy);
        }
        if !self.disks.get_mut(dir).volume.upload(target.1, number, file) {
            return Ok(None);
        }
        self.counts.add(Count::ContentRestores);
        let (shard, timeout) = (Some(shard.to_owned()), RESTORE_TIMEOUT);
        Ok(Some((target, number, Command::Restore { database, shard, upload: number, timeout })))
    }

    pub(super) fn submit_restore(&mut self, host: usize, restore: Restore) -> CheckResult {
        let (target, number, command) = restore;
        let command = (command, RESTORE_TIMEOUT);
        self.submit_owner_command((host, None), target, Operation::Restore(number), command)
            .map(drop)
    }
}

/// Adds a row that no other file has, so that the checks can identify the file by its hash.
fn add_marker_row(copy: &mut dyn Engine, number: u64) -> Result<(), Fault> {
    let table = Statement::new(format!("CREATE TABLE {MARKER_TABLE} (k INTEGER PRIMARY KEY, v)"));
    let args = [i64::try_from(number).unwrap_or(i64::MAX), 1].map(Value::Integer);
    let row = Statement::with(format!("INSERT INTO {MARKER_TABLE} (k, v) VALUES (?, ?)"), args);
    for statement in [table, row] {
        let batch = [Work::new(vec![statement])];
        let at = copy.position();
        let next = Position { index: Index(at.index.0 + 1), term: at.term };
        // If the table exists from an earlier restore, there is nothing to commit.
        if !copy.execute(&batch, &SqlLimits::default())?.effects.is_empty() {
            copy.commit(next, &[])?;
        }
    }
    Ok(())
}
