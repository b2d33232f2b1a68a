//! Tests of the runtime with real loopback sockets, directories and time.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use quorate_node::ClusterError;
use quorate_node::configuration::ConfigCommand;
use quorate_node::shard::ShardLimits;
use quorate_node::sql::{
    Consistency, Op, Request, Statement, Statements, TransactionKey, TransactionMode,
};
use quorate_node::{
    Command, CommandError, CommandReply, ConfigVersion, DatabaseId, NodeConfig, State, Status,
    StopReason,
};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::*;
use quorate_log_store::{DataDir, StoreError};
use quorate_net::{Credentials, NetConfig};

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

fn setup(seeds: Vec<SocketAddr>) -> RuntimeConfig {
    let mut net = NetConfig::new(Credentials::derive("runtime tests", "secret", None));
    net.bind = IpAddr::V4(Ipv4Addr::LOCALHOST);
    net.port = 0;
    net.multicast = None;
    let mut node = NodeConfig::loopback("runtime tests", 0);
    node.multicast = false;
    node.timings.bootstrap_wait = Duration::from_millis(if seeds.is_empty() { 0 } else { 5_000 });
    node.seeds = seeds;
    RuntimeConfig {
        node,
        net,
        discovery: Default::default(),
        http: None,
        client: None,
        certificate: None,
        result_bytes_max: RESULT_BYTES_DEFAULT,
        backup: None,
        local_reads: Vec::new(),
    }
}

struct Running {
    handle: Handle,
    address: SocketAddr,
    task: JoinHandle<RunOutcome>,
}

fn start(setup: RuntimeConfig, dir: &TempDir) -> Running {
    let dir = DataDir::lock(dir.path()).unwrap();
    let runtime = Runtime::open(setup, dir).expect("the runtime opens");
    let address = runtime.address();
    let (handle, mut inbox) = channel();
    let task = tokio::spawn(async move {
        let outcome = runtime.run(&mut inbox).await;
        inbox.close(outcome.reason.clone());
        outcome
    });
    Running { handle, address, task }
}

async fn wait_for(handle: &Handle, description: &str, test: impl Fn(&Status) -> bool) -> Status {
    let waiting = async {
        loop {
            let status = handle.status().await.expect("the node is running");
            if test(&status) {
                return status;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TEST_TIMEOUT, waiting).await.unwrap_or_else(|_| panic!("{description}"))
}

#[tokio::test]
async fn single_node_bootstraps_serves_and_returns_its_locked_directory() {
    let scratch = TempDir::new().unwrap();
    let node = start(setup(vec![]), &scratch);
    let coordinates = |s: &Status| s.state == State::Member && s.coordinator == Some(s.node);
    let status = wait_for(&node.handle, "the node becomes coordinator", coordinates).await;
    let server = status.configuration.and_then(|c| c.servers.get(&status.node).cloned());
    assert_eq!(server.unwrap().addresses.node, node.address, "the bound port is advertised");
    let layout = node.handle.layout();
    assert_eq!(layout.coordinator, Some(status.node));
    assert_eq!(layout.configuration.map(|c| c.version), Some(ConfigVersion(1)));

    let unknown = Command::RemoveServer { server: "nobody".to_owned() };
    let reply = timeout(TEST_TIMEOUT, node.handle.command(unknown)).await.unwrap().unwrap();
    assert!(
        matches!(reply, CommandReply::Failed(CommandError::Cluster(ClusterError::Refused(_)))),
        "{reply:?}"
    );

    // The reply may be lost during shutdown, but the node still stops.
    let _ = node.handle.command(Command::Stop).await;
    let outcome = timeout(TEST_TIMEOUT, node.task).await.unwrap().unwrap();
    assert_eq!(node.handle.stopped().await, Some(outcome.reason));
    assert!(node.handle.status().await.is_err(), "the node has stopped");
    let other = DataDir::lock(scratch.path());
    assert!(matches!(other, Err(StoreError::Locked { .. })), "{other:?}");
    drop(outcome.dir);
    DataDir::lock(scratch.path()).expect("the lock is released on drop");
}

#[tokio::test]
async fn second_node_joins_by_member_list_and_is_marked_away_when_it_stops() {
    let scratch = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    let first = start(setup(vec![]), &scratch[0]);
    wait_for(&first.handle, "the first node bootstraps", |s| s.state == State::Member).await;
    let mut changes = first.handle.changes();
    let second = start(setup(vec![first.address]), &scratch[1]);
    let both = |s: &Status| s.configuration.as_ref().is_some_and(|c| c.servers.len() == 2);
    let joined = wait_for(&second.handle, "the second node joins", both).await;
    wait_for(&first.handle, "the first node sees the second", both).await;
    let notified = timeout(TEST_TIMEOUT, async {
        loop {
            let layout = changes.recv().await.unwrap();
            if layout.configuration.is_some_and(|c| c.servers.contains_key(&joined.node)) {
                return;
            }
        }
    });
    notified.await.expect("subscribers are notified");

    let _ = second.handle.command(Command::Stop).await;
    let outcome = timeout(TEST_TIMEOUT, second.task).await.unwrap().unwrap();
    assert_eq!(outcome.reason, StopReason::Left);
    wait_for(&first.handle, "the first node marks the second as away", |s| {
        use quorate_node::configuration::ServerStatus::Away;
        let server = s.configuration.as_ref().and_then(|c| c.servers.get(&joined.node));
        server.is_some_and(|s| s.status == Away)
    })
    .await;
    drop(first.task);
}

fn sql(op: Op, text: &str) -> Request {
    let transaction = Statements::new(vec![Statement::new(text)]);
    let database = "demo".to_owned();
    Request { database, shard: None, transaction, op, timeout: TEST_TIMEOUT }
}

/// Starts a single node with a table in the database `demo`. No statement or transaction times out
/// while a test lasts.
async fn with_table() -> (TempDir, Running) {
    let scratch = TempDir::new().unwrap();
    let mut setup = setup(vec![]);
    let interactive_idle_timeout = Duration::from_secs(3600);
    setup.node.shards = Some(ShardLimits { interactive_idle_timeout, ..ShardLimits::default() });
    let node = start(setup, &scratch);
    wait_for(&node.handle, "the node becomes coordinator", |s| s.coordinator == Some(s.node)).await;
    let create = quorate_node::configuration::create_default_database("demo", DatabaseId(7));
    let reply = node.handle.command(Command::Change(create)).await.unwrap();
    assert!(matches!(reply, CommandReply::Done { .. }), "{reply:?}");
    let table = node.handle.sql(sql(Op::Write, "CREATE TABLE t (k)")).await.unwrap().reply;
    assert!(matches!(table, quorate_node::sql::Reply::Done { .. }), "{table:?}");
    (scratch, node)
}

/// A transaction whose caller is gone would block all other writes until it timed out.
#[tokio::test]
async fn abandoned_transactions_do_not_block_writes() {
    let (_scratch, node) = with_table().await;
    let begin = |key| sql(Op::Begin(TransactionKey(key), TransactionMode::Immediate), "");
    let begin = |key| Request { transaction: Statements::default(), ..begin(key) };
    let first = node.handle.sql(begin(0)).await.unwrap().reply;
    let quorate_node::sql::Reply::Began { transaction, .. } = first else { panic!("{first:?}") };
    for key in 1..=5 {
        // These wait behind the first transaction until their callers time out.
        assert!(timeout(Duration::from_millis(20), node.handle.sql(begin(key))).await.is_err());
        node.handle.sql(sql(Op::Abandon(TransactionKey(key)), "")).await.unwrap();
    }
    node.handle.sql(sql(Op::Rollback(transaction), "")).await.unwrap();
    let insert = sql(Op::Write, "INSERT INTO t VALUES (1)");
    let reply = node.handle.sql(insert).await.unwrap().reply;
    assert!(matches!(reply, quorate_node::sql::Reply::Done { .. }), "{reply:?}");
    let _ = node.handle.command(Command::Stop).await;
    timeout(TEST_TIMEOUT, node.task).await.unwrap().unwrap();
}

#[tokio::test]
async fn dropping_a_database_interrupts_long_statements() {
    let (scratch, node) = with_table().await;
    let endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) \
                   SELECT count(*) FROM n";
    for kind in [Op::Write, Op::Read(Consistency::Local)] {
        let request = Request { timeout: Duration::from_secs(3600), ..sql(kind, endless) };
        let handle = node.handle.clone();
        tokio::spawn(async move { handle.sql(request).await });
    }
    sleep(Duration::from_millis(300)).await;

    let drop = ConfigCommand::DropDatabase { name: "demo".to_owned() };
    let reply = timeout(TEST_TIMEOUT, node.handle.command(Command::Change(drop))).await;
    let reply = reply.expect("the node responds").unwrap();
    assert!(matches!(reply, CommandReply::Done { .. }), "{reply:?}");
    node.handle.status().await.unwrap();
    // The files are archived once the engine threads have exited.
    let (shards, backups) = (scratch.path().join("shards"), "backup/databases/demo");
    let archived = async {
        while std::fs::read_dir(&shards).unwrap().next().is_some() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TEST_TIMEOUT, archived).await.expect("the files are archived");
    assert_eq!(std::fs::read_dir(scratch.path().join(backups)).unwrap().count(), 1);
    let _ = node.handle.command(Command::Stop).await;
    timeout(TEST_TIMEOUT, node.task).await.unwrap().unwrap();
}
