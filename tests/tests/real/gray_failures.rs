//! Servers that are slow, hang or run short of memory, but do not stop.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_tests::faults::{Fault, FaultyCluster, Role, Write, owner_name};
use quorate_tests::{Lab, Node, await_rows, eventually, holds_for, under_load, with_database_on};
use serde_json::json;

const DEADLINE: Duration = Duration::from_secs(120);
/// Longer than the first probation, and than the time after which a silent link is closed.
const STEADY_TIME: Duration = Duration::from_secs(8);

/// Checks that `node` names `victim` in a condition whose message has one of `causes`.
fn check_named(node: &Node, victim: &str, causes: &[&str]) -> Result<(), String> {
    let conditions = node.get("/status")?.1["conditions"].take();
    let is_named = conditions.as_array().into_iter().flatten().any(|condition| {
        let text = condition.to_string();
        condition["server"] == victim && causes.iter().any(|cause| text.contains(cause))
    });
    if is_named { Ok(()) } else { Err(format!("{}: {conditions}", node.name)) }
}

/// Checks that every write has succeeded, and was applied once.
fn check_all_applied(cluster: &FaultyCluster, clients: &[Vec<Write>]) {
    let writes = || clients.iter().flatten();
    assert_eq!(writes().filter_map(|it| it.error.as_ref()).collect::<Vec<_>>(), [""; 0]);
    cluster.await_rows(writes().count());
}

/// Checks that the victim is named and holds no role, that no client sees an error, and that it
/// returns to service.
fn check_fault(fault: Fault, role: Role, causes: &[&str]) {
    let cluster = FaultyCluster::start(fault, role);
    let victim = cluster.victim();
    let is_avoided = || {
        if fault == Fault::LargePacketsDropped {
            check_named(victim, &victim.name, causes)?;
        }
        cluster.healthy().try_for_each(|node| {
            check_named(node, &victim.name, causes)?;
            // There may be an election between the other two on a busy machine.
            let leaders =
                [owner_name(node).ok(), node.view()?.coordinator_name().map(str::to_owned)];
            match leaders.contains(&Some(victim.name.clone())) {
                true => Err(format!("{}: the owner and coordinator are {leaders:?}", node.name)),
                false => Ok(()),
            }
        })
    };
    let clients = cluster.write_while(|| {
        cluster.with_fault(|| {
            eventually("the server is avoided", DEADLINE, is_avoided);
            holds_for("the server is avoided", STEADY_TIME, is_avoided);
        });
    });
    check_all_applied(&cluster, &clients);
    assert!(role != Role::Owner || !cluster.takeovers().is_empty(), "a change of owner is logged");
    eventually("the server returns to service", DEADLINE, || match victim.get("/readyz")? {
        (200, _) => Ok(()),
        (_, body) => Err(body.to_string()),
    });
}

const DISK: &[&str] = &["its disk is slow or hangs"];
const NETWORK: &[&str] = &["it answers its peers late"];

#[test]
fn owner_with_a_slow_disk_is_replaced() {
    check_fault(Fault::SlowDisk, Role::Owner, DISK);
}

#[test]
fn coordinator_with_a_slow_disk_is_replaced() {
    check_fault(Fault::SlowDisk, Role::Coordinator, DISK);
}

#[test]
fn owner_whose_copies_are_slow_is_replaced() {
    check_fault(Fault::SlowCopies, Role::Owner, DISK);
}

#[test]
fn owner_whose_copies_hang_is_replaced() {
    check_fault(Fault::HungCopies, Role::Owner, DISK);
}

#[test]
fn owner_whose_reads_hang_is_replaced() {
    check_fault(Fault::HungReads, Role::Owner, DISK);
}

#[test]
fn server_that_keeps_crashing_is_named() {
    let lab = Lab::loopback();
    let mut nodes = with_database_on(&lab, lab.nodes(3));
    eventually("the server is named", DEADLINE, || {
        nodes[2].kill();
        nodes[2].start();
        lab.await_cluster(&nodes);
        check_named(&nodes[0], &nodes[2].name, &["server_unhealthy"])
    });
}

#[test]
fn owner_whose_directory_hangs_is_replaced() {
    check_fault(Fault::HungDirectory, Role::Owner, DISK);
}

#[test]
fn owner_that_is_mostly_paused_is_replaced() {
    // On a busy machine, it may get no processor at all between its pauses.
    check_fault(Fault::Paused, Role::Owner, &["server_unhealthy", "server_away"]);
}

#[test]
fn owner_whose_large_packets_are_dropped_is_replaced() {
    check_fault(Fault::LargePacketsDroppedOutbound, Role::Owner, NETWORK);
}

#[test]
fn follower_behind_a_small_mtu_is_named_by_every_node() {
    check_fault(Fault::LargePacketsDropped, Role::Follower, NETWORK);
}

#[test]
fn server_that_cannot_reach_the_owner_still_serves_writes() {
    let cluster = FaultyCluster::start(Fault::OneLinkCut, Role::Owner);
    let victim = cluster.victim();
    let is_noticed = || {
        let is_noticed_by = |node| check_named(node, &victim.name, &["server_unreachable"]).is_ok();
        cluster.healthy().any(is_noticed_by).then_some(()).ok_or("no condition".to_owned())
    };
    let clients = cluster.write_while(|| {
        cluster.with_fault(|| {
            eventually("the cut is noticed", DEADLINE, is_noticed);
            holds_for("the cut is noticed", STEADY_TIME, is_noticed);
        });
    });
    check_all_applied(&cluster, &clients);
}

/// A memory cgroup, which is removed when dropped.
struct Cgroup(PathBuf);

impl Cgroup {
    fn new(name: &str, bytes: u64) -> Self {
        let own = fs::read_to_string("/proc/self/cgroup").expect("the groups of this process");
        // In v2, a group with processes cannot limit its children.
        let (parent, file) = match own.lines().find_map(|line| line.split_once(":memory:/")) {
            Some((_, group)) => {
                (Path::new("/sys/fs/cgroup/memory").join(group), "memory.limit_in_bytes")
            }
            None => (PathBuf::from("/sys/fs/cgroup"), "memory.max"),
        };
        let group = Self(parent.join(format!("qrt-{}-{name}", std::process::id())));
        fs::create_dir(&group.0).expect("this test creates a cgroup: run it as root");
        fs::write(group.0.join(file), bytes.to_string()).expect("the limit is set");
        group
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

#[test]
fn nodes_in_small_containers_answer_busy_instead_of_being_killed() {
    const CLIENTS: usize = 40;
    // `ip netns exec` would hide the cgroups from the nodes.
    let lab = Lab::unprivileged();
    let groups = ["n1", "n2", "n3"].map(|name| Cgroup::new(name, 128 << 20));
    let mut nodes = lab.nodes(3);
    let seeds =
        nodes.iter().flat_map(|node| &node.flags).filter_map(|it| it.strip_prefix("--port="));
    let seeds = seeds.map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
    for (node, group) in nodes.iter_mut().zip(&groups) {
        let enter = format!("echo $$ > {}/cgroup.procs && exec \"$@\"", group.0.display());
        node.launcher.extend(["sh", "-c", &enter, "sh"].map(str::to_owned));
        node.flags.push(format!("--join={seeds}"));
    }
    let mut nodes = with_database_on(&lab, nodes);
    let write = |client: usize, _: quorate_tests::Running<'_>| {
        let args = json!([client, "x".repeat(2_000_000)]);
        let body = json!({ "sql": "INSERT OR REPLACE INTO t VALUES (?, 0, ?)", "args": args });
        eventually("the write is accepted", 2 * DEADLINE, || {
            match nodes[client % 3].post("/db/demo/execute", &body) {
                Ok((200, _)) => Ok(()),
                refused => {
                    std::thread::sleep(Duration::from_millis(500));
                    Err(format!("{refused:?}"))
                }
            }
        });
    };
    under_load(CLIENTS, write, || ());
    assert!(nodes.iter_mut().all(Node::is_running));
    await_rows(&nodes, "demo", "SELECT count(*) FROM t", &json!([[CLIENTS]]), DEADLINE);

    let read = |client: usize, _: quorate_tests::Running<'_>| {
        let body = json!({ "sql": "SELECT * FROM t LIMIT 2" });
        eventually("the read is accepted", 2 * DEADLINE, || {
            match nodes[client % 3].post("/db/demo/query", &body) {
                Ok((200, _)) => Ok(()),
                Ok(refused) => Err(format!("{refused:?}")),
                Err(error) => panic!("{error}"),
            }
        });
    };
    under_load(CLIENTS, read, || ());
    assert!(nodes.iter_mut().all(Node::is_running));
}
