//! Set-up steps and conditions that several test modules share.

use std::ops::{Index, IndexMut};

use super::*;

impl Index<usize> for World {
    type Output = Machine;

    fn index(&self, number: usize) -> &Machine {
        &self.machines[number]
    }
}

impl IndexMut<usize> for World {
    fn index_mut(&mut self, number: usize) -> &mut Machine {
        &mut self.machines[number]
    }
}

impl World {
    /// Adds a machine and starts it.
    pub(crate) fn launch(&mut self, name: &str, defaults: Defaults) -> usize {
        let number = self.add(name, defaults);
        self.start(number);
        number
    }

    pub(crate) fn restart(&mut self, at: usize) {
        self.kill(at);
        self.start(at);
    }

    pub(crate) fn start_if_down(&mut self, at: usize) {
        if self[at].node.is_none() {
            self.start(at);
        }
    }

    /// Begins a graceful shutdown.
    pub(crate) fn stop(&mut self, at: usize) {
        self.command(at, Command::Stop);
    }

    /// Cuts every connection between the two groups.
    pub(crate) fn partition(&mut self, left: &[usize], right: &[usize]) {
        left.iter().for_each(|a| right.iter().for_each(|b| self.cut(*a, *b)));
    }

    /// Runs until `condition` holds. Panics if that takes longer than `limit`.
    #[track_caller]
    pub(crate) fn wait(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) {
        assert!(self.until(limit, condition), "{self:?}");
    }

    #[track_caller]
    pub(crate) fn converge(&mut self, limit: Duration, members: &[usize]) {
        self.wait(limit, |w| w.has_converged(members));
    }

    #[track_caller]
    pub(crate) fn await_stop(&mut self, limit: Duration, at: usize) -> StopReason {
        self.wait(limit, |w| w[at].stopped.is_some());
        self[at].stopped.clone().unwrap()
    }

    /// Runs a command and returns its reply, which must arrive within `limit`.
    #[track_caller]
    pub(crate) fn call(
        &mut self,
        at: usize,
        limit: Duration,
        command: Command,
    ) -> Result<ConfigVersion, CommandError> {
        let id = self.command(at, command);
        self.wait(limit, |w| w[at].replies.contains_key(&id));
        self[at].replies[&id].clone()
    }

    pub(crate) fn config(&self, at: usize) -> &Arc<Configuration> {
        self.node(at).configuration().unwrap()
    }

    pub(crate) fn config_log(&self, at: usize) -> &Raft {
        self.node(at).view().raft.unwrap()
    }
}

/// `count` stopped machines named `n0`, `n1` and so on.
pub(crate) fn machines(count: usize, defaults: &Defaults) -> World {
    let mut world = World::new();
    for number in 0..count {
        world.add(&format!("n{number}"), defaults.clone());
    }
    world
}

/// Defaults under which the server `name` is a replica and all others are masters.
pub(crate) fn with_replica(name: &str) -> Defaults {
    let roles = [("*".to_owned(), Role::Master), (name.to_owned(), Role::Replica)];
    Defaults { roles: roles.into(), ..Defaults::default() }
}

pub(crate) fn remove(name: &str) -> Command {
    Command::ChangeServer { server: name.to_owned(), change: OperatorChange::Remove }
}

/// The command that creates a database with the default rules. No server opens its shard.
pub(crate) fn create(name: &str) -> Command {
    let (name, id, rules) = (name.to_owned(), DatabaseId(1), Box::default());
    Command::Change(Box::new(ConfigCommand::CreateDatabase { name, id, rules }))
}

pub(crate) fn drop_database(name: &str) -> Command {
    Command::Change(Box::new(ConfigCommand::DropDatabase { name: name.to_owned() }))
}

/// Runs for `rounds` quarters of a second, restarting dissolved nodes after each.
pub(crate) fn run_merging(world: &mut World, rounds: u32) {
    for _ in 0..rounds {
        world.run(SECOND / 4);
        restart_dissolved(world);
    }
}

pub(crate) const SECOND: Duration = Duration::from_secs(1);

pub(crate) fn dynamic() -> Defaults {
    Defaults { new_node_strategy: Registration::Dynamic, ..Defaults::default() }
}

/// A cluster of `count` machines that were started together.
pub(crate) fn cluster(count: usize, defaults: &Defaults) -> World {
    let mut world = World::new();
    for number in 0..count {
        world.launch(&format!("n{number}"), defaults.clone());
    }
    let all: Vec<usize> = (0..count).collect();
    let converged = world.until(SECOND * 5, |w| w.has_converged(&all));
    assert!(converged, "no cluster of {count} within 5 s: {world:?}");
    world
}

pub(crate) fn coordinator(world: &World, at: usize) -> usize {
    let leader = world.config_log(at).leader().unwrap();
    (0..world.machines.len()).find(|n| world.id(*n) == leader).unwrap()
}

pub(crate) fn status_of(world: &World, at: usize, server: usize) -> Option<ServerStatus> {
    let id = world.id(server);
    world.config(at).servers.get(&id).map(|s| s.status)
}

#[track_caller]
pub(crate) fn start_members(world: &mut World, nodes: &[usize], expected_members: &[usize]) {
    nodes.iter().for_each(|node| world.start(*node));
    world.converge(SECOND * 20, expected_members);
}

pub(crate) fn succeeded(world: &World, at: usize, id: CommandId) -> bool {
    matches!(world[at].replies.get(&id), Some(Ok(_)))
}

/// Clusters of the given sizes, partitioned from each other.
pub(crate) fn partitioned_clusters(sizes: &[usize]) -> (World, Vec<Vec<usize>>) {
    let mut world = machines(sizes.iter().sum(), &Defaults::default());
    let mut numbers = 0..world.machines.len();
    let groups: Vec<Vec<usize>> =
        sizes.iter().map(|size| numbers.by_ref().take(*size).collect()).collect();
    for (index, group) in groups.iter().enumerate() {
        world.partition(group, &groups[..index].concat());
    }
    (0..world.machines.len()).for_each(|n| world.start(n));
    let formed = world.until(SECOND * 5, |w| groups.iter().all(|group| w.has_converged(group)));
    assert!(formed, "{world:?}");
    (world, groups)
}

/// Does what the server does after a dissolution: archives the directory and restarts with a new
/// id.
pub(crate) fn restart_dissolved(world: &mut World) {
    for number in 0..world.machines.len() {
        let Some(StopReason::Dissolved { dissolved, into, importer_id, .. }) =
            world[number].stopped.clone()
        else {
            continue;
        };
        let id = NodeId(world.id(number).0 + 77 + (u128::try_from(number).unwrap() << 16));
        let fresh = Recovered::after_dissolve(id, dissolved).importing_from(importer_id, into);
        world[number].disk = fresh;
        world.start(number);
    }
}

/// Runs for up to `seconds`, restarting dissolved nodes, until all machines form one cluster.
pub(crate) fn await_single_cluster(world: &mut World, seconds: u32) -> bool {
    let all: Vec<usize> = (0..world.machines.len()).collect();
    (0..seconds * 4).any(|_| {
        run_merging(world, 1);
        world.has_converged(&all)
    })
}
