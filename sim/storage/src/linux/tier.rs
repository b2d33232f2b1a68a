//! The tier with real files: how it scales a plan, and how the checks read its effects and files.

use std::time::Duration;

use quorate_node::Identity;
use quorate_node::engine::memory::MemoryEngine;
use quorate_node::engine::{Effect, Engine as _, Fault, SqlLimits, Work};
use quorate_node::sql::{Statement, Value};
use quorate_sim::plan::{Action, Plan};
use quorate_sim::storage::{Context, Edit, Tier, Volume};
use quorate_sqlite::{EffectChange, SqliteEngine};

use super::disk::{Disk, expect};
use super::inspection::{FILE, Inspector, Scratch, is_modelled, to_value};
use super::sql;
use super::volume::FileVolume;

#[derive(Debug)]
pub(super) struct FileTier;

impl Tier for FileTier {
    fn has_files(&self) -> bool {
        true
    }

    /// Plans count in the bytes of the memory tier, where a row has about twenty and a copy a
    /// few thousand.
    fn adapt(&self, plan: &mut Plan) {
        plan.node_limits.fragment_bytes = plan.node_limits.fragment_bytes.max(512);
        let Some(databases) = &mut plan.databases else { return };
        let limits = &mut databases.limits;
        limits.entry_bytes_max = limits.entry_bytes_max.max(8 * limits.entry_bytes_max.min(30));
        limits.run_chunk_bytes = limits.run_chunk_bytes.max(16 * limits.run_chunk_bytes.min(40));
        limits.transaction_bytes_max = limits.transaction_bytes_max.max(8_000);
        limits.chunk_bytes = limits.chunk_bytes.max(50 * limits.chunk_bytes.min(1_000));
        limits.copy_rate_max = limits.copy_rate_max.map(|rate| 100 * rate);
        databases.disk_bytes = databases.disk_bytes.map(|bytes| 512 * bytes);
        // Each failure makes a node reopen a copy, which takes as long as a hundred calls.
        databases.fail_ppm /= 4;
        // Only a scrub reads every page.
        if databases.fault_every_ms > 0 {
            limits.scrub_interval = limits.scrub_interval.min(Duration::from_secs(8));
        }
    }

    /// This is the list of the faults that run only in memory.
    fn supports(&self, action: &Action) -> bool {
        !matches!(action, Action::DamageCopy { row: Some(_), .. })
    }

    fn create_volume(&self, identity: &Identity) -> Box<dyn Volume> {
        Box::new(FileVolume::create(Disk::new(), identity))
    }

    fn model_effect(&self, effect: Effect, model: &mut MemoryEngine) -> Result<Effect, Fault> {
        let changes = EffectChange::list(&effect)?;
        let statements = Vec::from_iter(changes.iter().filter_map(to_statement));
        let limits = SqlLimits { effect_bytes: usize::MAX, ..SqlLimits::default() };
        let executed = model.execute(&[Work::new(statements.clone())], &limits)?;
        model.rollback()?;
        let conflict = |reason| Fault::Conflict { at: effect.at, reason };
        for outcome in executed.outcomes {
            let results = outcome.result.map_err(|error| conflict(error.message))?;
            let mut pairs = statements.iter().zip(results);
            if let Some((statement, _)) =
                pairs.find(|(it, rows)| !it.args.is_empty() && rows.affected == 0)
            {
                return Err(conflict(format!("no row for {statement:?}")));
            }
        }
        Ok(Effect { at: effect.at, effects: executed.effects })
    }

    fn read_file(&self, file: &[u8]) -> Option<MemoryEngine> {
        let scratch = Scratch::with([(FILE, file)]);
        Inspector::open(&scratch.database()).and_then(|copy| copy.content()).ok()
    }

    fn edit_file(&self, file: Option<&[u8]>, edit: Edit<'_>) -> Result<Vec<u8>, Fault> {
        let scratch = Scratch::with(file.map(|file| (FILE, file)));
        let open = if file.is_some() { SqliteEngine::open } else { SqliteEngine::create };
        let mut engine = open(&scratch.database())?;
        edit(&mut engine)?;
        engine.rollback()?;
        engine.sync()?;
        assert!(engine.trim()?.is_complete, "no reader keeps the WAL");
        drop(engine);
        Ok(expect(std::fs::read(scratch.database())))
    }

    fn tag(&self, statement: &mut Statement, tag: Value) {
        statement.sql.push_str(&format!(" /* {tag:?} */"));
    }

    fn has_tag(&self, statement: &Statement, tag: &Value) -> bool {
        statement.sql.ends_with(&format!(" /* {tag:?} */"))
    }

    fn draw_sql(&self, context: &mut Context<'_>) -> Option<Vec<Statement>> {
        (context.below(6) == 0).then(|| sql::draw(context))
    }
}

/// The statement with which the model makes a change, unless that is outside the workloads' tables.
fn to_statement(change: &EffectChange<'_>) -> Option<Statement> {
    let (table, statement) = match change {
        EffectChange::Script(sql) => {
            let sql = sql.split(" /*").next()?;
            let rest = sql.strip_prefix("CREATE TABLE ").or(sql.strip_prefix("DROP TABLE "))?;
            (rest.trim_start_matches(['"', '\'']), Statement::new(sql))
        }
        EffectChange::Insert(table, key, values) => {
            let args = [Value::Integer(*key), to_value(*values.last()?)];
            (*table, Statement::with(format!("INSERT INTO {table} (k, v) VALUES (?, ?)"), args))
        }
        EffectChange::Update(table, key, values) => {
            let args = [to_value(values.last()?.1), Value::Integer(*key)];
            (*table, Statement::with(format!("UPDATE {table} SET v = ? WHERE k = ?"), args))
        }
        EffectChange::Delete(table, key) => {
            let args = [Value::Integer(*key)];
            (*table, Statement::with(format!("DELETE FROM {table} WHERE k = ?"), args))
        }
    };
    is_modelled(table).then_some(statement)
}
