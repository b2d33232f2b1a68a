//! The first line of `quorate status` and of the console. It gives the health of the cluster and, if
//! there is a problem, the first step to take.

use std::collections::BTreeSet;
use std::fmt;

use quorate_node::{Blocked, ConditionReport, Severity, State};
use serde::Serialize;

use super::view::{RESTORING, ServerHealth, ServerView, StatusView};
use crate::escape::printable;

/// The state of a cluster, as one node sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// Requests succeed, and nothing needs an operator.
    Ok,
    /// Something is starting, stopping or catching up, and should finish by itself.
    Wait,
    /// Something needs an operator, but no database is down.
    Warning,
    /// Requests fail, or data is at risk.
    Critical,
}

/// A node's status in one line. Commands are in backticks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Summary {
    pub health: Health,
    pub text: String,
}

impl Summary {
    pub fn of(view: &StatusView) -> Self {
        let (health, text) = assess(view);
        Self { health, text: printable(&text) }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = match self.health {
            Health::Ok => "OK",
            Health::Wait => "WAIT",
            Health::Warning => "WARNING",
            Health::Critical => "CRITICAL",
        };
        write!(f, "{label}: {}", self.text)
    }
}

fn assess(view: &StatusView) -> (Health, String) {
    let first =
        view.conditions.iter().find(|it| it.severity != Severity::Info || !it.blocks.is_empty());
    let outage = outage(&view.conditions);
    let down = view.servers.iter().find(|server| server.status != ServerHealth::Online);
    match first {
        Some(it) if it.severity == Severity::Critical => {
            (Health::Critical, outage.unwrap_or_default() + &advice(it))
        }
        _ if view.restoring => (Health::Critical, format!("{RESTORING}.")),
        Some(it) if it.severity == Severity::Warning => {
            let effect = outage.unwrap_or_else(|| match view.state {
                State::Member => "no database is down, but ".to_owned(),
                state => format!("this node is {state}; "),
            });
            (Health::Warning, effect + &advice(it))
        }
        Some(it) => (Health::Wait, advice(it)),
        // A condition is listed only once it has lasted for a moment.
        None if view.state != State::Member => {
            (Health::Wait, format!("this node is {}.", view.state))
        }
        None => match (down, view.warnings.first()) {
            (Some(server), _) if server.answering => {
                (Health::Wait, "this node is returning to the cluster.".to_owned())
            }
            (Some(server), _) => (Health::Wait, format!("{} does not respond.", server.name)),
            (None, Some(warning)) => {
                (Health::Warning, format!("everything works, but note this. {warning}"))
            }
            (None, None) => (Health::Ok, format!("everything works.{}", missing_failover(view))),
        },
    }
}

/// Why a working cluster of several nodes would not hide the loss of one, if that is so.
fn missing_failover(view: &StatusView) -> &'static str {
    let is_closed = |it: &ServerView| {
        !it.address.ip().is_loopback() && it.client.is_none_or(|port| port.ip().is_loopback())
    };
    if view.quorum.voters == 2 {
        " Add a third node, because writes now need both."
    } else if view.servers.len() > 1 && view.servers.iter().all(is_closed) {
        " To let clients fail over, open each node's client port with `--client :2424`."
    } else {
        ""
    }
}

/// The problem and the first thing to try. The list of conditions has the alternatives.
fn advice(ConditionReport { message, next_step, .. }: &ConditionReport) -> String {
    let step = next_step.split_once(". ").map_or(next_step.as_str(), |(first, _)| first);
    format!("{message}. {step}.")
}

/// Names the databases that refuse writes, unless the first condition already names the only one.
fn outage(conditions: &[ConditionReport]) -> Option<String> {
    let refuses = |it: &&ConditionReport| {
        it.severity != Severity::Info
            && it.blocks.iter().any(|what| matches!(what, Blocked::Writes | Blocked::Inserts))
    };
    let names = conditions.iter().filter(refuses).filter_map(|it| it.database.as_deref());
    let names = BTreeSet::from_iter(names);
    let name = *names.first()?;
    let stops_reads = conditions.iter().filter(refuses).any(|it| {
        it.blocks.iter().any(|what| matches!(what, Blocked::Reads | Blocked::LinearizableReads))
    });
    let kind = if stops_reads { "requests" } else { "writes" };
    Some(match names.len() {
        1 if conditions[0].database.as_deref() == Some(name) => String::new(),
        1 => format!("{kind} to {name} fail; "),
        count => format!("{kind} to {count} databases fail; "),
    })
}
