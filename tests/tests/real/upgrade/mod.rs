//! Compatibility with earlier releases: their recorded files, and their real binaries.

mod fixtures;
mod record;
mod rolling;

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use quorate_tests::{Node, files_under};
use serde_json::Value;

/// Sized for a busy machine.
const DEADLINE: Duration = Duration::from_secs(120);

/// Posts `body` once, or gets `path` if that is null. Any status but 200 is an error.
fn request(address: &str, authorization: &str, path: &str, body: &Value) -> Result<Value, String> {
    let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false);
    let agent = config.timeout_global(Some(DEADLINE)).build().new_agent();
    let url = format!("http://{address}{path}");
    let sent = match body {
        Value::Null => agent.get(url).header("authorization", authorization).call(),
        _ => agent.post(url).header("authorization", authorization).send_json(body),
    };
    let mut response = sent.map_err(|error| error.to_string())?;
    let json: Value = response.body_mut().read_json().map_err(|error| error.to_string())?;
    if response.status() == 200 { Ok(json) } else { Err(format!("{}: {json}", response.status())) }
}

/// Checks that a node exits with `advice`, and changes nothing but the process id in its lock file.
fn assert_refused(node: &mut Node, advice: &str) {
    let content = |node: &Node| {
        let files = files_under(&node.data).into_iter().filter(|path| !path.ends_with("lock"));
        BTreeMap::from_iter(files.map(|path| {
            let hash = blake3::hash(&fs::read(&path).expect("readable"));
            (path, hash)
        }))
    };
    let before = content(node);
    node.start();
    assert_ne!(node.exit_code(), 0);
    assert!(node.log().contains(advice), "{}", node.log());
    assert_eq!(content(node), before);
}
