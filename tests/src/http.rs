//! Requests to a node's HTTP API. They fail if the node is not running or does not respond.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::{Value, json};

use crate::node::{Node, PROCESS_TIMEOUT};
use crate::view::View;

/// The read timeout for a node's response.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

impl Node {
    /// Fetches and parses `/status`.
    pub fn view(&self) -> Result<View, String> {
        serde_json::from_value(self.get("/status")?.1).map_err(|e| format!("{}: {e}", self.name))
    }

    /// Sends `GET path` with the admin token. Returns the status code and the JSON body.
    pub fn get(&self, path: &str) -> Result<(u16, Value), String> {
        let url = format!("http://{}{path}", self.http()?);
        let request = agent(RESPONSE_TIMEOUT).get(&url);
        let request = request.header("authorization", format!("Bearer {}", self.admin_token()));
        let response = self.namespace.inside(|| request.call().and_then(decode_json));
        response.map_err(|error| self.error_with_name(&format!("{url}: {error}")))
    }

    /// Reads the first `count` server-sent events from `/events` as (id, data) pairs. Calls
    /// `after_first` after the first event.
    pub fn events(
        &self,
        count: usize,
        after_first: impl FnOnce() + Send,
    ) -> Result<Vec<(String, Value)>, String> {
        let url = format!("http://{}/events", self.http()?);
        self.namespace
            .inside(|| read_events(&url, count, after_first))
            .map_err(|e| self.error_with_name(&e))
    }

    /// Sends raw bytes to the HTTP port and reads until the connection closes or is idle for
    /// `timeout`.
    pub fn exchange(&self, request: &[u8], timeout: Duration) -> Result<String, String> {
        let address = self.http()?;
        self.namespace
            .inside(|| send_raw(&address, request, timeout))
            .map_err(|e| self.error_with_name(&e))
    }

    /// Opens `count` connections to the HTTP port, sends `request` on each, and returns them open.
    pub fn connections(&self, count: usize, request: &[u8]) -> Result<Vec<TcpStream>, String> {
        let address = self.http()?;
        let open = || {
            let mut stream = TcpStream::connect(&address)?;
            stream.write_all(request)?;
            Ok::<_, std::io::Error>(stream)
        };
        let open = || (0..count).map(|_| open()).collect::<Result<_, _>>();
        self.namespace.inside(open).map_err(|e| self.error_with_name(&e.to_string()))
    }

    /// Sends one request on a new connection. `headers` are complete lines and must include `host`.
    /// Returns the status code and the whole response, including its head.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        headers: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<(u16, String), String> {
        let request = format_request(method, path, headers, body);
        parse_status(self.exchange(request.as_bytes(), timeout)?)
    }

    /// Posts JSON with the admin token on a new connection. Returns the status code and the body.
    pub fn post(&self, path: &str, body: &Value) -> Result<(u16, Value), String> {
        self.send("POST", path, body)
    }

    /// Creates a database with these settings. Any status other than 201 is an error.
    pub fn put_database(&self, name: &str, settings: &Value) -> Result<(), String> {
        match self.send("PUT", &format!("/db/{name}"), &json!({ "settings": settings }))? {
            (201, _) => Ok(()),
            (code, response) => Err(format!("{}: {code} {response}", self.name)),
        }
    }

    /// Like [`Node::post`], with any method.
    pub fn send(&self, method: &str, path: &str, body: &Value) -> Result<(u16, Value), String> {
        self.send_confirmed(method, path, body, "")
    }

    /// Like [`Node::send`], and confirms these `effects`.
    pub fn send_confirmed(
        &self,
        method: &str,
        path: &str,
        body: &Value,
        effects: &str,
    ) -> Result<(u16, Value), String> {
        let token = self.admin_token();
        let headers = format!(
            "host: node\r\nauthorization: Bearer {token}\r\nx-quorate-confirm: {effects}\r\n{JSON_CONTENT}"
        );
        let (code, response) =
            self.request(method, path, &headers, &body.to_string(), RESPONSE_TIMEOUT)?;
        let (_, body) = response.split_once("\r\n\r\n").ok_or("no answer")?;
        Ok((code, serde_json::from_str(body).unwrap_or(Value::Null)))
    }

    /// Like [`Node::post`], but any status other than 200 is an error.
    pub fn post_ok(&self, path: &str, body: &Value) -> Result<Value, String> {
        match self.post(path, body)? {
            (200, response) => Ok(response),
            (code, response) => Err(format!("{}: {code} {response}", self.name)),
        }
    }

    /// Runs one statement through `/execute`. Any status other than 200 is an error.
    pub fn execute(&self, database: &str, sql: &str) -> Result<Value, String> {
        self.post_ok(&format!("/db/{database}/execute"), &json!({ "sql": sql }))
    }

    /// Runs one statement through `/query` and returns its rows.
    pub fn query(&self, database: &str, sql: &str) -> Result<Vec<Value>, String> {
        self.rows(database, &json!({ "sql": sql }))
    }

    /// The same on the node's copy as it is, which needs no quorum.
    pub fn local_query(&self, database: &str, sql: &str) -> Result<Vec<Value>, String> {
        self.rows(database, &json!({ "sql": sql, "consistency": "local" }))
    }

    fn rows(&self, database: &str, body: &Value) -> Result<Vec<Value>, String> {
        let response = self.post_ok(&format!("/db/{database}/query"), body)?;
        Ok(response["results"][0]["rows"].as_array().cloned().unwrap_or_default())
    }
}

pub(crate) const JSON_CONTENT: &str = "content-type: application/json\r\n";

pub(crate) fn format_request(method: &str, path: &str, headers: &str, body: &str) -> String {
    let framing = format!("content-length: {}\r\nconnection: close\r\n", body.len());
    format!("{method} {path} HTTP/1.1\r\n{headers}{framing}\r\n{body}")
}

/// Returns the status code of `response`, and `response` itself.
pub(crate) fn parse_status(response: String) -> Result<(u16, String), String> {
    let code = response.split(' ').nth(1).and_then(|code| code.parse().ok());
    Ok((code.ok_or_else(|| format!("no answer: {response}"))?, response))
}

pub(crate) fn decode_json(
    mut response: ureq::http::Response<ureq::Body>,
) -> Result<(u16, Value), ureq::Error> {
    let body = response.body_mut().read_to_string()?;
    Ok((response.status().as_u16(), serde_json::from_str(&body).unwrap_or(Value::String(body))))
}

pub(crate) fn agent(timeout: Duration) -> ureq::Agent {
    ureq::Agent::config_builder()
        .timeout_global(Some(timeout))
        .http_status_as_error(false)
        .proxy(None)
        .build()
        .new_agent()
}

pub(crate) fn send_raw(address: &str, request: &[u8], timeout: Duration) -> Result<String, String> {
    let mut stream = TcpStream::connect(address).map_err(|e| e.to_string())?;
    stream.set_read_timeout(Some(timeout)).map_err(|e| e.to_string())?;
    // The server may reject the request and close the connection before reading all of it.
    let _ = stream.write_all(request);
    let mut response = Vec::new();
    // A timeout or a reset also ends the response.
    let _ = stream.read_to_end(&mut response);
    Ok(String::from_utf8_lossy(&response).into_owned())
}

fn read_events(
    url: &str,
    count: usize,
    after_first: impl FnOnce(),
) -> Result<Vec<(String, Value)>, String> {
    let response = agent(PROCESS_TIMEOUT).get(url).call().map_err(|e| format!("{url}: {e}"))?;
    let (mut events, mut after_first) = (Vec::new(), Some(after_first));
    let mut id = String::new();
    for line in BufReader::new(response.into_body().into_reader()).lines() {
        let line = line.map_err(|e| e.to_string())?;
        if let Some(text) = line.strip_prefix("id: ") {
            id = text.to_owned();
        } else if let Some(text) = line.strip_prefix("data: ") {
            let data = serde_json::from_str(text).map_err(|e| e.to_string())?;
            events.push((id.clone(), data));
            after_first.take().into_iter().for_each(|after_first| after_first());
            if events.len() == count {
                return Ok(events);
            }
        }
    }
    Err(format!("{url} ended after {} events", events.len()))
}
