//! The lifecycle of node processes: start, graceful stop, crash, pause and restart.

use std::net::{Ipv4Addr, SocketAddr};

use quorate_node::ClusterInput;
use quorate_node::ClusterOptions;
use quorate_node::budget::MemoryBudget;
use quorate_node::configuration::Addresses;
use quorate_node::{Input, Limits, LogId, Node, NodeConfig, NodeId, Recovered, StopReason, Window};
use quorate_node::{JoinOptions, SeedSource, SeedSourceKind, SeedSourceState};

use super::failover::client_address;
use super::fault_record::Trouble;
use super::{Host, NEVER, ObservedRaftState, PendingCrash, ProcessId, SimEvent, World};
use crate::checks::ReportedConfig;
use crate::counts::Count;
use crate::disk::{DirId, ShadowLog};
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::addresses::{PORT, address};
use crate::plan::clock::MS;
use crate::plan::{Action, AddressKnowledge, CrashPoint, HostPlan, ScheduledAction, SwapStep};
use crate::storage::Ending;
use crate::trace::{trace_event, trace_host};
use crate::view::TraceEvent;

/// The seed sources of a host that uses one discovery provider.
fn provider(state: SeedSourceState) -> Vec<SeedSource> {
    vec![SeedSource { name: "simulated".to_owned(), kind: SeedSourceKind::Provider, state }]
}

impl World {
    /// Gives a host an empty directory with a new node id.
    pub(super) fn new_directory(&mut self, host: usize) -> DirId {
        self.rename_namesake(host);
        let node = NodeId(self.rng.node.bits128());
        self.add_directory(host, Recovered::fresh(node), None)
    }

    /// Renames a host that becomes a new node while another has its name, as after a clone, unless the
    /// plan lets that mistake exceed the budget.
    fn rename_namesake(&mut self, host: usize) {
        let name = &self.hosts[host].plan.name;
        let is_namesake = |other: &Host| {
            other.plan.index != host
                && other.dir.is_some()
                && !other.is_gone
                && other.plan.name == *name
        };
        if name.is_some()
            && self.hosts.iter().any(is_namesake)
            && !self.spend("a duplicate name", false)
        {
            self.hosts[host].plan.name = Some(format!("m{}", self.disks.iter().count()));
        }
    }

    /// Starts a host, unless it has been started since `boot`, has stopped permanently, or has a
    /// stale directory that peers could not detect.
    pub(super) fn start_if_allowed(&mut self, host: usize, boot: u32) -> CheckResult {
        let host_state = &self.hosts[host];
        if host_state.is_up() || host_state.boot != boot || host_state.is_gone {
            return Ok(());
        }
        let dir = match host_state.dir {
            Some(dir) => dir,
            None => self.new_directory(host),
        };
        if self.disks.get(dir).retired.is_some() && !self.may_start_stale(dir) {
            trace_host!(
                self,
                host,
                Process,
                "host {host} stays down: peers could not detect that its directory is stale"
            );
            if self.fault_free.is_some() {
                self.discard_stale_directory(host, dir);
            }
            return Ok(());
        }
        self.start(host, dir)
    }

    fn start(&mut self, host: usize, dir: DirId) -> CheckResult {
        self.counts.add(Count::Starts);
        self.hosts[host].state = None;
        // Back up the directory before each start, for later rollback faults.
        let needs_backup = |it: &ScheduledAction| {
            matches!(it.action, Action::Restore { .. } | Action::StartSnapshot { .. })
        };
        if self.schedule.iter().any(needs_backup) {
            self.disks.get_mut(dir).back_up();
        }
        if self.disks.get(dir).is_losing_records() {
            self.charge_latent_damage(host);
        }
        let seed = self.rng.node.seed();
        let config = self.node_config(host);
        let mut recovered = self.recover_state(dir, config.limits.window)?;
        if self.plan.disks.lies
            && let Some(log) = recovered.logs.get_mut(&LogId::CONFIGURATION)
        {
            let commit = &mut log.hard_state.commit;
            if let Some(entry) = log.entries.iter().rfind(|entry| entry.index < *commit) {
                *commit = entry.index;
            }
            log.entries.retain(|entry| entry.index <= *commit);
        }
        trace_event!(
            self,
            TraceEvent::Started(host, recovered.identity.node),
            "host {host} starts node {:?}, {}",
            recovered.identity.node,
            config
                .name
                .as_ref()
                .map_or("without a name".to_owned(), |name| format!("named {name}"))
        );
        let local = self.hosts[host].clock.local(self.now);
        let node = Node::new(config, recovered, seed, local);
        let directory = self.disks.get_mut(dir);
        directory.written_log.on_process_start();
        directory.written_shards.values_mut().for_each(ShadowLog::on_process_start);
        let host_state = &mut self.hosts[host];
        host_state.boot += 1;
        host_state.node = Some(node);
        host_state.paused = false;
        host_state.inbox.clear();
        host_state.seen = ObservedRaftState::default();
        host_state.seen_shards.clear();
        host_state.leaderships.clear();
        host_state.live_generations.clear();
        host_state.engines.clear();
        host_state.permits = Default::default();
        host_state.logged_conditions.clear();
        host_state.applications.on_node_start();
        host_state.file_calls.clear();
        host_state.links.clear();
        host_state.appends_synced = 0;
        host_state.answered_sleepers.clear();
        host_state.write_counts = Default::default();
        host_state.witnessing.clear();
        host_state.reported_config = ReportedConfig::default();
        host_state.dials = 0;
        host_state.spins = 0;
        host_state.disk_busy_until = self.now;
        host_state.disk_failed = false;
        if let AddressKnowledge::Late(delay) = host_state.plan.address_knowledge {
            let delay = if self.fault_free.is_some() { delay.min(500 * MS) } else { delay };
            self.queue.push(self.now + delay, SimEvent::AddressAssigned(self.process_of(host)));
        }
        if let Some(outage) = self.hosts[host].plan.provider_outage {
            let outage = if self.fault_free.is_some() { outage.min(500 * MS) } else { outage };
            self.hosts[host].provider_failing = true;
            self.queue.push(self.now + outage, SimEvent::ProviderRecovered(self.process_of(host)));
        }
        self.drain_outputs(host, false)
    }

    /// Delivers the first successful lookup of a process's discovery provider.
    pub(super) fn provider_recovered(&mut self, process: ProcessId) -> CheckResult {
        let host = &mut self.hosts[process.host];
        host.provider_failing = false;
        let addrs: Vec<_> = host.plan.seeds.iter().chain(&host.merge_targets).copied().collect();
        let sources = provider(SeedSourceState::Ok { addresses: addrs.len() });
        let listed_servers = self.listed_servers(process.host);
        self.deliver(
            process.host,
            Input::Cluster(ClusterInput::Seeds { addrs, sources, listed_servers }),
            false,
        )
    }

    /// Tells a process the address that its host has just been assigned.
    pub(super) fn assign_address(&mut self, process: ProcessId) -> CheckResult {
        let addresses = self.addresses(process.host, address(process.host));
        self.deliver(
            process.host,
            Input::Cluster(ClusterInput::AddressesChanged { addresses }),
            false,
        )
    }

    fn addresses(&self, host: usize, node: SocketAddr) -> Addresses {
        let client = self.failover.as_ref().map(|_| client_address(host));
        Addresses { client, ..Addresses::of_node(node) }
    }

    /// How much of the logs of shards is kept in memory.
    pub(super) fn window(&self) -> Window {
        self.plan.databases.as_ref().map_or_else(Window::default, |plan| plan.window)
    }

    fn node_config(&self, host: usize) -> NodeConfig {
        let host_state = &self.hosts[host];
        let (mut seeds, seed_sources) = match host_state.plan.provider_outage {
            Some(_) => (Vec::new(), provider(SeedSourceState::Failed { error: "outage".into() })),
            None => (host_state.plan.seeds.clone(), Vec::new()),
        };
        seeds.extend(host_state.merge_targets.iter().copied());
        let initial_address = match host_state.plan.address_knowledge {
            AddressKnowledge::Configured | AddressKnowledge::Detected => address(host),
            AddressKnowledge::Late(_) => SocketAddr::from((Ipv4Addr::LOCALHOST, PORT)),
        };
        let request_memory = self.plan.databases.as_ref().and_then(|plan| plan.request_memory);
        let (listed_servers, mut defaults) =
            (self.listed_servers(host), self.plan.defaults.clone());
        if !listed_servers.is_empty() {
            defaults.expect = 0;
        }
        let cluster = ClusterOptions {
            release: self.release_of(host),
            name: host_state.plan.name.clone(),
            group: host_state.plan.credentials.group_name(),
            generated_password: false,
            addresses: self.addresses(host, initial_address),
            use_announce_source_ip: host_state.plan.address_knowledge
                != AddressKnowledge::Configured,
            seeds,
            seed_sources,
            listed_servers,
            multicast: host_state.plan.multicast,
            defaults,
            timings: quorate_node::Timings {
                replace_after: self
                    .plan
                    .placement
                    .as_ref()
                    .map_or(self.plan.timings.replace_after, |it| it.replace_after),
                ..self.plan.timings.clone()
            },
            limits: Limits { window: self.window(), ..self.plan.limits },

            join: self.join_options(host),
            cluster_limits: self.plan.cluster_limits,
        };
        let granted = self.plan.databases.iter().filter(|plan| plan.has_local_reads);
        let local_clients = granted.flat_map(|plan| &plan.clients);
        NodeConfig {
            cluster,
            node_limits: self.plan.node_limits,
            shards: self.plan.databases.as_ref().map(|plan| plan.limits),
            request_memory: request_memory.map(MemoryBudget::new).unwrap_or_default(),
            sqlite_version: quorate_node::SqliteVersion(3_054_001),
            backup: self.plan.backup.map(|plan| plan.settings),
            backup_recipients: self.backup_keys_of(host),
            local_access: None,
            local_reads: local_clients.map(|client| format!("db{}", client.database)).collect(),
        }
    }

    /// The servers from which a host derives how many to expect, instead of being told. It does if the
    /// plan expects just a majority, and the hosts have each other as seeds.
    fn listed_servers(&self, host: usize) -> Vec<Vec<SocketAddr>> {
        let all = Vec::from_iter(self.plan.starting().map(|it| address(it.index)));
        let lists_all = |it: &HostPlan| {
            all.iter().all(|address| it.seeds.contains(address))
                && !matches!(it.address_knowledge, AddressKnowledge::Late(_))
        };
        let derives = self.plan.defaults.expect as usize == all.len() / 2 + 1
            && all.contains(&address(host))
            && self.plan.starting().all(lists_all);
        if derives { all.into_iter().map(|address| vec![address]).collect() } else { Vec::new() }
    }

    fn join_options(&self, host: usize) -> JoinOptions {
        let (merges, bit) = (self.plan.merges, 1 << host);
        JoinOptions {
            auto_archive: merges.auto_archive & bit != 0,
            zone: self
                .plan
                .placement
                .as_ref()
                .and_then(|it| Some((*it.zones.get(host)?)?.to_owned())),
            ..JoinOptions::default()
        }
    }

    /// Kills a host's process. A random prefix of its pending writes survives. If `down` is given,
    /// the host restarts after that many nanoseconds.
    pub(super) fn kill(&mut self, host: usize, power_loss: bool, down: Option<u64>) -> CheckResult {
        if !self.hosts[host].is_up() {
            return Ok(());
        }
        self.counts.add(Count::Crashes);
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        let outstanding = self.disks.get(dir).outstanding();
        let survive = match self.rng.disk.below(3) {
            0 => 0,
            1 => outstanding,
            _ => self.rng.disk.index(outstanding + 1),
        };
        if outstanding > 0 {
            self.counts.add(Count::CrashesWithWrites);
        }
        trace_event!(
            self,
            TraceEvent::Crashed(host),
            "host {host} crashes, {survive} of {outstanding} pending writes survive, power loss \
             {power_loss}"
        );
        self.end_process(host, survive, if power_loss { Ending::PowerLoss } else { Ending::Kill });
        if let Some(down) = down {
            self.schedule_start(host, down);
        }
        Ok(())
    }

    fn end_process(&mut self, host: usize, survive: usize, ending: Ending) {
        let (process, power_loss) = (self.process_of(host), ending == Ending::PowerLoss);
        for (link, side) in self.network.links.of_process(process) {
            self.clients.forget_link(link.id(side));
            self.network.close(&mut self.queue, self.now, link, side, power_loss);
        }
        if let Some(dir) = self.hosts[host].dir {
            self.end_storage((host, dir), survive, ending);
        }
        self.close_client_connections(host, power_loss);
        self.faults.note(host, Trouble::Stopped, self.now);
        let host_state = &mut self.hosts[host];
        host_state.node = None;
        host_state.inbox.clear();
        host_state.paused = false;
        host_state.pending_crash = None;
        self.due[host] = NEVER;
        if self.crashing == Some(host) {
            self.crashing = None;
        }
        self.stopped[host] = None;
    }

    /// Shuts down a node that has asked to stop, and decides from its reason whether and how the
    /// host restarts.
    pub(super) fn finish_if_stopped(&mut self, host: usize) -> CheckResult {
        let Some(reason) = self.stopped[host].take() else { return Ok(()) };
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        // The real runtime completes pending writes before the process exits.
        let outstanding = self.disks.get(dir).outstanding();
        let failed = self.hosts[host].disk_failed;
        self.end_process(host, if failed { 0 } else { outstanding }, Ending::Exit);
        match reason {
            StopReason::Left | StopReason::LeftUnacknowledged | StopReason::Removed => {
                self.counts.add(Count::Leaves);
                if reason == StopReason::Left {
                    self.checks.check_departure(self.disks.get(dir))?;
                }
                // A server that has been allowed to leave must not be needed again.
                let is_released = reason == StopReason::Left
                    && !self.is_listed(dir)
                    && self.has_remaining_member(dir)
                    && !self.has_lasting_fault();
                if self.hosts[host].plan.returns_after_leaving
                    || !self.stays_away(host, is_released)
                {
                    self.start_in(host, 100, 20_000);
                }
            }
            StopReason::CommittedEntryLost { .. } => {
                let detail = format!("host {host}: {reason}");
                return Err(Violation::new("committed-entry-contradicted", detail));
            }
            StopReason::StaleDisk(cause) => {
                return self.on_stale_stop(host, dir, &cause.to_string());
            }
            StopReason::Dissolved { from, into, addresses, dissolved, importer_id, archived } => {
                if !dissolved.is_empty() {
                    self.checks.check_dissolve(self.disks.get(dir), from)?;
                    self.check_archives((host, dir), from, &archived)?;
                }
                self.counts.add(Count::Dissolutions);
                self.disks.get_mut(dir).retire();
                let node = NodeId(self.rng.node.bits128());
                let new =
                    Recovered::after_dissolve(node, dissolved).importing_from(importer_id, into);
                if importer_id.is_some() {
                    self.counts.add(Count::DissolutionsForImport);
                } else {
                    self.rename_namesake(host);
                }
                self.add_directory(host, new, Some(dir));
                self.hosts[host].merge_targets = addresses;
                self.start_in(host, 1, 50);
            }
            StopReason::Rejoining { addresses } => {
                self.checks.check_rejoin(&self.disks, self.disks.get(dir))?;
                self.counts.add(Count::NodeReplacements);
                self.disks.get_mut(dir).retire();
                // As in the server, the new node keeps even a generated name.
                let mut new = Recovered::fresh(NodeId(self.rng.node.bits128()));
                new.identity.name.clone_from(&self.disks.get(dir).durable.identity.name);
                self.add_directory(host, new, Some(dir));
                self.hosts[host].merge_targets = addresses;
                self.start_in(host, 1, 50);
            }
            StopReason::Recovered { snapshot } => {
                self.enter_successor(host, dir, &snapshot)?;
                self.start_in(host, 1, 500);
            }
            StopReason::Replaced { .. } => self.on_replaced(host, dir)?,
            StopReason::NewerRelease => self.on_release_refused(host)?,
            StopReason::StorageFailed(_) => {}
        }
        Ok(())
    }

    /// Whether the directory's node is still in its cluster's committed configuration.
    fn is_listed(&self, dir: DirId) -> bool {
        let directory = self.disks.get(dir);
        let config =
            directory.durable.identity.cluster.and_then(|cluster| self.checks.config(cluster));
        config.is_some_and(|config| config.servers.contains_key(&directory.node))
    }

    /// Whether another server of the same cluster is running, is not shutting down, and knows a
    /// coordinator.
    fn has_remaining_member(&self, dir: DirId) -> bool {
        let directory = self.disks.get(dir);
        let cluster = directory.durable.identity.cluster;
        self.running().any(|(host, node)| {
            let status = node.status(self.hosts[host].clock.local(self.now));
            let stays = status.state == quorate_node::State::Member && node.id() != directory.node;
            stays && status.cluster == cluster && status.coordinator.is_some()
        })
    }

    fn start_in(&mut self, host: usize, low_ms: u64, high_ms: u64) {
        let high_ms = if self.fault_free.is_some() { high_ms.min(500) } else { high_ms };
        let down = self.rng.fault.between(low_ms.min(high_ms), high_ms) * MS;
        self.schedule_start(host, down);
    }

    /// Handles a node that stopped as stale. That is valid only if its directory was cloned or
    /// rolled back.
    fn on_stale_stop(&mut self, host: usize, dir: DirId, reason: &str) -> CheckResult {
        self.counts.add(Count::StaleDisks);
        let node = self.disks.get(dir).node;
        ensure(self.disks.is_ambiguous(node), "valid-disk-rejected-as-stale", || {
            format!(
                "host {host} {node:?} stopped as stale, but its directory was never cloned or \
                 rolled back: {reason}"
            )
        })?;
        ensure(!self.disks.is_original(dir), "original-displaced", || {
            format!("host {host} {node:?} stopped as stale because of its own snapshot: {reason}")
        })?;
        self.disks.get_mut(dir).retire();
        if self.disks.get(dir).is_snapshot {
            self.counts.add(Count::SnapshotsRefused);
        }
        self.discard_stale_directory(host, dir);
        Ok(())
    }

    /// Replaces a stale directory with an empty one, or takes its host out of service.
    fn discard_stale_directory(&mut self, host: usize, dir: DirId) {
        if self.disks.get(dir).is_snapshot {
            // The host is a spare again.
            self.hosts[host].dir = None;
        } else if self.hosts[host].plan.replaces_stale_directory || !self.stays_away(host, true) {
            self.new_directory(host);
            self.start_in(host, 100, 10_000);
        }
    }

    /// Pauses a process for `lasts` nanoseconds without notifying it.
    pub(super) fn pause(&mut self, host: usize, lasts: u64) {
        let host_state = &mut self.hosts[host];
        if !host_state.is_up() || host_state.paused {
            return;
        }
        host_state.paused = true;
        host_state.witnessing.clear();
        self.due[host] = NEVER;
        self.counts.add(Count::Pauses);
        self.faults.note(host, Trouble::Stopped, self.now);
        let process = self.process_of(host);
        self.queue.push(self.now + lasts, SimEvent::Resume(process));
        trace_event!(self, TraceEvent::Paused(host), "host {host} pauses for {} ms", lasts / MS);
    }

    /// Resumes a paused process. Its expired timer fires randomly before or after the queued
    /// inputs.
    pub(super) fn resume(&mut self, process: ProcessId) -> CheckResult {
        if !self.is_alive(process) || !self.hosts[process.host].paused {
            return Ok(());
        }
        let host = process.host;
        trace_event!(self, TraceEvent::Resumed(host), "host {host} resumes");
        self.hosts[host].paused = false;
        self.hosts[host].resumed_at = self.now;
        if self.rng.fault.one_in(2) {
            self.reset_timer(host);
            if self.due[host] <= self.now {
                self.fire_timer(host)?;
            }
        }
        while let Some(input) = self.hosts[host].inbox.pop_front() {
            self.deliver(host, input, false)?;
            if !self.is_alive(process) {
                return Ok(());
            }
        }
        self.resume_client_connections(host)?;
        self.reset_timer(host);
        Ok(())
    }

    /// Notes that a host has reached a crash point. If a crash is pending there, it happens after
    /// the outputs of the current input.
    pub(super) fn reach_crash_point(&mut self, host: usize, moment: CrashPoint) {
        let host_state: &mut Host = &mut self.hosts[host];
        match &mut host_state.pending_crash {
            Some(armed) if armed.moment == moment && armed.skip == 0 => self.crashing = Some(host),
            Some(armed) if armed.moment == moment => armed.skip -= 1,
            _ => {}
        }
    }

    /// Crashes a host that has reached the crash point of its pending crash.
    pub(super) fn crash_if_due(&mut self, host: usize) -> CheckResult {
        if self.crashing != Some(host) {
            return Ok(());
        }
        self.crashing = None;
        match self.hosts[host].pending_crash.take() {
            Some(PendingCrash { moment: CrashPoint::Swap(step), down, .. }) => {
                self.counts.add(crash_counter(step));
                let power_loss = self.rng.engine.one_in(2);
                self.kill(host, power_loss, Some(down))
            }
            Some(PendingCrash { down, .. }) => self.kill(host, false, Some(down)),
            None => Ok(()),
        }
    }

    /// Notes that a host has reached a step of replacing a copy, which is a crash point.
    pub(super) fn reach_swap_step(&mut self, host: usize, step: SwapStep) {
        if matches!(step, SwapStep::Receiving | SwapStep::Finishing | SwapStep::Placed) {
            self.faults.note(host, Trouble::Transfer, self.now);
        }
        self.reach_crash_point(host, CrashPoint::Swap(step));
    }

    /// Fails a host's disk and notifies the node, which must stop.
    pub(super) fn fail_disk(&mut self, host: usize, down: u64) -> CheckResult {
        if !self.hosts[host].is_up() {
            return Ok(());
        }
        self.counts.add(Count::DiskFailures);
        self.hosts[host].disk_failed = true;
        trace_host!(self, host, Disk, "host {host}: the disk fails");
        let reason = "no space left on device".into();
        self.deliver(host, Input::Cluster(ClusterInput::StorageFailed { reason }), false)?;
        // The node must stop by itself. A paused one cannot, so it is killed.
        let boot = self.hosts[host].boot;
        if self.hosts[host].is_up() && !self.hosts[host].paused {
            let detail = format!("host {host} keeps running after its disk failed");
            return Err(Violation::new("node-outlives-its-disk", detail));
        }
        if self.hosts[host].paused {
            return self.kill(host, false, Some(down));
        }
        self.queue.push(self.now + down, SimEvent::Start { host, boot });
        Ok(())
    }
}

fn crash_counter(step: SwapStep) -> Count {
    match step {
        SwapStep::Receiving => Count::CrashesReceiving,
        SwapStep::Finishing => Count::CrashesFinishing,
        SwapStep::Placed => Count::CrashesPlaced,
        SwapStep::Recording => Count::CrashesRecording,
        SwapStep::Recorded => Count::CrashesRecorded,
        SwapStep::Opening => Count::CrashesOpening,
        SwapStep::Archiving => Count::CrashesTidying,
    }
}
