//! Compatibility with earlier releases: their recorded files, and their real binaries.

mod fixtures;
mod record;
mod rolling;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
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

fn hash(file: &Path) -> blake3::Hash {
    blake3::hash(&fs::read(file).unwrap_or_else(|error| panic!("{}: {error}", file.display())))
}

/// The hash of each file under `directory`, apart from the lock file with its process id. No node may
/// be writing there, because its temporary files can vanish between listing and reading.
fn hashes(directory: &Path) -> BTreeMap<PathBuf, blake3::Hash> {
    let files = files_under(directory).into_iter().filter(|path| !path.ends_with("lock"));
    BTreeMap::from_iter(files.map(|path| (path.clone(), hash(&path))))
}

/// Checks that a node exits with `advice`, and does not change its directory.
fn assert_refused(node: &mut Node, advice: &str) {
    let before = hashes(&node.data);
    node.start();
    assert_ne!(node.exit_code(), 0);
    assert!(node.log().contains(advice), "{}", node.log());
    assert_eq!(hashes(&node.data), before);
}
