//! Runs steps in workspaces, and checks that owners close these in time.
//!
//! A real workspace is a connection that takes memory and keeps the WAL from restarting.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::engine::{Fault, PrivateResult, SnapshotKey};
use quorate_node::shard::{EngineCallKind, ShardLimits};
use quorate_node::sql::Position;
use quorate_node::{Generation, Input, LogId, Term, Time};

use super::World;
use crate::outcome::{CheckResult, ensure};

/// How much longer than its limit an idle workspace may stay open.
const SLACK: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Workspace {
    /// The owner's term and the generation of its copy at the first step.
    origin: (Term, Option<Generation>),
    /// When its last step was answered, on the host's clock. `None` during a step.
    idle_since: Option<Time>,
    has_changes: bool,
}

/// The workspaces that a node has used and not closed, for one copy.
#[derive(Debug, Default)]
pub(crate) struct Workspaces(BTreeMap<SnapshotKey, Workspace>);

impl World {
    /// Records a call to the readers of a copy.
    pub(super) fn track_workspace(&mut self, host: usize, log: LogId, call: &EngineCallKind) {
        let Some(engine) = self.hosts[host].engines.get_mut(&log) else { return };
        match call {
            EngineCallKind::PrivateStep(_, key, _, options) => {
                let origin = (options.limits.term, engine.open);
                let new = Workspace { origin, idle_since: None, has_changes: false };
                engine.workspaces.0.entry(*key).or_insert(new).idle_since = None;
            }
            EngineCallKind::CloseSnapshot(key) => _ = engine.workspaces.0.remove(key),
            _ => {}
        }
    }

    /// Records the result of a step in the workspace `key`.
    pub(super) fn on_private_step(
        &mut self,
        (host, log): (usize, LogId),
        key: SnapshotKey,
        result: &Result<(Position, PrivateResult), Fault>,
    ) {
        let now = self.hosts[host].clock.local(self.now);
        let engine = self.hosts[host].engines.get_mut(&log);
        if let Some(workspace) = engine.and_then(|engine| engine.workspaces.0.get_mut(&key)) {
            workspace.idle_since = Some(now);
            workspace.has_changes =
                matches!(result, Ok((_, PrivateResult::Ran(step))) if step.result.changed);
        }
    }

    /// Checks the workspaces of a host that has just handled its timers. Reports
    /// `workspace-outlives-owner` if one belongs to an earlier term or copy, and `workspace-pins-wal`
    /// if one with changes has been idle for too long.
    pub(super) fn check_workspaces(&mut self, host: usize) -> CheckResult {
        let state = &mut self.hosts[host];
        let Some(plan) = &self.plan.databases else { return Ok(()) };
        if !state.is_up() || state.paused || self.stopped[host].is_some() {
            return Ok(());
        }
        let now = state.clock.local(self.now);
        // With few readers, a workspace also stays open while its next step waits for one.
        let has_spare_readers = plan.limits.queries_max == ShardLimits::default().queries_max;
        // A node that was paused gets the results of its steps only after it has resumed.
        let is_behind = state.inbox.iter().any(|input| matches!(input, Input::Engine { .. }));
        let running_for = Duration::from_nanos(self.now - state.resumed_at);
        for (log, engine) in &mut state.engines {
            let seen = state.seen_shards.get(log).filter(|it| it.is_leader);
            let current = seen.map(|it| (it.term, engine.open));
            for (key, workspace) in &mut engine.workspaces.0 {
                let Some(idle_since) = &mut workspace.idle_since else { continue };
                if is_behind {
                    *idle_since = now;
                    continue;
                }
                let is_overdue =
                    now.since(*idle_since).min(running_for) > plan.limits.writer_patience() + SLACK;
                let describe = || format!("host {host} {log:?} {key:?} at {now:?}: {workspace:?}");
                // The node may not know yet that its engine has failed.
                let is_current = current == Some(workspace.origin) || engine.open.is_none();
                ensure(is_current, "workspace-outlives-owner", describe)?;
                let pins_wal = is_overdue && workspace.has_changes && has_spare_readers;
                ensure(!pins_wal, "workspace-pins-wal", describe)?;
            }
        }
        Ok(())
    }
}
