//! Set-up steps, requests and conditions that several test modules share.

use std::ops::{Index, IndexMut, Range};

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

    /// Deletes a stopped machine's database files, keeping its logs, and starts it.
    pub(crate) fn start_without_files(&mut self, at: usize) {
        self[at].files.clear();
        self.start(at);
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
    pub(crate) fn call(&mut self, at: usize, limit: Duration, command: Command) -> CommandReply {
        let id = self.command(at, command);
        self.wait(limit, |w| w[at].replies.contains_key(&id));
        self[at].replies[&id].clone()
    }

    /// Runs a SQL request and returns its reply.
    pub(crate) fn query(&mut self, at: usize, db: &str, op: Op, sql: Work) -> Reply {
        let id = self.sql(at, db, op, sql);
        await_reply(self, at, id)
    }

    /// A `Begin` with an unused key.
    pub(crate) fn begin_op(&mut self, mode: TransactionMode) -> Op {
        self.next_command += 1;
        Op::Begin(TransactionKey(self.next_command), mode)
    }

    /// The next step of a transaction, assuming that all earlier ones have completed.
    pub(crate) fn step_op(&mut self, txn: TransactionId) -> Op {
        let count = self.steps.entry(txn).or_default();
        *count += 1;
        Op::Step(txn, *count - 1)
    }

    /// The commit of a transaction, assuming that all its steps have completed.
    pub(crate) fn commit_op(&self, txn: TransactionId, key: Option<IdempotencyKey>) -> Op {
        Op::Commit(txn, self.steps.get(&txn).copied().unwrap_or(0), key, false)
    }

    /// Begins a transaction on `demo`.
    #[track_caller]
    pub(crate) fn begin(&mut self, at: usize, mode: TransactionMode) -> TransactionId {
        let op = self.begin_op(mode);
        began(&self.query(at, "demo", op, Work::default()))
    }

    /// Runs the next step of a transaction on `demo`.
    pub(crate) fn run_step(&mut self, at: usize, txn: TransactionId, sql: Work) -> Reply {
        let op = self.step_op(txn);
        self.query(at, "demo", op, sql)
    }

    /// Commits a transaction on `demo`.
    pub(crate) fn commit(
        &mut self,
        at: usize,
        txn: TransactionId,
        key: Option<IdempotencyKey>,
    ) -> Reply {
        self.query(at, "demo", self.commit_op(txn, key), Work::default())
    }

    pub(crate) fn config(&self, at: usize) -> &Arc<Configuration> {
        self.node(at).configuration().unwrap()
    }

    pub(crate) fn config_log(&self, at: usize) -> &Raft {
        self.node(at).configuration_log().unwrap()
    }

    pub(crate) fn status(&self, at: usize) -> quorate_node::Status {
        self.node(at).status(self.now)
    }

    pub(crate) fn shard(&self, at: usize, log: LogId) -> &quorate_node::shard::Shard {
        self.node(at).shard(log).unwrap()
    }

    pub(crate) fn leads(&self, at: usize, log: LogId) -> bool {
        self.node(at).shard(log).is_some_and(|shard| shard.log().is_leader())
    }

    /// The live generation of a copy, as recorded on disk.
    pub(crate) fn generation(&self, at: usize, log: LogId) -> Option<Generation> {
        self[at].disk.logs[&log].copy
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

/// A default cluster with the database `demo` and its table, and the log of its shard.
pub(crate) fn demo(count: usize) -> (World, LogId) {
    let world = with_database(count, &Defaults::default(), &Settings::default());
    let log = log(&world, 0, "demo");
    (world, log)
}

/// Three servers with `demo`: its log, its owner and another server.
pub(crate) fn owner_and_follower() -> (World, LogId, usize, usize) {
    let (world, log) = demo(3);
    let owner = owner(&world, log);
    (world, log, owner, (owner + 1) % 3)
}

/// Defaults under which the server `name` is a replica and all others are masters.
pub(crate) fn with_replica(name: &str) -> Defaults {
    let roles = [("*".to_owned(), Role::Master), (name.to_owned(), Role::Replica)];
    Defaults { roles: roles.into(), ..Defaults::default() }
}

#[track_caller]
pub(crate) fn assert_done(reply: &Reply) {
    assert!(is_success(reply), "{reply:?}");
}

#[track_caller]
pub(crate) fn began(reply: &Reply) -> TransactionId {
    let Reply::Began { transaction, .. } = reply else { panic!("{reply:?}") };
    *transaction
}

pub(crate) fn recover_and_start(world: &mut World, at: usize) {
    recover(world, at);
    world.start(at);
    world.converge(SECOND * 3, &[at]);
}

pub(crate) fn remove(name: &str) -> Command {
    Command::RemoveServer { server: name.to_owned() }
}

pub(crate) fn drop_database(name: &str) -> ConfigCommand {
    ConfigCommand::DropDatabase { name: name.to_owned() }
}

#[track_caller]
pub(crate) fn assert_dropped(world: &mut World, at: usize, name: &str) {
    assert!(matches!(change(world, at, drop_database(name)), CommandReply::Done { .. }));
}

/// Submits new rules for `demo` without waiting for the reply.
pub(crate) fn send_configure(
    world: &mut World,
    at: usize,
    settings: Settings,
    shards: BTreeMap<String, ShardRules>,
) {
    let (name, id) = ("demo".to_owned(), world.config(at).databases["demo"].id);
    let (rules, drop) = (Box::new(DatabaseRules { settings, shards }), BTreeSet::new());
    world.command(
        at,
        Command::Change(ConfigCommand::Configure { name, id, rules, drop, based_on: None }),
    );
}

#[track_caller]
pub(crate) fn insert_keys(world: &mut World, at: usize, keys: Range<i64>) {
    for key in keys {
        assert!(is_success(&write(world, at, insert(key))), "{key}");
    }
}

/// Opens a session on `demo` and returns the key for its first write.
pub(crate) fn open_session(world: &mut World, at: usize) -> IdempotencyKey {
    let reply = world.query(at, "demo", Op::OpenSession, Work::default());
    let Reply::Session { session } = reply else { panic!("{reply:?}") };
    let (cluster, log) = (world.node(at).cluster().unwrap(), log(world, at, "demo"));
    IdempotencyKey { cluster, log, session, sequence: 1, acknowledged: 0 }
}

/// Delivers a SQL request to `to` as if `from` had forwarded it. Returns the link used.
pub(crate) fn forward(
    world: &mut World,
    from: usize,
    to: usize,
    (log, transaction, op): (LogId, Work, Op),
    timeout_ms: u32,
) -> LinkId {
    let link = world.link_between(to, from).expect("the nodes are connected");
    let transaction = (*transaction).clone();
    let packet = Packet::Sql {
        id: 1,
        log,
        op,
        transaction,
        timeout_ms,
        caller: None,
        client: None,
        connection: None,
        may_relay: false,
    };
    world.input(
        to,
        Input::Cluster(ClusterInput::Packet { link, bytes: encode_packet(&packet).into() }),
    );
    link
}

/// Runs for `rounds` quarters of a second, restarting dissolved nodes after each.
pub(crate) fn run_merging(world: &mut World, rounds: u32) {
    for _ in 0..rounds {
        world.run(SECOND / 4);
        restart_dissolved(world);
    }
}

/// Whether `condition` holds within `rounds` quarters of a second, restarting dissolved nodes.
pub(crate) fn until_merged(
    world: &mut World,
    rounds: u32,
    condition: impl Fn(&World) -> bool,
) -> bool {
    (0..rounds).any(|_| {
        restart_dissolved(world);
        world.until(SECOND / 4, &condition)
    })
}

/// [`fill_with`] the default rules.
pub(crate) fn fill(world: &mut World, at: usize, name: &str, keys: Range<i64>) {
    fill_with(world, at, name, DatabaseRules::default(), keys);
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

/// One stopped, dynamic node on each of `hosts`.
pub(crate) fn on_hosts(hosts: &[u8]) -> World {
    let mut world = World::new();
    for (number, host) in hosts.iter().enumerate() {
        world.add(&format!("n{number}"), dynamic());
        world[number].config.addresses.node.set_ip([10, 0, 0, *host].into());
    }
    world
}

#[track_caller]
pub(crate) fn start_members(world: &mut World, nodes: &[usize], expected_members: &[usize]) {
    nodes.iter().for_each(|node| world.start(*node));
    world.converge(SECOND * 20, expected_members);
}

pub(crate) fn sql(text: &str, args: &[i64]) -> Work {
    let args: Vec<Value> = args.iter().map(|arg| Value::Integer(*arg)).collect();
    Work::new(vec![Statement::with(text, args)])
}

pub(crate) fn insert(key: i64) -> Work {
    sql("INSERT INTO t (k, v) VALUES (?, ?)", &[key, 1])
}

pub(crate) fn log(world: &World, at: usize, database: &str) -> LogId {
    world.config(at).databases[database].shards["main"].log
}

pub(crate) fn keys(world: &World, at: usize, log: LogId) -> Vec<i64> {
    world[at].engine(log).table("t").into_keys().collect()
}

pub(crate) fn online_count(world: &World, at: usize, database: &str) -> usize {
    let config = world.config(at);
    let copies = &config.databases[database].shards["main"].copies;
    copies.values().filter(|status| **status == CopyStatus::Online).count()
}

pub(crate) fn write(world: &mut World, at: usize, transaction: Work) -> Reply {
    world.query(at, "demo", Op::Write, transaction)
}

/// A write without effect. After it, a node that has forwarded it has a session.
pub(crate) fn empty_write() -> Work {
    sql("UPDATE t SET v = v + ? WHERE k = ?", &[0, -1])
}

pub(crate) fn select_all() -> Work {
    sql("SELECT k, v FROM t ORDER BY k", &[])
}

pub(crate) fn await_reply(world: &mut World, at: usize, id: CommandId) -> Reply {
    let replied = world.until(SECOND * 8, |w| w[at].sql_replies.contains_key(&id));
    assert!(replied, "no reply: {world:?}");
    world[at].sql_replies[&id].clone()
}

pub(crate) fn is_success(reply: &Reply) -> bool {
    matches!(reply, Reply::Done { .. })
}

pub(crate) fn create_demo(rules: DatabaseRules) -> ConfigCommand {
    let rules = Box::new(rules);
    ConfigCommand::CreateDatabase { name: "demo".to_owned(), id: DatabaseId(7), rules }
}

/// A cluster with the database `demo` and its table.
pub(crate) fn with_database(count: usize, defaults: &Defaults, settings: &Settings) -> World {
    let mut world = cluster(count, defaults);
    create_demo_with_table(&mut world, count - 1, settings);
    world
}

/// Creates the database `demo` through machine `at`, and then its table.
pub(crate) fn create_demo_with_table(world: &mut World, at: usize, settings: &Settings) {
    let create = create_demo(DatabaseRules { settings: settings.clone(), shards: BTreeMap::new() });
    world.call(at, SECOND * 3, Command::Change(create));
    assert_done(&write(world, 0, sql(TABLE, &[])));
}

pub(crate) fn owner(world: &World, log: LogId) -> usize {
    let owns = |n: &usize| {
        let node = world[*n].node.as_ref();
        node.and_then(|node| node.shard(log)).is_some_and(quorate_node::shard::Shard::is_owner)
    };
    (0..world.machines.len()).find(owns).expect("the shard has an owner")
}

pub(crate) fn places(names: &[&str]) -> Settings {
    let placements = names.iter().map(|name| PlacementRule::Server((*name).to_owned())).collect();
    Settings { placements, ..Settings::default() }
}

/// Reconfigures `demo` with these settings and waits for the change to be applied.
pub(crate) fn configure(world: &mut World, at: usize, settings: Settings) {
    let before = world.config(at).version;
    send_configure(world, at, settings, BTreeMap::new());
    world.wait(SECOND * 5, |w| w.config(at).version > before);
}

/// Three servers with a database of a few hundred chunks. Machine `at` is left stopped.
pub(crate) fn with_rows(rows: i64, at: usize) -> (World, LogId) {
    let mut world = demo(3).0;
    insert_keys(&mut world, 0, 0..rows);
    world.run(SECOND);
    let log = log(&world, 0, "demo");
    for machine in &mut world.machines {
        machine.config.shards.as_mut().unwrap().chunk_bytes = 4;
    }
    (0..3).for_each(|machine| world.kill(machine));
    (0..3).filter(|m| *m != at).for_each(|machine| world.start(machine));
    let other = (at + 1) % 3;
    world.wait(SECOND * 5, |w| online_count(w, other, "demo") >= 2);
    world.run(SECOND * 2);
    (world, log)
}

/// Three servers with all copies online, and 20 rows.
pub(crate) fn online_with_rows(settings: &Settings) -> (World, LogId) {
    let mut world = with_database(3, &Defaults::default(), settings);
    let log = log(&world, 0, "demo");
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 3);
    insert_keys(&mut world, 0, 0..20);
    (world, log)
}

#[track_caller]
pub(crate) fn assert_lost(reply: &Reply, cause: &str) {
    let Reply::Failed(RequestError::TransactionLost { reason }) = reply else {
        panic!("{reply:?}")
    };
    assert!(reason.to_string().contains(cause), "{reason}");
}

pub(crate) fn create(name: &str) -> Command {
    Command::Change(create_default_database(name, DatabaseId(1)))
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
        world[number].archive_directory(fresh);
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

pub(crate) fn any_has_stopped(world: &World, numbers: &[usize]) -> bool {
    numbers
        .iter()
        .any(|n| world[*n].events.contains(&Event::Cluster(ClusterEvent::State(State::Left))))
}

/// Makes a stopped machine a cluster of its own while it is cut off from all others, and stops it again.
pub(crate) fn recover(world: &mut World, number: usize) {
    let cut = world.cut.clone();
    (0..world.machines.len()).for_each(|other| world.cut(number, other));
    world.start(number);
    super::recovery::begin_recovery(world, number);
    assert_matches!(world[number].stopped, Some(StopReason::Recovered { .. }));
    world.cut = cut;
}

pub(crate) fn create_database(
    world: &mut World,
    at: usize,
    name: &str,
    id: u128,
    rules: DatabaseRules,
) -> CommandReply {
    let rules = Box::new(rules);
    let create = ConfigCommand::CreateDatabase { name: name.to_owned(), id: DatabaseId(id), rules };
    change(world, at, create)
}

pub(crate) fn change(world: &mut World, at: usize, command: ConfigCommand) -> CommandReply {
    world.call(at, SECOND * 6, Command::Change(command))
}

pub(crate) fn send_write(
    world: &mut World,
    at: usize,
    database: &str,
    shard: &str,
    text: &str,
    key: i64,
) -> CommandId {
    let args: &[i64] = if text.starts_with("INSERT") { &[key, 1] } else { &[] };
    world.submit(at, (database, Some(shard)), Op::Write, sql(text, args), SECOND * 5)
}

pub(crate) const INSERT: &str = "INSERT INTO t (k, v) VALUES (?, ?)";
pub(crate) const TABLE: &str = "CREATE TABLE t (k INTEGER PRIMARY KEY, v)";

pub(crate) fn insert_into(world: &mut World, at: usize, database: &str, key: i64) -> Reply {
    let id = send_write(world, at, database, "main", INSERT, key);
    await_reply(world, at, id)
}

/// Creates a database with one table per shard, and inserts `keys` into each.
pub(crate) fn fill_with(
    world: &mut World,
    at: usize,
    name: &str,
    rules: DatabaseRules,
    keys: Range<i64>,
) {
    let shards: Vec<String> = rules.shards.keys().cloned().chain(["main".to_owned()]).collect();
    let id = u128::from(name.as_bytes()[0]) << 64 | u128::try_from(at).unwrap();
    assert!(matches!(create_database(world, at, name, id, rules), CommandReply::Done { .. }));
    for shard in shards {
        let table = send_write(world, at, name, &shard, TABLE, 0);
        assert_done(&await_reply(world, at, table));
        for key in keys.clone() {
            let row = send_write(world, at, name, &shard, INSERT, key);
            assert_done(&await_reply(world, at, row));
        }
    }
}

pub(crate) fn shard_log(world: &World, at: usize, database: &str, shard: &str) -> Option<LogId> {
    let config = world[at].node.as_ref()?.configuration()?;
    Some(config.databases.get(database)?.shards.get(shard)?.log)
}

/// The keys in a machine's copy of a shard; `None` unless the copy is online.
pub(crate) fn online_keys(
    world: &World,
    at: usize,
    database: &str,
    shard: &str,
) -> Option<Vec<i64>> {
    let log = shard_log(world, at, database, shard)?;
    let node = world[at].node.as_ref()?;
    let copies = &node.configuration()?.databases[database].shards[shard].copies;
    if copies.get(&node.id()) != Some(&CopyStatus::Online) || !node.shard(log)?.is_open() {
        return None;
    }
    Some(world[at].engine(log).table("t").into_keys().collect())
}

/// Waits until every machine's copy of the shard holds exactly `keys`.
#[track_caller]
pub(crate) fn await_keys_everywhere(world: &mut World, database: &str, shard: &str, keys: &[i64]) {
    let count = world.machines.len();
    let complete = |w: &World| {
        (0..count).all(|at| online_keys(w, at, database, shard).as_deref() == Some(keys))
    };
    assert!(until_merged(world, 120, complete), "{database}/{shard}: {world:?}");
}

pub(crate) fn rows(keys: Range<i64>) -> Vec<i64> {
    keys.collect()
}

/// The command that compares the copies of `demo`.
pub(crate) fn compare_demo() -> Command {
    Command::Compare { database: "demo".to_owned(), shard: None, timeout: SECOND * 5 }
}

/// The command that restores `demo` from an upload.
pub(crate) fn restore_demo(upload: u64, timeout: Duration) -> Command {
    Command::Restore { database: "demo".to_owned(), shard: None, upload, timeout }
}

#[track_caller]
pub(crate) fn assert_restored(reply: &CommandReply) {
    assert_matches!(reply, CommandReply::Restored { .. });
}

/// Delivers a report to `to` as if `from` had sent it about its copy.
pub(crate) fn report_copy(
    world: &mut World,
    (from, to): (usize, usize),
    log: LogId,
    (state, applied): (CopyState, u64),
) {
    let link = world.link_between(to, from).expect("the nodes are connected");
    let report = CopyReport {
        applied: quorate_node::Index(applied),
        bytes: 0,
        state,
        trust: Default::default(),
    };
    let packet = Packet::Copies { cluster: world.config(to).cluster, copies: vec![(log, report)] };
    let bytes = encode_packet(&packet).into();
    world.input(to, Input::Cluster(ClusterInput::Packet { link, bytes }));
}
