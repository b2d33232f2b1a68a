//! Collects the survivors' reports for one command at a time.
//!
//! A *survey* asks every connected node of the cluster for its report. It succeeds only if all of
//! them answer in time. A majority is not enough, because any one of them may have the only copy of
//! an acknowledged write.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{fellows, send};
use crate::configuration::Configuration;
use crate::context::{Context, View};
use crate::ids::{CommandId, LogId, NodeId};
use crate::recovery::{
    Freeze, RecoveryError, RecoveryMessage, RecoveryRequest, ReplicaReport, Survivor,
};
use crate::time::Time;

/// How long a survey waits for the reports. It is far shorter than the lease of a freeze, so most
/// of the lease is left for carrying the plan out.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The reports of all survivors, or why one is missing.
pub(super) type Reports = Result<BTreeMap<NodeId, Survivor>, RecoveryError>;

/// The command that a survey serves.
#[derive(Debug)]
pub(super) struct Purpose {
    pub id: CommandId,
    pub request: RecoveryRequest,
    /// The logs that the survivors freeze before they report.
    pub freeze: Option<Freeze>,
}

#[derive(Debug)]
struct Survey {
    purpose: Purpose,
    deadline: Time,
    /// The nodes whose reports are incomplete, with the replicas that have arrived.
    waiting: BTreeMap<NodeId, BTreeMap<LogId, ReplicaReport>>,
    /// The complete reports so far, or the reason why the survey has failed.
    reports: Reports,
}

#[derive(Default, Debug)]
pub(crate) struct Surveys {
    /// The number of the latest survey. Answers with any other are late, and are ignored.
    number: u64,
    current: Option<Survey>,
}

impl Surveys {
    /// The deadline of the survey in progress.
    pub(crate) fn next(&self) -> Option<Time> {
        self.current.as_ref().map(|survey| survey.deadline)
    }

    /// Asks all connected nodes of the cluster. `own` is this node's report, unless it has refused.
    /// No other survey may be in progress.
    pub(super) fn start(&mut self, cx: &mut Context, purpose: Purpose, own: Option<Survivor>) {
        debug_assert!(self.current.is_none(), "the command of the current survey would be lost");
        self.number += 1;
        let message = RecoveryMessage::Survey {
            number: self.number,
            freeze: purpose.freeze.clone(),
            wants_configuration: purpose.request.may_replace_cluster,
        };
        let mut waiting = BTreeMap::new();
        for (node, link) in fellows(cx) {
            send(cx, link, message.clone());
            waiting.insert(node, BTreeMap::new());
        }
        let reports = own.map(|own| [(cx.id(), own)].into()).ok_or(RecoveryError::Busy);
        self.current = Some(Survey { purpose, deadline: cx.now + TIMEOUT, waiting, reports });
    }

    /// Records a part of the answer of `from`, if the current survey is waiting for it.
    pub(super) fn on_answer(&mut self, from: NodeId, answer: RecoveryMessage) {
        let Some(survey) = &mut self.current else { return };
        let Some(replicas) = survey.waiting.get_mut(&from) else { return };
        match answer {
            // Bound what a peer can make this node store. A node has at most a current and a closed
            // log of each shard, and the configuration log. One that sends more times out.
            _ if replicas.len() > 2 * Configuration::LOGS_MAX + 1 => {}
            RecoveryMessage::Replicas(number, part) if number == self.number => {
                replicas.extend(part)
            }
            RecoveryMessage::Report(number, mut report) if number == self.number => {
                report.replicas.append(replicas);
                survey.waiting.remove(&from);
                if let Ok(reports) = &mut survey.reports {
                    reports.insert(from, *report);
                }
            }
            RecoveryMessage::Busy(number) if number == self.number => {
                survey.reports = Err(RecoveryError::Busy);
            }
            _ => {}
        }
    }

    /// Takes the survey if it is complete or has failed.
    pub(super) fn take_finished(&mut self, cx: &View) -> Option<(Purpose, Reports)> {
        let survey = self.current.as_mut()?;
        // Even complete reports are not used after the deadline. This node may have been paused for
        // so long that their freezes have expired, and it then names itself as the silent one.
        let late = (cx.now >= survey.deadline)
            .then(|| survey.waiting.keys().next().copied().unwrap_or(cx.id()));
        if let Some(node) =
            survey.waiting.keys().copied().find(|it| !cx.peer(*it).is_connected).or(late)
        {
            let name = cx.cluster_config.map_or(node.short(), |config| config.name_of(node));
            survey.reports = Err(RecoveryError::Silent(name));
        }
        let survey = self.current.take_if(|it| it.waiting.is_empty() || it.reports.is_err())?;
        Some((survey.purpose, survey.reports))
    }
}
