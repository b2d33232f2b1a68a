//! The limits that all nodes of a process share. The first node sets them, so this test has a process
//! to itself.

use quorate_service::{Error, Node, Settings};

#[tokio::test]
async fn node_that_fails_to_start_sets_no_limit() {
    let mut failing = Settings::standalone();
    failing.sql_memory = Some(100);
    (failing.tls_cert, failing.tls_key) = (Some("missing".into()), Some("missing".into()));
    let error = Node::start(failing).await.err();
    assert!(matches!(&error, Some(Error::Settings(it)) if it.contains("--tls-cert")), "{error:?}");
    Node::start(Settings::standalone()).await.unwrap().stop().await.unwrap();
}
