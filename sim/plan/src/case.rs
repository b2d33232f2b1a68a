//! Case files, which describe a run as a seed, the parts of its plan to omit, and an explicit
//! schedule. A case can be saved, edited, replayed and shrunk.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    Action, AddressKnowledge, Plan, Profile, ScheduledAction, SmallLimits, knobs, schedule,
};

/// A run derived from a seed, with parts omitted or edited.
///
/// The plan that a seed generates can change between simulator versions, so a case is only
/// guaranteed to reproduce on the commit that created it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Case {
    /// The seed that generates everything not specified here.
    pub seed: u64,
    /// The profile that selects the run's faults.
    #[serde(default)]
    pub profile: Profile,
    /// The indexes of hosts that never start.
    #[serde(default)]
    pub without_hosts: BTreeSet<usize>,
    /// The indexes of direct clients that send no requests.
    #[serde(default)]
    pub without_clients: BTreeSet<usize>,
    /// The indexes of failover clients that are omitted.
    #[serde(default)]
    pub without_apps: BTreeSet<usize>,
    /// The names of the [`RANDOM_FAULTS`] that are disabled.
    #[serde(default)]
    pub without: BTreeSet<String>,
    /// The limits that are small, with their values.
    #[serde(default)]
    pub small_limits: SmallLimits,
    /// Whether a process that starts misses the synced entries of the configuration log from its
    /// recorded commit index on. Raft does not tolerate that, so no seed sets it. It provides a
    /// failing run to try the tools on.
    #[serde(default)]
    pub lying_disks: bool,
    /// The faults and operator requests.
    pub schedule: Vec<ScheduledAction>,
}

/// The name of a probabilistic fault, and a function that disables it in a plan.
pub type RandomFault = (&'static str, fn(&mut Plan));

/// The probabilistic faults, which occur independently of the schedule.
pub const RANDOM_FAULTS: [RandomFault; 15] = [
    ("loss", |plan| plan.network.loss_ppm = 0),
    ("doubles", |plan| plan.network.duplicate_ppm = 0),
    ("reordering", |plan| plan.network.reorder_ppm = 0),
    ("mangling", |plan| plan.network.mangle_ppm = 0),
    ("replays", |plan| plan.network.replay_ppm = 0),
    ("retransmissions", |plan| plan.network.retransmit_ppm = 0),
    ("failed-dials", |plan| plan.network.dial_fail_ppm = 0),
    ("late-addresses", |plan| {
        plan.hosts.iter_mut().for_each(|host| host.address_knowledge = AddressKnowledge::Detected);
    }),
    ("provider-outages", |plan| plan.hosts.iter_mut().for_each(|host| host.provider_outage = None)),
    ("disk-hiccups", |plan| plan.disks.hiccup_ppm = 0),
    ("sudden-deaths", |plan| plan.disks.crash_ppm = 0),
    ("clock-drift", |plan| plan.clocks.drift_ppm = 0),
    ("engine-faults", |plan| {
        if let Some(databases) = &mut plan.databases {
            (databases.hiccup_ppm, databases.fail_ppm, databases.busy_readers_ppm) = (0, 0, 0);
        }
    }),
    ("client-faults", |plan| {
        if let Some(failover) = &mut plan.failover {
            failover.fault_every_ms = 0;
        }
    }),
    ("client-links", |plan| {
        if let Some(failover) = &mut plan.failover {
            (failover.reset_ppm, failover.late_ppm, failover.after_close_ppm) = (0, 0, 0);
        }
    }),
];

/// Disables one of the [`RANDOM_FAULTS`] by name.
pub(super) fn disable_random_fault(plan: &mut Plan, name: &str) {
    let fault = RANDOM_FAULTS.iter().find(|(known, _)| *known == name);
    fault.into_iter().for_each(|(_, disable)| disable(plan));
}

impl Case {
    /// Creates the complete case for a seed.
    pub fn of(seed: u64, profile: Profile) -> Self {
        let plan = profile.plan(seed);
        Self {
            seed,
            profile,
            schedule: schedule(&plan),
            small_limits: plan.small_limits,
            ..Self::default()
        }
    }

    /// A case that is the same up to the time `at`, and continues with the faults and random numbers
    /// of another `seed`. The first of those faults comes at once.
    #[must_use]
    pub fn branch(&self, at: u64, seed: u64) -> Self {
        let mut future = schedule(&Plan { seed, schedule: None, ..self.plan() });
        future.retain(|scheduled| scheduled.at > at);
        let faults = future.iter_mut().filter(|it| !matches!(it.action, Action::Request { .. }));
        if let Some(first) = faults.min_by_key(|scheduled| scheduled.at) {
            first.at = at + 1;
        }
        let past = self.schedule.iter().filter(|scheduled| scheduled.at <= at).cloned();
        let reseed = ScheduledAction { at: at + 1, action: Action::Reseed { seed } };
        Self { schedule: past.chain([reseed]).chain(future).collect(), ..self.clone() }
    }

    /// Parses a case from JSON.
    ///
    /// # Errors
    /// Returns a message if the JSON is invalid or refers to a host, client, fault or limit that
    /// does not exist.
    pub fn parse(text: &str) -> Result<Self, String> {
        let case: Self = serde_json::from_str(text).map_err(|error| error.to_string())?;
        let plan = case.profile.plan(case.seed);
        let indexes = [
            ("without_hosts", &case.without_hosts, plan.hosts.len()),
            ("without_clients", &case.without_clients, plan.clients().len()),
            ("without_apps", &case.without_apps, plan.apps().len()),
        ];
        for (field, omitted, count) in indexes {
            if let Some(index) = omitted.iter().find(|index| **index >= count) {
                return Err(format!(
                    "{field} names {index}, but seed {} has only {count}",
                    case.seed
                ));
            }
        }
        for name in &case.without {
            if !RANDOM_FAULTS.iter().any(|(known, _)| known == name) {
                let known: Vec<&str> = RANDOM_FAULTS.iter().map(|(name, _)| *name).collect();
                return Err(format!(
                    "unknown random fault '{name}'; expected one of {}",
                    known.join(", ")
                ));
            }
        }
        knobs::validate(&case.small_limits)?;
        let host = case.schedule.iter().find_map(|scheduled| {
            scheduled.action.last_host().filter(|host| *host >= plan.hosts.len())
        });
        match host {
            Some(host) => Err(format!(
                "the schedule names host {host}, but seed {} has only {} hosts",
                case.seed,
                plan.hosts.len()
            )),
            None => Ok(case),
        }
    }

    /// Serializes the case for [`Case::parse`], with one scheduled action per line.
    pub fn to_json(&self) -> String {
        let line =
            |scheduled: &ScheduledAction| serde_json::to_string(scheduled).unwrap_or_default();
        let lines: Vec<String> = self.schedule.iter().map(line).collect();
        let head = Self { schedule: Vec::new(), ..self.clone() };
        let head = serde_json::to_string(&head).unwrap_or_default();
        let head = head.strip_suffix("[]}").unwrap_or(&head);
        let gap = if lines.is_empty() { "" } else { "\n" };
        format!("{head}[{gap}{}{gap}]}}", lines.join(",\n"))
    }

    /// Builds the plan for this case.
    pub fn plan(&self) -> Plan {
        let mut plan = self.profile.plan(self.seed);
        for host in plan.hosts.iter_mut().filter(|host| self.without_hosts.contains(&host.index)) {
            host.start_at = None;
        }
        if let Some(databases) = &mut plan.databases {
            databases
                .isolated_hosts
                .retain(|isolated| !self.without_hosts.contains(&isolated.host));
        }
        if let Some(failover) = &mut plan.failover {
            let mut indexes = 0..;
            let without = &self.without_apps;
            failover.apps.retain(|_| indexes.next().is_some_and(|index| !without.contains(&index)));
        }
        plan.failover = plan.failover.filter(|failover| !failover.apps.is_empty());
        self.without.iter().for_each(|name| disable_random_fault(&mut plan, name));
        plan.idle_clients.clone_from(&self.without_clients);
        plan.small_limits.clone_from(&self.small_limits);
        plan.disks.lies = self.lying_disks;
        plan.schedule = Some(self.schedule.clone());
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_references_to_unknown_hosts_and_faults() {
        let case = Case { schedule: Vec::new(), ..Case::of(3, Profile::Crash) };
        let parse_error = |change: fn(&mut Case)| {
            let mut case = case.clone();
            change(&mut case);
            Case::parse(&case.to_json()).map(|_| ()).unwrap_err()
        };
        assert!(
            parse_error(|case| case.without_hosts.extend([99])).contains("without_hosts names 99")
        );
        let unknown = parse_error(|case| case.without.extend(["los".to_owned()]));
        assert!(unknown.contains("'los'") && unknown.contains("loss"), "{unknown}");
        let limit = parse_error(|case| case.small_limits.extend([("raft.read".to_owned(), 1)]));
        assert!(limit.contains("'raft.read'") && limit.contains("raft.reads_max"), "{limit}");
        let zero = parse_error(|case| case.small_limits.extend([("raft.reads_max".to_owned(), 0)]));
        assert!(zero.contains("at least 1"), "{zero}");
        let bad_host = parse_error(|case| {
            let action = Action::Pause { host: 77, lasts: 1 };
            case.schedule.push(ScheduledAction { at: 1, action });
        });
        assert!(bad_host.contains("host 77"), "{bad_host}");
        assert!(Case::parse(&case.to_json()).is_ok());
        assert!(Case::parse("{\"seed\":3}").is_err_and(|message| message.contains("schedule")));
    }
}
