//! Named scenarios: short scripts, without random faults, that each show one part of a cluster's
//! lifecycle.

use clap::ValueEnum;
use quorate_node::configuration::{Registration, Role};

use super::{Action, AppPlan, AppWorkload, FailoverPlan, OperatorRequest, Plan, ScheduledAction};
use crate::clock::MS;

/// A run whose actions are scripted instead of drawn at random.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Scenario {
    /// Three servers find each other by multicast and form a cluster.
    Discovery,
    /// A new server joins a running cluster and downloads the database.
    Join,
    /// The owner of the database loses power, and its clients switch to another server.
    Failover,
    /// A dynamic and a static server become unreachable, and only the static one stays a member.
    Leave,
    /// Two groups share one network and form separate clusters.
    TwoClusters,
    /// A damaged copy of the database is replaced with an intact one.
    Repair,
}

/// A heading for a part of a scenario. It says what the script does, not how the nodes respond.
#[derive(Clone, Copy, Debug)]
pub struct Chapter {
    /// When it begins, in nanoseconds.
    pub at: u64,
    /// The heading in the story.
    pub title: &'static str,
    /// Whether it only prepares what the scenario is about.
    pub is_setup: bool,
}

/// The plan of a scenario, with its chapters in time order.
#[derive(Clone, Debug)]
pub struct Script {
    pub plan: Plan,
    pub chapters: Vec<Chapter>,
    /// The start of the current chapter in milliseconds, which is when added actions happen.
    now_ms: u64,
}

impl Scenario {
    /// The name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// A one-sentence description, without a full stop.
    pub fn summary(self) -> String {
        let help = self.to_possible_value().and_then(|value| value.get_help().cloned());
        help.map(|help| help.to_string()).unwrap_or_default()
    }

    /// Builds the plan and the chapters.
    pub fn script(self) -> Script {
        match self {
            Self::Discovery => Script::new(3, 5_000)
                .chapter(0, "The first server starts")
                .start(0)
                .chapter(2_000, "A second server starts")
                .start(1)
                .chapter(3_500, "A third server starts")
                .start(2),
            Self::Join => {
                let mut script = Script::serving(3, 2, 9_000)
                    .chapter(7_000, "A third server starts with an empty disk")
                    .start(2);
                // The clients write too little to reach the default.
                if let Some(databases) = &mut script.plan.databases {
                    databases.limits.full_sync_threshold = 50;
                }
                script
            }
            Self::Failover => Script::serving(3, 3, 14_000)
                .chapter(5_000, "n0 loses power")
                .power_cut(0, 7_000)
                .chapter(12_000, "The power returns"),
            Self::Leave => {
                let mut script = Script::serving(4, 4, 22_000)
                    .chapter(5_000, "The dynamic server n3 loses power")
                    .power_cut(3, 15_000)
                    .chapter(11_500, "The static server n2 loses power")
                    .power_cut(2, 6_500)
                    .chapter(18_000, "The static server returns")
                    .chapter(20_000, "The dynamic server returns");
                script.plan.defaults.new_node_strategy = Registration::Dynamic;
                // Then only a server that is listed under `servers` is static.
                script.plan.defaults.roles.insert("n2".to_owned(), Role::Master);
                script
            }
            Self::TwoClusters => {
                let mut script = Script::new(4, 6_000)
                    .chapter(0, "n0 starts in group-0")
                    .start(0)
                    .chapter(1_000, "n1 starts in group-1")
                    .start(1)
                    .chapter(2_500, "n2 starts in group-0, and n3 in group-1")
                    .start(2)
                    .start(3)
                    .chapter(4_000, "Each group gets its own db0, and a client")
                    .database(0, &[AppWorkload::Appends])
                    .database(1, &[AppWorkload::Appends]);
                for host in [1, 3] {
                    script.plan.hosts[host].credentials.group = 1;
                }
                script
            }
            Self::Repair => Script::serving(3, 3, 8_000)
                .chapter(5_000, "The copy on n2 is damaged")
                .act(Action::CorruptCopy { host: 2, which: 0 }),
        }
    }
}

impl Script {
    /// A script that lasts `duration_ms`, in which no host starts yet.
    fn new(hosts: usize, duration_ms: u64) -> Self {
        let mut plan = Plan::fault_free(1, hosts, duration_ms).with_database().with_failover();
        plan.hosts.iter_mut().for_each(|host| host.start_at = None);
        plan.databases.iter_mut().for_each(|databases| databases.clients.clear());
        plan.failover.iter_mut().for_each(|failover| failover.apps.clear());
        plan.schedule = Some(Vec::new());
        Self { plan, chapters: Vec::new(), now_ms: 0 }
    }

    /// A script in which the first `members` hosts form a cluster, and two clients use n0.
    fn serving(hosts: usize, members: usize, duration_ms: u64) -> Self {
        let mut script = Self::new(hosts, duration_ms);
        let title = "A cluster forms, and two clients start to write";
        script.chapters.push(Chapter { at: 0, title, is_setup: true });
        for (host, ms) in (0..members).zip([0].into_iter().chain((1_000..).step_by(400))) {
            script.now_ms = ms;
            script = script.start(host);
        }
        script.now_ms = 2_500;
        script.database(0, &[AppWorkload::Appends, AppWorkload::Counters])
    }

    fn chapter(mut self, ms: u64, title: &'static str) -> Self {
        self.now_ms = ms;
        self.chapters.push(Chapter { at: ms * MS, title, is_setup: false });
        self
    }

    fn start(mut self, host: usize) -> Self {
        self.plan.hosts[host].start_at = Some(self.now_ms * MS);
        self
    }

    fn act(mut self, action: Action) -> Self {
        let at = self.now_ms * MS;
        self.plan.schedule.get_or_insert_default().push(ScheduledAction { at, action });
        self
    }

    fn power_cut(self, host: usize, down_ms: u64) -> Self {
        self.act(Action::Crash { hosts: 1 << host, power: true, down: down_ms * MS })
    }

    /// Creates `db0` through `host`. A second later, a client starts for each workload. It
    /// knows only that host, and has one request in flight at a time.
    fn database(mut self, host: usize, workloads: &[AppWorkload]) -> Self {
        let template = FailoverPlan::fault_free(0).apps.remove(0);
        let app = |workload: &AppWorkload| AppPlan {
            workload: *workload,
            every_ms: 50,
            concurrency: 1,
            seeds: vec![host],
            start_at: (self.now_ms + 1_000) * MS,
            ..template.clone()
        };
        let apps = Vec::from_iter(workloads.iter().map(app));
        self.plan.failover.get_or_insert_default().apps.extend(apps);
        self.act(Action::Request { host, order: OperatorRequest::Create(0) })
    }
}
