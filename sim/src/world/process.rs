//! The lifecycle of node processes: start, graceful stop, crash, pause and restart.

use std::net::{Ipv4Addr, SocketAddr};

use quorate_core::configuration::Addresses;
use quorate_core::node::{JoinOptions, SeedSource, SeedSourceKind, SeedSourceState};
use quorate_core::{
    Input, Limits, Node, NodeConfig, NodeId, Protocol, Recovered, StopReason, Window,
};

use super::failover::client_address;
use super::{Armed, Host, NEVER, RunRef, Seen, What, World};
use crate::checks::RunView;
use crate::counts::Count;
use crate::disk::{DirId, Directory, Shadow};
use crate::network::{MS, PORT, address};
use crate::outcome::{Verdict, Violation};
use crate::plan::{Moment, Step, Whereabouts};
use crate::trace::tell;
use crate::view::{Kind, Told};

/// The number of backups kept per data directory.
pub(super) const COPIES_MAX: usize = 4;

/// The seed sources of a host that uses one discovery provider.
fn provider(state: SeedSourceState) -> Vec<SeedSource> {
    vec![SeedSource { name: "simulated".to_owned(), kind: SeedSourceKind::Provider, state }]
}

impl World {
    /// Gives a host an empty directory with a new node id.
    pub(super) fn new_directory(&mut self, host: usize) -> DirId {
        let node = NodeId(self.node_dice.wide());
        let dir = self.disks.add(Directory::new(Recovered::fresh(node)));
        self.hosts[host].dir = Some(dir);
        dir
    }

    /// Starts a host, unless it has been started since `run`, has stopped permanently, or has a
    /// stale directory that peers could not detect.
    pub(super) fn start_if(&mut self, host: usize, run: u32) -> Verdict {
        let held = &self.hosts[host];
        if held.is_up() || held.run != run || held.ended.is_some() {
            return Ok(());
        }
        let dir = match held.dir {
            Some(dir) => dir,
            None => self.new_directory(host),
        };
        if self.disks.get(dir).gone.is_some() && !self.is_fair_to_start(dir) {
            tell!(
                self,
                Told::at(host, Kind::Life),
                "host {host} stays down: peers could not detect that its directory is stale"
            );
            if self.peace.is_some() {
                self.hosts[host].ended = Some("superseded");
            }
            return Ok(());
        }
        self.start(host, dir)
    }

    fn start(&mut self, host: usize, dir: DirId) -> Verdict {
        self.counts.add(Count::Starts);
        // Back up the directory before each start, for later rollback faults.
        let now = self.now;
        self.disks.get_mut(dir).back_up(now, COPIES_MAX);
        let mut seed = [0; 32];
        for word in seed.chunks_mut(8) {
            word.copy_from_slice(&self.node_dice.bits().to_le_bytes());
        }
        let config = self.node_config(host);
        let recovered = self.disks.get_mut(dir).recovered(config.limits.window);
        tell!(
            self,
            Told::Starts(host, recovered.identity.node),
            "host {host} starts {:?} '{:?}'",
            recovered.identity.node,
            config.name
        );
        let local = self.hosts[host].clock.local(self.now);
        let node = Node::new(config, recovered, seed, local);
        let directory = self.disks.get_mut(dir);
        directory.written_log.begin_run();
        directory.written_shards.values_mut().for_each(Shadow::begin_run);
        let held = &mut self.hosts[host];
        held.run += 1;
        held.node = Some(node);
        held.paused = false;
        held.inbox.clear();
        held.seen = Seen::default();
        held.seen_shards.clear();
        held.recorded.clear();
        held.engines.clear();
        held.file_calls.clear();
        held.links.clear();
        held.view = RunView::default();
        held.dials = 0;
        held.spins = 0;
        held.disk_busy = self.now;
        held.disk_failed = false;
        if let Whereabouts::Late(after) = held.plan.whereabouts {
            let after = if self.peace.is_some() { after.min(500 * MS) } else { after };
            self.queue.push(self.now + after, What::Located(self.run_of(host)));
        }
        if let Some(outage) = self.hosts[host].plan.provider_outage {
            let outage = if self.peace.is_some() { outage.min(500 * MS) } else { outage };
            self.hosts[host].provider_failing = true;
            self.queue.push(self.now + outage, What::ProviderRecovered(self.run_of(host)));
        }
        self.settle(host, false)
    }

    /// Delivers the first successful lookup of a process's discovery provider.
    pub(super) fn provider_recovered(&mut self, by: RunRef) -> Verdict {
        if !self.is_now(by) {
            return Ok(());
        }
        let host = &mut self.hosts[by.host];
        host.provider_failing = false;
        let addrs: Vec<_> = host.plan.seeds.iter().chain(&host.leads_to).copied().collect();
        let sources = provider(SeedSourceState::Ok { addresses: addrs.len() });
        let join_targets = self.join_options(by.host).targets;
        self.deliver(by.host, Input::Seeds { addrs, sources, join_targets }, false)
    }

    /// Tells a process the address that its host has just been assigned.
    pub(super) fn located(&mut self, by: RunRef) -> Verdict {
        if !self.is_now(by) {
            return Ok(());
        }
        let addresses = self.addresses(by.host, address(by.host));
        self.deliver(by.host, Input::Moved { addresses }, false)
    }

    fn addresses(&self, host: usize, node: SocketAddr) -> Addresses {
        let client = self.failover.as_ref().map(|_| client_address(host));
        Addresses { node, client, http: None }
    }

    /// How much of the logs of shards is kept in memory.
    pub(super) fn window(&self) -> Window {
        self.plan.databases.as_ref().map_or_else(Window::default, |plan| plan.window)
    }

    fn node_config(&self, host: usize) -> NodeConfig {
        let held = &self.hosts[host];
        let (mut seeds, seed_sources) = match held.plan.provider_outage {
            Some(_) => (Vec::new(), provider(SeedSourceState::Failed { error: "outage".into() })),
            None => (held.plan.seeds.clone(), Vec::new()),
        };
        seeds.extend(held.leads_to.iter().copied());
        let believed = match held.plan.whereabouts {
            Whereabouts::Told | Whereabouts::Found => address(host),
            Whereabouts::Late(_) => SocketAddr::from((Ipv4Addr::LOCALHOST, PORT)),
        };
        NodeConfig {
            limits: Limits { window: self.window(), ..self.plan.limits },
            shards: self.plan.databases.as_ref().map(|plan| plan.limits),
            name: held.plan.name.clone(),
            group: held.plan.credentials.group_name(),
            default_password: false,
            local_access: None,
            addresses: self.addresses(host, believed),
            found_where_heard: held.plan.whereabouts != Whereabouts::Told,
            seeds,
            seed_sources,
            multicast: held.plan.multicast,
            defaults: self.plan.defaults.clone(),
            timings: self.plan.timings.clone(),
            protocol: self.protocol(host),
            sqlite_version: quorate_core::SqliteVersion::UNREPORTED,
            brings_to: None,
            join: self.join_options(host),
        }
    }

    fn join_options(&self, host: usize) -> JoinOptions {
        let (merges, bit) = (self.plan.merges, 1 << host);
        let targets = (0..self.hosts.len()).filter(|_| merges.targeted & bit != 0).map(address);
        JoinOptions {
            auto_archive: merges.auto_archive & bit != 0,
            targets: targets.collect(),
            ..JoinOptions::default()
        }
    }

    /// The protocol version of the release that a host currently runs.
    pub(super) fn protocol(&self, host: usize) -> Protocol {
        let older = self.now < self.hosts[host].plan.upgraded_at;
        if older { Protocol::FIRST } else { Protocol::NEWEST }
    }

    /// Upgrades a host by killing its process, which then restarts with the newest release.
    pub(super) fn upgrade(&mut self, host: usize) -> Verdict {
        tell!(self, Told::at(host, Kind::Life), "host {host} is upgraded to the newest release");
        let down = self.fault_dice.between(50, 2_000) * MS;
        self.kill(host, false, Some(down))
    }

    /// Kills a host's process. A random prefix of its pending writes survives. If `down` is given,
    /// the host restarts after that many nanoseconds.
    pub(super) fn kill(&mut self, host: usize, power: bool, down: Option<u64>) -> Verdict {
        if !self.hosts[host].is_up() {
            return Ok(());
        }
        self.counts.add(Count::Crashes);
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        let outstanding = self.disks.get(dir).outstanding();
        let survive = match self.disk_dice.below(3) {
            0 => 0,
            1 => outstanding,
            _ => self.disk_dice.index(outstanding + 1),
        };
        if outstanding > 0 {
            self.counts.add(Count::CrashesWithWrites);
        }
        tell!(
            self,
            Told::Dies(host),
            "host {host} crashes, {survive} of {outstanding} pending writes survive, power loss \
             {power}"
        );
        self.end_process(host, survive, power);
        if let Some(down) = down {
            let run = self.hosts[host].run;
            self.queue.push(self.now + down, What::Start { host, run });
        }
        Ok(())
    }

    fn end_process(&mut self, host: usize, survive: usize, power: bool) {
        let by = self.run_of(host);
        for (link, side) in self.network.links.of_run(by) {
            self.clients.link_ends(link.id(side));
            self.network.close(&mut self.queue, self.now, link, side, power);
        }
        if let Some(dir) = self.hosts[host].dir {
            self.disks.get_mut(dir).crash(survive);
            self.checks.holds_now(self.disks.get(dir));
        }
        self.crash_engines(host, power);
        self.clients_end(host, power);
        let held = &mut self.hosts[host];
        held.node = None;
        held.inbox.clear();
        held.paused = false;
        held.armed = None;
        self.due[host] = NEVER;
        if self.dying == Some(host) {
            self.dying = None;
        }
        self.stopped[host] = None;
    }

    /// Shuts down a node that has asked to stop, and decides from its reason whether and how the
    /// host restarts.
    pub(super) fn finish_if_stopped(&mut self, host: usize) -> Verdict {
        let Some(reason) = self.stopped[host].take() else { return Ok(()) };
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        // The real runtime completes pending writes before the process exits.
        let outstanding = self.disks.get(dir).outstanding();
        let failed = self.hosts[host].disk_failed;
        self.end_process(host, if failed { 0 } else { outstanding }, false);
        match reason {
            StopReason::Left | StopReason::LeftUnheard | StopReason::Removed => {
                self.counts.add(Count::Leaves);
                if self.hosts[host].plan.returns_after_leaving {
                    self.start_in(host, 100, 20_000);
                } else {
                    self.hosts[host].ended = Some(match reason {
                        StopReason::Removed => "removed",
                        StopReason::LeftUnheard => "left-unheard",
                        _ if self.is_listed(dir) => "left-awaited",
                        _ if self.anybody_stays(dir) => "left",
                        _ => "left-with-all",
                    });
                }
            }
            StopReason::ForgottenByOthers { .. } => {
                let detail = format!("host {host}: {reason}");
                return Err(Violation::new("committed-entry-contradicted", detail));
            }
            StopReason::StaleDisk(why) => return self.ended_stale(host, dir, &why.to_string()),
            StopReason::Dissolved { from, addresses, committed, brings, archived, .. } => {
                if committed {
                    self.checks.dissolves(self.disks.get(dir), from)?;
                    self.check_archives((host, dir), from, &archived)?;
                }
                self.counts.add(Count::Dissolutions);
                self.disks.get_mut(dir).retire();
                let node = NodeId(self.node_dice.wide());
                let new = if committed {
                    Recovered::after_dissolve(node, from)
                } else {
                    Recovered::fresh(node)
                };
                let new = match brings {
                    Some(was) => {
                        self.counts.add(Count::Bringings);
                        self.hosts[host].former.insert(was, dir);
                        new.bringing(was)
                    }
                    None => new,
                };
                let new = Directory::new(new);
                self.hosts[host].dir = Some(self.disks.add(new));
                self.hosts[host].leads_to = addresses;
                self.start_in(host, 1, 50);
            }
            StopReason::StorageFailed(_) | StopReason::NewerRelease => {}
        }
        Ok(())
    }

    /// Whether the directory's node is still in its cluster's committed configuration.
    fn is_listed(&self, dir: DirId) -> bool {
        let own = self.disks.get(dir);
        let cluster = own.durable.identity.cluster.and_then(|cluster| self.checks.known(cluster));
        let document = cluster.and_then(|ledger| ledger.document());
        document.is_some_and(|document| document.servers.contains_key(&own.node))
    }

    /// Whether another server of the same cluster is running, is not shutting down, and knows a
    /// coordinator.
    fn anybody_stays(&self, dir: DirId) -> bool {
        let own = self.disks.get(dir);
        let cluster = own.durable.identity.cluster;
        self.running().any(|(host, node)| {
            let status = node.status(self.hosts[host].clock.local(self.now));
            let stays = status.state == quorate_core::State::Member && node.id() != own.node;
            stays && status.cluster == cluster && status.coordinator.is_some()
        })
    }

    fn start_in(&mut self, host: usize, low_ms: u64, high_ms: u64) {
        let high_ms = if self.peace.is_some() { high_ms.min(500) } else { high_ms };
        let at = self.now + self.fault_dice.between(low_ms.min(high_ms), high_ms) * MS;
        let run = self.hosts[host].run;
        self.queue.push(at, What::Start { host, run });
    }

    /// Handles a node that stopped as stale. That is valid only if its directory was cloned or
    /// rolled back.
    fn ended_stale(&mut self, host: usize, dir: DirId, why: &str) -> Verdict {
        self.counts.add(Count::StaleDisks);
        let node = self.disks.get(dir).node;
        if !self.disks.is_ambiguous(node) {
            let detail = format!(
                "host {host} {node:?} stopped as stale, but its directory was never cloned or \
                 rolled back: {why}"
            );
            return Err(Violation::new("valid-disk-rejected-as-stale", detail));
        }
        self.disks.get_mut(dir).retire();
        if self.hosts[host].plan.renews_stale {
            self.new_directory(host);
            self.start_in(host, 100, 10_000);
        } else {
            self.hosts[host].ended = Some("stale-disk");
        }
        Ok(())
    }

    /// Schedules an operator's replacement of a node that reported an unreadable log.
    pub(super) fn will_be_renewed(&mut self, host: usize) {
        let high_ms = if self.peace.is_some() { 500 } else { 20_000 };
        let at = self.now + self.fault_dice.between(50, high_ms) * MS;
        self.queue.push(at, What::Renew(self.run_of(host)));
    }

    /// Stops a node with an unreadable log and starts a new node on an empty directory.
    pub(super) fn take_the_place(&mut self, by: RunRef) -> Verdict {
        let Some(dir) = self.hosts[by.host].dir.filter(|_| self.is_now(by)) else { return Ok(()) };
        self.kill(by.host, false, None)?;
        self.counts.add(Count::Renewals);
        self.disks.get_mut(dir).retire();
        self.new_directory(by.host);
        self.start_in(by.host, 1, 1_000);
        Ok(())
    }

    /// Pauses a process for `lasts` nanoseconds without notifying it.
    pub(super) fn pause(&mut self, host: usize, lasts: u64) {
        let held = &mut self.hosts[host];
        if !held.is_up() || held.paused {
            return;
        }
        held.paused = true;
        self.due[host] = NEVER;
        self.counts.add(Count::Pauses);
        let by = self.run_of(host);
        self.queue.push(self.now + lasts, What::Resume(by));
        tell!(self, Told::Pauses(host), "host {host} pauses for {} ms", lasts / MS);
    }

    /// Resumes a paused process. Its expired timer fires randomly before or after the queued
    /// inputs.
    pub(super) fn resume(&mut self, by: RunRef) -> Verdict {
        if !self.is_now(by) || !self.hosts[by.host].paused {
            return Ok(());
        }
        let host = by.host;
        tell!(self, Told::GoesOn(host), "host {host} resumes");
        self.hosts[host].paused = false;
        self.hosts[host].resumed = self.now;
        if self.fault_dice.one_in(2) {
            self.reset_timer(host);
            if self.due[host] <= self.now {
                self.timer(host)?;
            }
        }
        while let Some(input) = self.hosts[host].inbox.pop_front() {
            self.deliver(host, input, false)?;
            if !self.is_now(by) {
                return Ok(());
            }
        }
        self.clients_resume(host)?;
        self.reset_timer(host);
        Ok(())
    }

    /// Notes that a host has reached a crash point. If a crash is pending there, it happens after
    /// the outputs of the current input.
    pub(super) fn arm(&mut self, host: usize, moment: Moment) {
        let held: &mut Host = &mut self.hosts[host];
        match &mut held.armed {
            Some(armed) if armed.moment == moment && armed.skip == 0 => self.dying = Some(host),
            Some(armed) if armed.moment == moment => armed.skip -= 1,
            _ => {}
        }
    }

    /// Crashes a host that has reached the crash point of its pending crash.
    pub(super) fn die_if_armed(&mut self, host: usize) -> Verdict {
        if self.dying != Some(host) {
            return Ok(());
        }
        self.dying = None;
        match self.hosts[host].armed.take() {
            Some(Armed { moment: Moment::Swap(step), down, .. }) => {
                self.counts.add(count_of(step));
                let power = self.engine_dice.one_in(2);
                self.kill(host, power, Some(down))
            }
            Some(Armed { down, .. }) => self.kill(host, false, Some(down)),
            None => Ok(()),
        }
    }

    /// Notes that a host has reached a step of replacing a copy, which is a crash point.
    pub(super) fn comes_to(&mut self, host: usize, step: Step) {
        self.arm(host, Moment::Swap(step));
    }

    /// Fails a host's disk and notifies the node, which must stop.
    pub(super) fn fail_disk(&mut self, host: usize, down: u64) -> Verdict {
        if !self.hosts[host].is_up() {
            return Ok(());
        }
        self.counts.add(Count::DiskFailures);
        self.hosts[host].disk_failed = true;
        tell!(self, Told::at(host, Kind::Disk), "host {host}: the disk fails");
        self.deliver(
            host,
            Input::StorageFailed { reason: "no space left on device".into() },
            false,
        )?;
        // The node must stop by itself. A paused one cannot, so it is killed.
        let run = self.hosts[host].run;
        if self.hosts[host].is_up() && !self.hosts[host].paused {
            let detail = format!("host {host} keeps running after its disk failed");
            return Err(Violation::new("node-outlives-its-disk", detail));
        }
        if self.hosts[host].paused {
            return self.kill(host, false, Some(down));
        }
        self.queue.push(self.now + down, What::Start { host, run });
        Ok(())
    }
}

fn count_of(step: Step) -> Count {
    match step {
        Step::Receiving => Count::CrashesReceiving,
        Step::Finishing => Count::CrashesFinishing,
        Step::Placed => Count::CrashesPlaced,
        Step::Recording => Count::CrashesRecording,
        Step::Recorded => Count::CrashesRecorded,
        Step::Opening => Count::CrashesOpening,
        Step::Tidying => Count::CrashesTidying,
    }
}
