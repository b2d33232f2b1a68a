//! Injects a request that crashes every process that executes it.

use std::collections::BTreeMap;

use quorate_node::engine::Work;
use quorate_node::shard::EngineCallKind;
use quorate_node::sql::{Statement, Suspects, Value};

use super::World;
use crate::counts::Count;
use crate::outcome::{Violation, ensure};
use crate::plan::FatalRequest;
use crate::storage::Tier;

/// Starts the tag that marks a fatal statement. Its number follows.
const MARK: &str = "fatal ";

/// The fatal requests of a run.
#[derive(Debug, Default)]
pub(super) struct FatalRequests {
    /// Applies to the next request of its kind of client.
    armed: Option<FatalRequest>,
    /// How many processes each marked request has crashed.
    crashes: BTreeMap<String, (FatalRequest, usize)>,
}

impl FatalRequests {
    pub(super) fn arm(&mut self, fault: FatalRequest) {
        self.armed = Some(fault);
    }

    /// Whether the next request of this kind of client becomes fatal.
    pub(super) fn is_armed(&self, is_failover: bool) -> bool {
        self.armed.is_some_and(|fault| fault.is_failover == is_failover)
    }

    /// Makes the statements of a new request fatal, if that is due.
    pub(super) fn mark(
        &mut self,
        tier: &dyn Tier,
        is_failover: bool,
        statements: &mut [Statement],
    ) {
        if self.is_armed(is_failover)
            && let Some(last) = statements.last_mut()
            && let Some(fault) = self.armed.take()
        {
            let mark = format!("{MARK}{}", self.crashes.len());
            tier.tag(last, Value::Text(mark.clone()));
            self.crashes.insert(mark, (fault, 0));
        }
    }
}

/// The transactions that an engine call executes.
pub(super) fn executed_by(call: &EngineCallKind) -> &[Work] {
    match call {
        EngineCallKind::Execute(batch, _) => batch,
        EngineCallKind::Step(it)
        | EngineCallKind::Query(_, it, _)
        | EngineCallKind::QuerySnapshot(_, _, it, _)
        | EngineCallKind::PrivateStep(_, _, it, _) => std::slice::from_ref(it),
        _ => &[],
    }
}

impl World {
    /// Kills a host if it is about to execute a fatal request, and returns whether it did. Reports
    /// `fatal-request-repeated` if that has crashed two processes before.
    pub(super) fn crash_if_fatal(
        &mut self,
        host: usize,
        executed: &[Work],
    ) -> Result<bool, Violation> {
        if self.fatal.crashes.is_empty() || self.fault_free.is_some() {
            return Ok(false);
        }
        let mut statements = executed.iter().flat_map(|work| work.statements());
        let mark = statements.find_map(|statement| {
            let mut marks = self.fatal.crashes.keys().cloned();
            marks.find(|mark| self.tier.has_tag(statement, &Value::Text(mark.clone())))
        });
        let Some((fault, crashes)) = mark.and_then(|mark| self.fatal.crashes.get_mut(&mark)) else {
            return Ok(false);
        };
        *crashes += 1;
        let (fault, crashes) = (*fault, *crashes);
        if crashes == Suspects::CRASHES_MAX {
            self.counts.add(Count::FatalRequestsRepeated);
        }
        ensure(
            !fault.is_only_fault || crashes <= Suspects::CRASHES_MAX,
            "fatal-request-repeated",
            || format!("{executed:?} crashes host {host} after two other processes"),
        )?;
        self.kill(host, false, Some(fault.down))?;
        Ok(true)
    }
}
