//! Nodes in the test's own process. They use only the loopback interface.

use std::panic::Location;
use std::path::Path;
use std::time::Duration;

use quorate_service::client::Client;
use quorate_service::{Error, Listen, Node, Secret, Settings};
use tempfile::TempDir;
use tokio::time::timeout;

const WITHOUT_MULTICAST: &str = r#"<hazelcast xmlns="http://www.hazelcast.com/schema/config">
    <network><join><multicast enabled="false"/></join></network></hazelcast>"#;

#[track_caller]
fn in_time<T>(future: impl Future<Output = T>) -> impl Future<Output = T> {
    let (caller, limited) = (Location::caller(), timeout(Duration::from_secs(60), future));
    async move { limited.await.unwrap_or_else(|_| panic!("timed out at {caller}")) }
}

async fn count(client: &Client) -> i64 {
    client.fetch_one::<(i64,)>("SELECT count(*) FROM t", ()).await.expect("a count").0
}

/// The settings of a node that joins the node of the directory `first` if that runs, and opens no port for clients.
fn member(data: &Path, first: &Path) -> Settings {
    let mut settings = Settings::new(data);
    settings.password = Some(Secret::new("embedded".to_owned()));
    (settings.bind, settings.port) = (Some([127, 0, 0, 1].into()), Some(0));
    (settings.http, settings.client) = (Some(Listen::Off), Some(Listen::Off));
    let config = data.with_extension("xml");
    std::fs::write(&config, WITHOUT_MULTICAST).expect("a file");
    settings.config = Some(config);
    if let Ok(info) = std::fs::read(first.join("node.json")) {
        let info: serde_json::Value = serde_json::from_slice(&info).expect("JSON");
        settings.join = vec![info["address"].as_str().expect("an address").to_owned()];
    }
    settings.expect = Some(1);
    settings
}

#[tokio::test]
async fn standalone_nodes_share_nothing_and_are_reached_by_their_urls() {
    let start = || in_time(Node::start(Settings::standalone()));
    let (one, other) = tokio::try_join!(start(), start()).unwrap();
    let client = one.client("test").await.unwrap();
    client.execute("CREATE TABLE t AS SELECT 1 AS a", ()).await.unwrap();
    let remote = Client::connect(&one.url("test").unwrap()).await.unwrap();
    assert_eq!(count(&remote).await, 1);
    assert_eq!(remote.layout().servers.len(), 1);
    in_time(one.stop()).await.unwrap();

    let client = other.client("test").await.unwrap();
    let error = client.query("SELECT * FROM t", ()).await.unwrap_err();
    assert!(error.to_string().contains("no such table"), "{error}");
    let large: (Vec<u8>,) = client.fetch_one("SELECT ?", (vec![7_u8; 1_000_000],)).await.unwrap();
    assert_eq!(large.0, vec![7; 1_000_000]);
    in_time(other.stop()).await.unwrap();
    assert!(other.ready().await.is_err());
}

#[tokio::test]
async fn nodes_form_a_cluster_whose_clients_follow_a_stop_and_a_restart() {
    let root = TempDir::new().unwrap();
    let directories = ["a", "b", "c"].map(|name| root.path().join(name));
    let (mut nodes, mut clients) = (Vec::new(), Vec::new());
    for data in &directories {
        let node = Node::start(member(data, &directories[0])).await.unwrap();
        in_time(node.create_database("app")).await.unwrap();
        clients.push(node.client("app").await.unwrap().timeout(Duration::from_secs(60)));
        nodes.push(node);
    }
    clients[2].execute("CREATE TABLE t AS SELECT 1 AS a", ()).await.unwrap();
    let mut view = clients[1].watch();
    let copies = |view: &quorate_service::client::ClusterView| {
        view.layout.shards.first().map_or(0, |shard| shard.copies.len())
    };
    in_time(view.wait_for(|it| copies(it) == 3 && it.incomplete_copies.is_empty())).await.unwrap();

    in_time(nodes[0].stop()).await.unwrap();
    let mut transaction = clients[1].begin().await.unwrap();
    transaction.execute("INSERT INTO t VALUES (2)", ()).await.unwrap();
    transaction.commit().await.unwrap();
    in_time(view.wait_for(|it| it.layout.servers.iter().any(|server| !server.is_online)))
        .await
        .unwrap();

    nodes[0] = Node::start(member(&directories[0], &directories[1])).await.unwrap();
    in_time(nodes[0].ready()).await.unwrap();
    assert_eq!(count(&nodes[0].client("app").await.unwrap()).await, 2);
    for node in &nodes {
        in_time(node.stop()).await.unwrap();
    }
}

#[tokio::test]
async fn unusable_settings_are_refused_by_name() {
    let root = TempDir::new().unwrap();
    let data = root.path().join("data");
    let mut kept = Settings::standalone();
    kept.data = Some(data.clone());
    let node = in_time(Node::start(kept)).await.unwrap();
    let locked = Node::start(member(&data, root.path())).await.err();
    assert!(matches!(locked, Some(Error::Storage(_))), "{locked:?}");
    let invalid = node.create_database("no/name").await.unwrap_err();
    assert!(invalid.to_string().contains("no/name"), "{invalid}");

    let refusal = async |change: &dyn Fn(&mut Settings)| {
        let mut settings = Settings::standalone();
        change(&mut settings);
        match Node::start(settings).await {
            Err(Error::Settings(message)) => message,
            other => panic!("{:?}", other.err()),
        }
    };
    assert!(refusal(&|it| it.data = Some(data.clone())).await.contains("belongs to a node"));
    assert!(refusal(&|it| it.data = Some("".into())).await.contains("--data is empty"));
    assert!(refusal(&|it| it.join = vec!["127.0.0.1".to_owned()]).await.contains("--join"));
    assert!(refusal(&|it| it.default_database = Some("a/b".into())).await.contains("a/b"));
    assert!(refusal(&|it| it.max_result_size = 0).await.contains("--max-result-size"));
    assert!(refusal(&|it| it.sql_memory = Some(100)).await.contains("whole process"));
    assert!(refusal(&|it| it.tls_key = Some("key".into())).await.contains("--tls-cert"));
    let zero = refusal(&|it| it.timeouts.statement_timeout = Some(Duration::ZERO)).await;
    assert!(zero.contains("--statement-timeout"));
    in_time(node.stop()).await.unwrap();
    assert!(node.client("test").await.is_err_and(|it| it.to_string().contains("has stopped")));
}
