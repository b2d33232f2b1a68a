//! `bench writes`: single-row inserts into a three-node cluster.

use std::time::Duration;

use quorate_io::client::Client;
use quorate_tests::{Lab, Node, Proxy};

use crate::clusters::{Cluster as _, Quorate};
use crate::writers::{Http, Stats, Writer, admin_token};
use crate::{Load, block_on, writers};

/// A measurement is repeated if the owner changes while it runs.
const ATTEMPTS_MAX: usize = 5;

/// How writes reach the shard's owner.
#[derive(Clone, Copy)]
enum Route {
    Owner,
    Follower,
    /// All writers share one native client.
    Native,
    Proxy,
}

pub(crate) fn run(lab: &Lab, load: &Load) {
    let mut cluster = Quorate::start(lab);
    println!("{:69} {:^31} {:^23}", "", "CPU µs per write", "sleeps per write");
    println!(
        "route             writers inserts/s  p50 ms  p99 ms rows/entry rejected \
         {0:>7} {1:>7} {1:>7} {2:>7} {0:>7} {1:>7} {1:>7}",
        "owner", "other", "client"
    );
    for (name, route) in [
        ("HTTP to owner", Route::Owner),
        ("HTTP to follower", Route::Follower),
        ("native client", Route::Native),
        ("HTTP to proxy", Route::Proxy),
    ] {
        for &count in &load.writers {
            let stats = (0..ATTEMPTS_MAX).find_map(|_| {
                let owner = cluster.leader();
                cluster.nodes.rotate_left(owner);
                let stats = measure(lab, &cluster.nodes, route, count, load.duration);
                (cluster.leader() == 0).then_some(stats)
            });
            print!("{name:<17} {count:>7}");
            match stats {
                Some(stats) => print_stats(&stats),
                None => println!(" not measured: the owner changed {ATTEMPTS_MAX} times"),
            }
        }
    }
}

/// Runs `count` writers. The first of `nodes` is the owner.
fn measure(lab: &Lab, nodes: &[Node], route: Route, count: usize, duration: Duration) -> Stats {
    let url = format!("quorate://{}", nodes[0].client().expect("client address"));
    let token = admin_token(&nodes[0]);
    let http = |connect: &dyn Fn() -> Result<Http, writers::Error>| {
        (0..count).map(|_| Writer::Http(connect().expect("connect"))).collect()
    };
    let proxy;
    let writers = match route {
        Route::Owner => http(&|| Http::to_node(&nodes[0])),
        Route::Follower => http(&|| Http::to_node(&nodes[1])),
        Route::Native => {
            let client = block_on(Client::connect(&format!("{url}/bench?token={token}")));
            let client = client.expect("connect");
            (0..count).map(|_| Writer::Native(client.clone())).collect()
        }
        Route::Proxy => {
            proxy = Proxy::start(lab, "proxy", &["--to", &url]);
            http(&|| Http::connect(&proxy.address, &token))
        }
    };
    writers::run_for(writers, duration, &Vec::from_iter(nodes.iter().map(Node::id)))
}

fn print_stats(stats: &Stats) {
    let Stats { latency_ms, entries, rejected, servers, .. } = stats;
    let (rate, p50, p99) = (stats.rate(), latency_ms.median(), latency_ms.percentile(99));
    let rows = latency_ms.count() / *entries as f64;
    print!(" {rate:>9.0} {p50:>7.2} {p99:>7.2} {rows:>10.1} {rejected:>8}");
    for us in servers.cpu_us.iter().chain([&stats.client_cpu_us]) {
        print!(" {:>7.1}", stats.per_write(*us));
    }
    for sleeps in &servers.sleeps {
        print!(" {:>7.2}", stats.per_write(*sleeps));
    }
    println!();
}
