//! Describes actions, hosts and durations in words.

use quorate_node::configuration::{Registration, Role};

use super::{
    Action, CrashPoint, DatabaseRequest, HostPlan, OperatorRequest, RestoreSource, SwapStep,
    TriggeredAction,
};

/// Formats nanoseconds in a suitable unit: `250 µs`, `40 ms`, `1.5 s`.
pub fn duration(ns: u64) -> String {
    let tenths = ns.saturating_add(50_000_000) / 100_000_000;
    match ns {
        0..1_000_000 => format!("{} µs", ns / 1_000),
        1_000_000..1_000_000_000 => format!("{} ms", ns / 1_000_000),
        _ if tenths.is_multiple_of(10) => format!("{} s", tenths / 10),
        _ => format!("{}.{} s", tenths / 10, tenths % 10),
    }
}

/// Joins names as in `a, b and c`.
pub fn list(names: impl IntoIterator<Item = String>) -> String {
    match Vec::from_iter(names).as_slice() {
        [] => "no host".to_owned(),
        [only] => only.clone(),
        [others @ .., last] => format!("{} and {last}", others.join(", ")),
    }
}

/// The word for a server's role.
pub fn role(role: Role) -> &'static str {
    match role {
        Role::Master => "master",
        Role::Replica => "replica",
    }
}

/// The word for a server's registration.
pub fn registration(registration: Registration) -> &'static str {
    match registration {
        Registration::Static => "static",
        Registration::Dynamic => "dynamic",
    }
}

/// Describes actions with the names of a plan's hosts.
#[derive(Clone, Copy, Debug)]
pub struct Words<'a>(pub &'a [HostPlan]);

impl Words<'_> {
    /// A host's server name, or `host 3` if it has no name or shares that of another host.
    pub fn host(self, host: usize) -> String {
        let own = HostPlan::plain(host).name;
        let name = self.0.get(host).and_then(|plan| plan.name.clone());
        name.filter(|name| Some(name) == own.as_ref()).unwrap_or_else(|| format!("host {host}"))
    }

    /// The name of a host's group, if there are several.
    pub fn group(self, host: usize) -> Option<String> {
        let own = self.0[host].credentials;
        self.0.iter().any(|other| other.credentials.group != own.group).then(|| own.group_name())
    }

    /// The hosts in a bit mask.
    pub fn hosts(self, mask: u32) -> String {
        let is_included = |plan: &&HostPlan| mask & (1 << plan.index) != 0;
        let mut starting = self.0.iter().filter(|plan| plan.start_at.is_some());
        if mask.count_ones() > 1 && starting.all(|plan| is_included(&plan)) {
            return "every host".to_owned();
        }
        list(self.0.iter().filter(is_included).map(|plan| self.host(plan.index)))
    }

    /// An action as a sentence, without a full stop. It describes the attempt: the world skips an
    /// action that does not apply, such as the crash of a process that is down.
    pub fn action(self, action: &Action) -> String {
        let name = action.host().map(|host| self.host(host)).unwrap_or_default();
        match *action {
            Action::Partition { from, to, both, datagrams, streams, lasts, .. } => {
                let traffic = match (datagrams, streams) {
                    (true, true) => "all traffic",
                    (true, false) => "multicast",
                    (false, _) => "connections",
                };
                // A single host is never cut off from itself.
                let to =
                    if from.is_power_of_two() && to != !0 && to != from { to & !from } else { to };
                let (from, to, lasts) = (self.hosts(from), self.hosts(to), duration(lasts));
                let back = if both { ", and back," } else { "" };
                format!("a partition blocks {traffic} from {from} to {to}{back} for {lasts}")
            }
            Action::IsolateLeader { sends, hears, lasts, .. } => {
                let verb = match (sends, hears) {
                    (true, _) => "receive",
                    (false, true) => "send",
                    (false, false) => "send or receive",
                };
                format!("the leader of a log cannot {verb} for {}", duration(lasts))
            }
            Action::Pause { lasts, .. } => format!("{name} is paused for {}", duration(lasts)),
            Action::Crash { hosts, power, down } => crash(&self.hosts(hosts), power, down),
            Action::CrashAt { moment, skip, down, .. } => {
                let (moment, skip, down) = (crash_point(moment), skipping(skip), duration(down));
                format!("{name} will crash {moment}{skip}, and restart after {down}")
            }
            Action::Wipe { down, .. } => {
                format!("{name} loses its disk and restarts after {}", duration(down))
            }
            Action::Lose { .. } => format!("{name} is lost for good"),
            Action::BackUp { .. } => format!("the data directory of {name} is backed up"),
            Action::Restore { .. } => {
                format!("the data directory of {name} is rolled back, if its peers can detect that")
            }
            Action::Clone { .. } => {
                format!("{name} is killed, and a clone of its directory starts on a spare host")
            }
            Action::StartSnapshot { side, lasts, .. } => {
                let start = format!("an old snapshot of {name} starts on a spare host");
                match side {
                    0 => start,
                    _ => format!(
                        "{start}, cut off for {} with {}",
                        duration(lasts),
                        self.hosts(side)
                    ),
                }
            }
            Action::FailDisk { down, .. } => {
                format!("the disk of {name} fails until a restart after {}", duration(down))
            }
            Action::SlowDisk { extra, lasts, .. } => slow("disk syncs", &name, extra, lasts),
            Action::SlowLinks { extra, lasts, .. } => slow("messages", &name, extra, lasts),
            Action::NarrowLinks { bytes_per_second, lasts, .. } => format!(
                "the links of {name} carry {bytes_per_second} bytes per second for {}",
                duration(lasts)
            ),
            Action::DropLargePackets { bytes_max, lasts, .. } => format!(
                "the links of {name} drop packets of more than {bytes_max} bytes for {}",
                duration(lasts)
            ),
            Action::SlowEngines { extra, lasts, .. } => slow("engine calls", &name, extra, lasts),
            Action::Drift { ppm, .. } => {
                let direction = if ppm < 0 { "slow" } else { "fast" };
                let percent = f64::from(ppm.unsigned_abs()) / 10_000.0;
                format!("the clock of {name} runs {percent:.1} % {direction}")
            }
            Action::Jump { ahead, .. } => {
                format!("the clock of {name} jumps {} ahead", duration(ahead))
            }
            Action::Reset { one_in: 1, .. } => format!("all connections of {name} are reset"),
            Action::Reset { one_in, .. } => {
                format!("one in {one_in} connections of {name} is reset")
            }
            Action::FillDisk { lasts, .. } => {
                format!("the disk of {name} is full for {}", duration(lasts))
            }
            Action::TakeSpace { leaves, lasts, .. } => format!(
                "another program fills the disk of {name} for {}, leaving {} % of the log reserve",
                duration(lasts),
                leaves * 100 / 16
            ),
            Action::HangEngines { lasts, .. } => {
                format!("the engines of {name} hang for {}", duration(lasts))
            }
            Action::HangReads { lasts, .. } => {
                format!("reads from the disk of {name} hang for {}", duration(lasts))
            }
            Action::PoisonEntry { .. } => {
                format!("the next write after the end of the log of {name} will fail on every copy")
            }
            Action::FatalRequest(request) => format!(
                "the next request of a {} client will crash each process that executes it, for {}",
                if request.is_failover { "failover" } else { "direct" },
                duration(request.down)
            ),
            Action::CorruptCopy { .. } => format!("the file of a copy on {name} is corrupted"),
            Action::DamageCopy { row, .. } => {
                let damage = if row.is_some() { "a value changes" } else { "a page goes bad" };
                format!("{damage} in a copy on {name} or on the owner of its shard")
            }
            Action::MisplaceCopy { down, .. } => format!(
                "{name} is killed, and restarts after {} with the file of another shard",
                duration(down)
            ),
            Action::CorruptLog { more, records, .. } => {
                let entries = match more {
                    0 => "a log entry".to_owned(),
                    _ => format!("{} log entries", more + 1),
                };
                let metadata = if records { ", metadata included" } else { "" };
                format!("the disk of {name} corrupts {entries}{metadata}")
            }
            Action::Trigger { mark, skip, ref strike } => {
                let strike = self.strike("that node", strike);
                format!("when a node reaches the mark {mark}{}, {strike}", skipping(skip))
            }
            Action::Install { host, is_new } => format!(
                "{} gets the {} release",
                self.hosts(1 << host),
                if is_new { "new" } else { "previous" }
            ),
            Action::Reseed { .. } => "the run continues with other random numbers".to_owned(),
            Action::Request { ref order, .. } => request(&name, order, &|host| self.host(host)),
        }
    }

    /// The action of a trigger against the node called `victim`.
    pub fn strike(self, victim: &str, strike: &TriggeredAction) -> String {
        match *strike {
            TriggeredAction::Crash { power, down } => crash(victim, power, down),
            TriggeredAction::Pause { lasts } => {
                format!("{victim} is paused for {}", duration(lasts))
            }
            TriggeredAction::CrashLeader { power, down, .. } => {
                crash(&format!("the leader of {victim}"), power, down)
            }
            TriggeredAction::IsolateLeader { lasts, .. } => {
                format!("the leader of {victim} is cut off for {}", duration(lasts))
            }
            TriggeredAction::Request { host, ref order } => {
                request(&self.host(host), order, &|_| victim.to_owned())
            }
        }
    }
}

fn crash(hosts: &str, power: bool, down: u64) -> String {
    let cause = if power { "a power cut" } else { "a crash" };
    format!("{cause} takes {hosts} down for {}", duration(down))
}

fn slow(operations: &str, host: &str, extra: u64, lasts: u64) -> String {
    format!("the {operations} of {host} take {} longer for {}", duration(extra), duration(lasts))
}

fn skipping(occurrences: impl Into<u64>) -> String {
    match occurrences.into() {
        0 => String::new(),
        skipped => format!(" (occurrence {})", skipped + 1),
    }
}

fn crash_point(point: CrashPoint) -> &'static str {
    match point {
        CrashPoint::Write => "during a disk write",
        CrashPoint::Send => "after sending a packet",
        CrashPoint::Durable => "just as a write becomes durable",
        CrashPoint::Swap(SwapStep::Receiving) => "while it downloads a copy",
        CrashPoint::Swap(SwapStep::Finishing) => "while it syncs a new copy",
        CrashPoint::Swap(SwapStep::Placed) => "after renaming a new copy",
        CrashPoint::Swap(SwapStep::Recording) => "while it records a new copy",
        CrashPoint::Swap(SwapStep::Recorded) => "after recording a new copy",
        CrashPoint::Swap(SwapStep::Opening) => "while it opens a new copy",
        CrashPoint::Swap(SwapStep::Archiving) => "while it archives an old copy",
    }
}

/// `target` names the host that the request refers to.
fn request(receiver: &str, order: &OperatorRequest, target: &dyn Fn(usize) -> String) -> String {
    let task = match *order {
        OperatorRequest::Remove(host) => format!("remove {} from the cluster", target(host)),
        OperatorRequest::SetRole(host, new) => format!("make {} a {}", target(host), role(new)),
        OperatorRequest::SetRegistration(host, new) => {
            format!("make {} a {} server", target(host), registration(new))
        }
        OperatorRequest::Create(number) => format!("create the database db{number}"),
        OperatorRequest::Drop(number) => format!("drop the database db{number}"),
        OperatorRequest::Stop => "shut down".to_owned(),
        OperatorRequest::Finalize => "finalize the upgrade".to_owned(),
        OperatorRequest::UseNewFeature => "use a feature of the new release".to_owned(),
        OperatorRequest::Merge => "merge, if it reports a split".to_owned(),
        OperatorRequest::Database(number, ref request) => {
            database_task(&format!("db{number}"), request, target)
        }
    };
    format!("an operator asks {receiver} to {task}")
}

fn database_task(db: &str, request: &DatabaseRequest, target: &dyn Fn(usize) -> String) -> String {
    match *request {
        DatabaseRequest::Create(_) => format!("create the database {db}"),
        DatabaseRequest::Import(..) => format!("create the database {db} from files"),
        DatabaseRequest::Drop => format!("drop the database {db}"),
        DatabaseRequest::Configure(_, false) => format!("replace the rules of {db}"),
        DatabaseRequest::Configure(_, true) => {
            format!("replace the rules of {db} and drop the shards that they omit")
        }
        DatabaseRequest::AddShard(shard, _) => format!("add the shard {db}/{shard}"),
        DatabaseRequest::DropShard(shard) => format!("drop the shard {db}/{shard}"),
        DatabaseRequest::SetOwner(shard, Some(host)) => {
            format!("make {} the static owner of {db}/{shard}", target(host))
        }
        DatabaseRequest::SetOwner(shard, None) => format!("clear the static owner of {db}/{shard}"),
        DatabaseRequest::SetOffline(shard, host, offline) => {
            let direction = if offline { "offline" } else { "back into service" };
            format!("take the copy of {db}/{shard} on {} {direction}", target(host))
        }
        DatabaseRequest::Sync(shard, full, force) => {
            let method = if full { " by a full sync" } else { "" };
            let condition = if force { ", even if it is up to date" } else { "" };
            format!("resync its copy of {db}/{shard}{method}{condition}")
        }
        DatabaseRequest::BackUp(shard) => format!("back up {db}/{shard}"),
        DatabaseRequest::Restore(shard, source) => {
            let source = match source {
                RestoreSource::Backup(_) => "a backup",
                RestoreSource::Empty => "an empty database",
                RestoreSource::Garbage => "a file that is not a database",
            };
            format!("restore {db}/{shard} from {source}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::MS;
    use crate::{Plan, schedule};

    #[test]
    fn durations_use_the_nearest_unit() {
        let texts = [250_000, 40 * MS, 1_460 * MS, 7_990 * MS].map(duration);
        assert_eq!(texts, ["250 µs", "40 ms", "1.5 s", "8 s"]);
    }

    #[test]
    fn masks_become_names_and_a_shared_name_is_not_used() {
        let mut hosts = Vec::from_iter((0..4).map(HostPlan::plain));
        hosts[2].name = hosts[0].name.clone();
        let (both, datagrams, streams, lasts) = (true, true, true, 2_500 * MS);
        let cut = Action::Partition { id: 1, from: 5, to: !0, both, datagrams, streams, lasts };
        assert_eq!(
            Words(&hosts).action(&cut),
            "a partition blocks all traffic from n0 and host 2 to every host, and back, for 2.5 s"
        );
    }

    #[test]
    fn generated_actions_contain_no_debug_output() {
        for plan in (0..50).map(Plan::from_seed) {
            for scheduled in schedule(&plan) {
                let text = Words(&plan.hosts).action(&scheduled.action);
                assert!(!text.contains(['{', '[', '"']) && !text.contains("Some("), "{text}");
            }
        }
    }
}
