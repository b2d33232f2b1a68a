//! Merging two clusters that have the same group name.

use quorate_tests::{Lab, Node};

#[test]
fn two_empty_clusters_of_the_same_group_merge() {
    let lab = Lab::bridged(4);
    lab.partition(&[3, 4]);
    let mut nodes = lab.nodes(4);
    nodes.iter_mut().for_each(Node::start);
    let (one, other) = (lab.await_cluster(&nodes[..2]), lab.await_cluster(&nodes[2..]));
    assert_ne!(one.cluster, other.cluster);
    lab.heal();
    let merged = lab.await_cluster(&nodes);
    assert!(
        merged.cluster == one.cluster || merged.cluster == other.cluster,
        "one of the two cluster ids must survive"
    );
    let dissolved = if merged.cluster == one.cluster { &nodes[2..] } else { &nodes[..2] };
    for node in dissolved {
        let id = &merged.server(&node.name).expect("a server").id;
        let before = if merged.cluster == one.cluster { &other } else { &one };
        let former_id = &before.server(&node.name).expect("a server").id;
        assert_ne!(id, former_id, "a server of the dissolved cluster must get a new id");
        // On a busy machine, nodes that start together may each found a cluster and then merge, so
        // there can be archives of other identities.
        let archives = std::fs::read_dir(node.data.join("backup/clusters")).expect("the archives");
        let formats = archives.map(|it| {
            std::fs::read_to_string(it.expect("an archive").path().join("FORMAT")).expect("FORMAT")
        });
        let archived = formats.filter(|it| it.contains(&format!("node {former_id}")));
        assert_eq!(archived.count(), 1, "{}", node.log());
    }
}
