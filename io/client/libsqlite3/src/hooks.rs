//! The callbacks that a program has installed on a connection.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::ffi::callbacks::{
    Authorizer, Callback, Hook, LegacyProfiler, LegacyTracer, ProgressHandler, Tracer, event,
};
use crate::ffi::system::StmtPtr;
use crate::text::Text;

/// All but the busy handler, which belongs to the [`Link`](crate::transport::Link).
#[derive(Default)]
pub(crate) struct Hooks {
    /// With the number of instructions between its calls.
    pub(crate) progress: Option<(Hook<ProgressHandler>, i32)>,
    pub(crate) authorizer: Option<Hook<Authorizer>>,
    /// The number of times that an authorizer was set. Each time, all statements need its consent anew.
    pub(crate) authorizers: u64,
    /// With the mask of its events.
    pub(crate) tracer: Option<(Hook<Tracer>, u32)>,
    pub(crate) legacy_tracer: Option<Hook<LegacyTracer>>,
    pub(crate) legacy_profiler: Option<Hook<LegacyProfiler>>,
    /// The pointers of the hooks that would observe writes, by the function that has set each.
    pub(crate) write_observers: BTreeMap<&'static str, usize>,
}

impl Hooks {
    /// Fails if a write would bypass a hook. Setting one cannot fail, so this is the place to say so.
    pub(crate) fn check_write(&self) -> Result<()> {
        let refusal = |name| Err(Error::unsupported(&format!("writing with a callback of {name}")));
        self.write_observers.keys().next().map_or(Ok(()), refusal)
    }

    fn tracer_of(&self, event: u32) -> Option<Hook<Tracer>> {
        self.tracer.filter(|(_, mask)| mask & event != 0).map(|(hook, _)| hook)
    }

    /// The call for an event without details, about the statement or connection at `address`.
    pub(crate) fn trace(&self, event: u32, address: usize) -> Option<Callback> {
        Some(Callback::Trace(self.tracer_of(event)?, event, address, std::ptr::null()))
    }

    pub(crate) fn trace_start(&self, id: StmtPtr, sql: &Text) -> Option<Callback> {
        let current = |hook| Callback::Trace(hook, event::STATEMENT, id.address(), sql.utf8());
        let legacy = self.legacy_tracer.map(|hook| Callback::LegacyTrace(hook, id));
        self.tracer_of(event::STATEMENT).map(current).or(legacy)
    }

    pub(crate) fn traces_statements(&self) -> bool {
        self.legacy_tracer.is_some() || self.tracer_of(event::STATEMENT).is_some()
    }

    pub(crate) fn is_profiling(&self) -> bool {
        self.legacy_profiler.is_some() || self.tracer_of(event::PROFILE).is_some()
    }

    pub(crate) fn trace_end(&self, id: StmtPtr, sql: &Text, time: Duration) -> Option<Callback> {
        let time = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let legacy =
            self.legacy_profiler.map(|hook| Callback::LegacyProfile(hook, sql.utf8(), time));
        self.tracer_of(event::PROFILE).map(|hook| Callback::Profile(hook, id, time)).or(legacy)
    }
}
