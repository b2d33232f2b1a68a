//! The next steps for a list of conditions. Status and the log both take them from here.

use std::collections::BTreeMap;
use std::time::Duration;

use super::cause::Cause;
use super::condition::{Condition, ConditionReport, Severity};
use crate::Event;
use crate::time::Time;

/// The longest that a change must last before it is logged.
const PATIENCE_MAX: Duration = Duration::from_secs(60);

impl ConditionReport {
    /// A node's `conditions` in words. One that may be a symptom of another has that one's next step.
    #[must_use]
    pub fn of_all(conditions: &[Condition]) -> Vec<Self> {
        let division = division(conditions).map(Condition::report);
        let report = |condition: &Condition| match &division {
            Some(Self { next_step, run_on, .. }) if follows_from_division(&condition.cause) => {
                Self { next_step: next_step.clone(), run_on: run_on.clone(), ..condition.report() }
            }
            _ => condition.report(),
        };
        conditions.iter().map(report).collect()
    }
}

/// The condition that has divided the servers for good, if any: a conflict between their logs, or a
/// recovery that has left this node behind.
fn division(conditions: &[Condition]) -> Option<&Condition> {
    let conflict = conditions.iter().find(|it| matches!(it.cause, Cause::LogConflict { .. }));
    conflict.or(conditions.iter().find(|it| match &it.cause {
        Cause::NoQuorum { details } => {
            details.advice.as_ref().is_some_and(|it| it.recovered_as.is_some())
        }
        _ => false,
    }))
}

/// The sides of a division refuse each other, so each finds the other missing. The usual advice for
/// that would tell both to recover or to remove the other, which discards acknowledged writes.
fn follows_from_division(cause: &Cause) -> bool {
    cause.is_shard_loss()
        || matches!(
            cause,
            Cause::NoQuorum { .. }
                | Cause::ServerUnreachable { .. }
                | Cause::ServerAway { .. }
                | Cause::ShardNoUsableCopy { .. }
                | Cause::ShardNoOwner { .. }
                | Cause::WriteQuorumUnmet { .. }
                | Cause::StaticOwnerAway { .. }
        )
}

/// The topic of one line of the log: a code, and the server if the subject has one. Shards share a
/// line, because thousands can fail at once.
type Topic = (&'static str, Option<String>);

#[derive(Debug)]
struct Logged {
    /// The next step in the last line, if there has been one.
    next_step: Option<String>,
    /// Since when status has said something else.
    outdated_since: Option<Time>,
    /// How long that must last. It doubles with each line, because a step may contain a number that
    /// keeps changing.
    patience: Duration,
}

/// Decides when to log the conditions that need an operator.
#[derive(Default, Debug)]
pub(super) struct ConditionLog {
    topics: BTreeMap<Topic, Logged>,
}

impl ConditionLog {
    /// Takes the conditions that status lists. Returns an event for each that has begun, has ended or
    /// has had another next step for at least `patience`.
    pub(super) fn update(
        &mut self,
        now: Time,
        patience: Duration,
        listed: &[Condition],
    ) -> Vec<Event> {
        let has_conflict = division(listed).is_some();
        let mut current = BTreeMap::<Topic, (&Condition, usize)>::new();
        for condition in listed.iter().filter(|it| it.kind().severity != Severity::Info) {
            let topic = (condition.kind().code, condition.subject.server().map(str::to_owned));
            current.entry(topic).or_insert((condition, 0)).1 += 1;
        }
        for topic in current.keys() {
            let new = Logged { next_step: None, outdated_since: None, patience };
            self.topics.entry(topic.clone()).or_insert(new);
        }
        let mut events = Vec::new();
        self.topics.retain(|topic, logged| {
            let found = current.get(topic);
            // The conflict has a line of its own.
            if found.is_some_and(|(it, _)| has_conflict && follows_from_division(&it.cause)) {
                return false;
            }
            let report = found.map(|(condition, count)| (Box::new(condition.report()), *count));
            let next_step = report.as_ref().map(|(report, _)| report.next_step.clone());
            if next_step == logged.next_step {
                logged.outdated_since = None;
                return found.is_some();
            }
            if now.since(*logged.outdated_since.get_or_insert(now)) < logged.patience {
                return true;
            }
            let patience = PATIENCE_MAX.min(logged.patience * 2);
            *logged = Logged { next_step, outdated_since: None, patience };
            events.push(match report {
                Some((report, count)) => Event::Condition { report, count },
                None => Event::ConditionEnded { code: topic.0, server: topic.1.clone() },
            });
            found.is_some()
        });
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ShardName, Subject};

    const SECOND: Duration = Duration::from_secs(1);

    /// The events of ten minutes, given the conditions in each second.
    fn events(listed: impl Fn(u32) -> Vec<Condition>) -> Vec<Event> {
        let mut log = ConditionLog::default();
        (0..600).flat_map(|at| log.update(Time::ZERO + SECOND * at, SECOND, &listed(at))).collect()
    }

    #[test]
    fn shards_share_a_line_and_a_brief_interruption_adds_none() {
        let unserved = |number: u32| Condition {
            subject: Subject::Shard(ShardName { database: number.to_string(), shard: "s".into() }),
            cause: Cause::ShardUnserved { servers: vec!["n1".to_owned()] },
        };
        let events = events(|at| {
            let count = if at < 100 && at % 5 > 0 { 50 } else { 0 };
            (0..count).map(unserved).collect()
        });
        assert!(
            matches!(
                events[..],
                [Event::Condition { count: 50, .. }, Event::ConditionEnded { .. }]
            ),
            "{events:?}"
        );
    }

    #[test]
    fn a_next_step_that_keeps_changing_is_logged_about_once_a_minute() {
        let full = |at: u32| Condition {
            subject: Subject::Server("n1".to_owned()),
            cause: Cause::DiskFull { free: 0, missing: at.into() },
        };
        assert!((10..20).contains(&events(|at| vec![full(at)]).len()));
    }
}
