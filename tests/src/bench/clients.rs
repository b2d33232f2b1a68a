//! `bench clients`: how native clients of a three-node cluster experience changes and failures.

use std::thread;
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all, try_join_all};
use quorate_client::{Client, ClusterView};
use quorate_tests::{Lab, Node};

use crate::cluster::Quorate;
use crate::report::{Samples, ms};
use crate::writers::{Http, Writer};
use crate::{block_on, report, writers};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Number of clients that watch the layout
    #[arg(long, default_value_t = 1000)]
    listeners: usize,
    /// Number of repetitions of each measurement
    #[arg(long, default_value_t = 5)]
    rounds: usize,
}

/// The node that fails.
#[derive(Clone, Copy)]
enum Victim {
    Owner,
    /// The owner stops responding, as after a power failure.
    FrozenOwner,
    /// The node that the first client is connected to.
    Connected,
}

pub(crate) fn run(lab: &Lab, options: &Options) {
    let mut cluster = Quorate::start(lab);
    cluster.nodes[0].run_ok(&["user", "add", "app", "--role", "admin"]);
    let token = cluster.nodes[0].run_ok(&["user", "token", "add", "app"]).trim().to_owned();
    let url = |hosts: &str| format!("quorate://{hosts}/bench?token={token}&timeout-ms=60000");
    let hosts = Vec::from_iter(cluster.nodes.iter().map(|node| node.client().expect("address")));

    report::header();
    let listeners = connect(hosts.iter().cycle().take(options.listeners).map(|host| url(host)));
    propagation(&cluster.nodes, listeners, options.rounds);
    let url = url(&hosts.join(","));
    // By default, writes would not pass through the client's node.
    let sticky = format!("{url}&strategy=sticky");
    for (label, victim, url) in [
        ("longest write after kill -9 of the owner", Victim::Owner, &url),
        ("longest write after a freeze of the owner", Victim::FrozenOwner, &url),
        ("longest write after kill -9 of the client's node", Victim::Connected, &sticky),
    ] {
        let stalls = (0..options.rounds).map(|_| stall_ms(lab, &mut cluster.nodes, url, victim));
        report::row(label, stalls, "ms", "");
    }
}

fn connect(urls: impl IntoIterator<Item = String>) -> Vec<Client> {
    let clients = urls.into_iter().map(async |url| Client::connect(&url).await);
    block_on(try_join_all(clients)).expect("connect")
}

/// Creates a database through each node in turn, and times its arrival at every listener from the
/// start of the request.
fn propagation(nodes: &[Node], listeners: Vec<Client>, rounds: usize) {
    let round = |round: usize| {
        let name = format!("new{round}");
        let mut admin = Http::to_node(&nodes[round % nodes.len()]).expect("connect");
        block_on(async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let start = Instant::now();
            let arrivals = join_all(listeners.iter().map(async |client| {
                let has =
                    |view: &ClusterView| view.layout.shards.iter().any(|s| s.database == name);
                client.watch().wait_for(has).await.expect("the client is running");
                ms(start.elapsed())
            }));
            Samples::from_iter(join(admin.create_database(&name), arrivals).await.1)
        })
    };
    let arrivals: Vec<Samples> = (1..=rounds).map(round).collect();
    let label = format!("a change reaches all {} clients", listeners.len());
    report::row(&label, arrivals.iter().map(Samples::max), "ms", "< 100");
    let rate = |ms: &Samples| ms.count() * 1e3 / (ms.max() - ms.min()).max(1e-3);
    report::row("layouts delivered", arrivals.iter().map(rate), "/s", "");
}

/// Kills or freezes a node while eight clients write, and returns the longest write latency.
fn stall_ms(lab: &Lab, nodes: &mut [Node], url: &str, victim: Victim) -> f64 {
    let clients = connect(vec![url.to_owned(); 8]);
    // A client may move to another node on its first write.
    block_on(Writer::Native(clients[0].clone()).write()).expect("write");
    let layout = clients[0].layout();
    let id = match victim {
        Victim::Owner | Victim::FrozenOwner => {
            layout.shard("bench", None).and_then(|shard| shard.owner)
        }
        Victim::Connected => clients[0].view().current_server,
    };
    let name = layout.name_of(id.expect("the client knows the node"));
    let node = nodes.iter_mut().find(|node| node.name == name).expect("a cluster member");
    let writers = clients.into_iter().map(Writer::Native).collect();
    let stats = thread::scope(|scope| {
        scope.spawn(|| {
            thread::sleep(Duration::from_secs(1));
            if matches!(victim, Victim::FrozenOwner) { node.freeze() } else { node.kill() }
        });
        writers::run_for(writers, Duration::from_secs(4))
    });
    assert_eq!(stats.rejected, 0, "failover must be invisible to the application");
    if matches!(victim, Victim::FrozenOwner) {
        node.thaw()
    } else {
        node.start()
    }
    lab.await_cluster(&*nodes);
    thread::sleep(Duration::from_secs(6));
    stats.latency_ms.max()
}
