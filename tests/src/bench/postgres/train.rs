//! `bench train`: the workload from which `packaging/release.sh` records its profile.

use std::time::Duration;

use quorate_tests::Lab;

use super::quorate::Cluster;
use super::workload::Workload;
use super::{Load, Variant};

pub(crate) fn run(lab: &Lab) {
    use Workload::{Batch, Children, Insert, Interactive, Read};
    let cluster = Cluster::start(lab, lab.nodes(3), false);
    for (variant, clients, seconds) in [
        (Variant::Owner, 16, 6),
        (Variant::Owner, 1, 1),
        (Variant::Concurrent, 16, 1),
        (Variant::NonOwner, 16, 3),
        (Variant::Proxy, 16, 2),
    ] {
        let load = Load {
            warm_up: Duration::ZERO,
            duration: Duration::from_secs(seconds),
            clients,
            client_delay: Duration::from_millis(1),
        };
        for workload in [Read, Insert, Batch, Interactive, Children] {
            let operations = cluster.run(variant, workload, load).acknowledged;
            println!("{:<30} {operations:>8} operations", workload.label());
        }
    }
    // A process that is killed writes no profile.
    cluster.stop();
}
