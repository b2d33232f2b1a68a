//! An HTTP client that keeps working across restarts of its node, for threads that send requests
//! while the test stops and starts the node.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use ureq::Agent;

use crate::http::{agent, decode_json};
use crate::net::Namespace;
use crate::node::Node;

/// An HTTP client for one node. It rereads the node's address and admin token for every request.
#[derive(Clone)]
pub struct HttpClient {
    data: PathBuf,
    namespace: Arc<Namespace>,
    agent: Agent,
}

impl HttpClient {
    /// Creates a client for whichever process uses the data directory of `node`, now or later.
    #[must_use]
    pub fn for_node(node: &Node) -> Self {
        let agent = agent(Duration::from_secs(15));
        Self { data: node.data.clone(), namespace: Arc::clone(&node.namespace), agent }
    }

    /// Posts JSON with the node's admin token. Returns the status code and the response body.
    ///
    /// # Errors
    /// If no complete response arrives. The request may still have been applied.
    pub fn post(&self, path: &str, body: &Value) -> Result<(u16, Value), String> {
        self.namespace.inside(|| self.send_post(path, body))
    }

    /// Runs `work` on a thread in the node's network namespace.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.namespace.inside(work)
    }

    fn send_post(&self, path: &str, body: &Value) -> Result<(u16, Value), String> {
        let read_file = |name: &str| {
            fs::read_to_string(self.data.join(name)).map_err(|error| format!("{name}: {error}"))
        };
        let node_info: Value =
            serde_json::from_str(&read_file("node.json")?).map_err(|e| e.to_string())?;
        let address = node_info["http"].as_str().ok_or("node.json has no HTTP address")?;
        let request = self.agent.post(format!("http://{address}{path}"));
        let request =
            request.header("authorization", format!("Bearer {}", read_file("admin.token")?.trim()));
        request.send_json(body).and_then(decode_json).map_err(|error| error.to_string())
    }
}
