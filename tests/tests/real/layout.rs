//! The layout that servers push to their clients.

use std::collections::BTreeMap;

use quorate_tests::{Lab, Node, SETTLE_TIMEOUT, connect, eventually, url};
use serde_json::Value;

/// The owner of each database.
type Owners = BTreeMap<String, Option<String>>;

fn owners_in(layout: &Value) -> Owners {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let shards = layout["shards"].as_array().into_iter().flatten();
    shards.map(|it| (text(&it["database"]).expect("a name"), text(&it["owner"]))).collect()
}

/// The owners that a native client learns from `node` when it connects.
fn native_owners(lab: &Lab, node: &Node) -> Owners {
    let url = url([node], "").replace("demo", "db0");
    let layout = lab.run_async(1, async || connect(&url).await.layout());
    let shards = layout.shards.iter();
    shards.map(|it| (it.database.clone(), it.owner.map(|node| layout.name_of(node)))).collect()
}

#[test]
fn every_server_names_every_owner_after_a_drain() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(4);
    lab.start(&mut nodes);
    let databases = Vec::from_iter((0..8).map(|number| format!("db{number}")));
    for database in &databases {
        nodes[0].run_ok(&["db", "create", database, "--copies", "3"]);
    }
    let await_true_layouts = || {
        eventually("all servers name the owners", SETTLE_TIMEOUT, || {
            let mut real = Owners::new();
            for database in &databases {
                let (_, status) = nodes[0].get(&format!("/db/{database}"))?;
                let owner = status["shards"]["main"]["owner"].as_str().ok_or("no owner")?;
                real.insert(database.clone(), Some(owner.to_owned()));
            }
            for node in &nodes {
                let named = [
                    owners_in(&node.get("/layout")?.1),
                    owners_in(&node.events(1, || ())?[0].1),
                    native_owners(&lab, node),
                ];
                if named.iter().any(|it| *it != real) {
                    return Err(format!("{} names {named:?}, not {real:?}", node.name));
                }
            }
            Ok(())
        });
    };
    await_true_layouts();
    nodes[0].run_ok(&["server", "drain", "n4"]);
    await_true_layouts();
    nodes[0].run_ok(&["server", "drain", "n4", "--cancel"]);
    await_true_layouts();
}
