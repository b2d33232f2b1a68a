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
        assert_ne!(
            Some(id),
            before.server(&node.name).map(|s| &s.id),
            "a server of the dissolved cluster must get a new id"
        );
        let archived = std::fs::read_dir(node.data.join("backup/clusters"))
            .expect("the old state is archived");
        assert_eq!(archived.count(), 1);
    }
}
