//! Forms of hazelcast.xml that occur in real installations.

use quorate_tests::{Lab, Node};

use super::support::launcher;

fn start(lab: &Lab, name: &str, host: usize, content: &str) -> Node {
    let file = lab.file(&format!("{name}.xml"), &format!("<hazelcast>{content}</hazelcast>"));
    let mut node = lab.named(name, host);
    node.flags = vec!["--config".to_owned(), file];
    node.launcher = launcher(lab, &["AWS_EC2_METADATA_DISABLED=true".to_owned()]);
    node.start();
    node
}

#[test]
fn interfaces_may_name_the_loopback_address() {
    let list = "<tcp-ip enabled='true'><member>127.0.0.1:2434</member></tcp-ip>";
    for (pattern, join) in [("127.0.0.1", list), ("127.0.0.*", "<multicast enabled='true'/>")] {
        let lab = Lab::bridged(1);
        let content = format!(
            "<network><join>{join}</join>\
             <interfaces enabled='true'><interface>{pattern}</interface></interfaces></network>"
        );
        let nodes = ["a", "b"].map(|name| start(&lab, name, 1, &content));
        let view = lab.await_cluster(&nodes);
        assert!(view.servers.iter().all(|server| server.address.starts_with("127.0.0.1:")));
        assert!(lab.inside(1, || std::net::TcpStream::connect("10.77.0.1:2434")).is_err());
    }
}

#[test]
fn a_file_without_join_uses_multicast() {
    let lab = Lab::bridged(2);
    let group = "<group><name>orientdb</name><password>orientdb</password></group>";
    let multicast = "<network><join><multicast enabled='true'>\
        <multicast-group>235.1.1.1</multicast-group><multicast-port>2434</multicast-port>\
        </multicast></join></network>";
    lab.await_cluster(&[start(&lab, "a", 1, group), start(&lab, "b", 2, group)]);
    lab.await_cluster(&[start(&lab, "e", 1, ""), start(&lab, "f", 2, multicast)]);
    let encryption = "<network><symmetric-encryption enabled='true'/></network>";
    lab.await_cluster(&[start(&lab, "c", 1, encryption), start(&lab, "d", 2, encryption)]);
}

#[test]
fn cluster_name_and_auto_detection_of_hazelcast_5_are_honoured() {
    let lab = Lab::bridged(3);
    let content = |name| {
        format!(
            "<cluster-name>{name}</cluster-name><network><join><auto-detection enabled='true'/>\
             <multicast enabled='false'/><tcp-ip enabled='false'/></join></network>"
        )
    };
    let shop = [start(&lab, "a", 1, &content("shop")), start(&lab, "b", 2, &content("shop"))];
    let other = start(&lab, "c", 3, &content("other"));
    assert_ne!(lab.await_cluster(&shop).cluster, lab.await_cluster([&other]).cluster);
    assert_eq!(shop[0].get("/status").unwrap().1["group"], "shop");
}
