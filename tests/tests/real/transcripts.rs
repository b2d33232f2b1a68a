//! Compares what clients see with the transcripts in `tests/transcripts`, whose `README.md`
//! describes the format. `QUORATE_RECORD=1` rewrites the responses instead.

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Mutex;
use std::{env, fs, thread};

use quorate_tests::{
    Lab, Node, Proxy, SETTLE_TIMEOUT, add_user_with_token, add_writer, await_copies_online,
    eventually,
};
use regex_lite::Regex;
use serde_json::{Value, json};
use tungstenite::{ClientRequestBuilder, Message, WebSocket};

use super::proxy::seed_url;

const FILES: [&str; 8] =
    ["http", "hrana", "batches", "connection", "locks", "concurrent", "websocket", "shell"];
/// Where a transcript runs. The other places are recorded only where they differ from the first.
const PLACES: [&str; 3] = ["owner", "replica", "proxy"];
/// Keeps requests from timing out on a busy machine.
const PATIENCE: &str = "--request-timeout=30";
/// Strings, rows and shell output above this size are recorded as a digest.
const DIGEST_ABOVE_BYTES: usize = 2000;
/// Fields whose values vary between runs. A request can use the latest value as `$NAME`.
const VARIABLE_FIELDS: [&str; 4] = ["baton", "token", "session", "lsn"];
/// Patterns of text that varies between runs or places, and their replacements.
const VARIABLE_TEXT: [(&str, &str); 5] = [
    (r#"(query_duration_ms\\?":)[\d.]+"#, "${1}$$time"),
    (r"\b[a-z]+_at_(owner|replica|proxy)\b", "$$db"),
    (r"node '[^']+'", "node '$$node'"),
    (r"\bentry \d+(\.\d+)?", "entry $$lsn"),
    (r"\b\d+ databases", "$$count databases"),
];
/// Held during a step that asks for megabytes. All runs share a node's space for large results.
static LARGE_VALUES: Mutex<()> = Mutex::new(());

#[test]
fn responses_match_the_transcripts() {
    let lab = Lab::loopback();
    let limits =
        ["--idle-lock-timeout=1", "--max-result-size=8", "--max-transaction-size=4", PATIENCE];
    // With a single master, a busy machine cannot cause a change of owner.
    let mut nodes = [lab.node(1).with(limits), lab.node(2).with(limits).with(["--role=replica"])];
    lab.start(&mut nodes);
    let writer = add_writer(&nodes);
    let reader = add_user_with_token(&nodes[0], "viewer", "reader");
    in_parallel(&FILES, |file| {
        PLACES.map(|place| nodes[0].run_ok(&["db", "create", &format!("{file}_at_{place}")]))
    });
    lab.await_cluster(&nodes);
    await_copies_online(&nodes);
    let proxy = Proxy::start(&lab, "proxy", &[PATIENCE, "--url", &seed_url(&nodes[1..], "")]);
    let cluster = Cluster { lab: &lab, nodes: &nodes, proxy: &proxy, writer, reader };

    let differences = lab.inside(1, || in_parallel(&FILES, |file| check(&cluster, file))).concat();
    let report = differences.join("\n");
    assert!(report.is_empty(), "{} steps differ (- recorded, + now):\n{report}", differences.len());
}

fn in_parallel<T: Send>(names: &[&str], work: impl Fn(&str) -> T + Sync) -> Vec<T> {
    thread::scope(|scope| {
        let threads: Vec<_> = names.iter().map(|name| scope.spawn(|| work(name))).collect();
        threads.into_iter().map(|thread| thread.join().expect("the run finishes")).collect()
    })
}

/// Runs a transcript at all places, and describes each step that differs from the file.
fn check(cluster: &Cluster<'_>, file: &str) -> Vec<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("transcripts/{file}.txt"));
    let text = fs::read_to_string(&path).expect("a transcript");
    let lines: Vec<&str> = text.lines().collect();
    let runs = in_parallel(&PLACES, |place| {
        let mut client = Client::new(cluster, file, place);
        lines.iter().map(|line| client.step(line.strip_prefix("> ")?)).collect::<Vec<_>>()
    });
    let (mut output, mut differences) = (String::new(), Vec::new());
    for (index, line) in lines.iter().enumerate().filter(|(_, line)| !line.starts_with('<')) {
        let common = runs[0][index].as_ref();
        let mut actual: Vec<String> = common.iter().map(|text| format!("< {text}\n")).collect();
        for (place, run) in PLACES.iter().zip(&runs) {
            let own = run[index].as_ref().filter(|text| Some(*text) != common);
            actual.extend(own.map(|text| format!("<{place} {text}\n")));
        }
        let recorded = lines[index + 1..].iter().take_while(|line| line.starts_with('<'));
        let recorded: Vec<String> = recorded.map(|line| format!("{line}\n")).collect();
        if actual != recorded {
            let only = |sign: &str, these: &[String], others: &[String]| -> String {
                let lines = these.iter().filter(|line| !others.contains(line));
                lines.flat_map(|line| [sign, line]).collect()
            };
            let (old, new) = (only("- ", &recorded, &actual), only("+ ", &actual, &recorded));
            differences.push(format!("{file}.txt:{}: {line}\n{old}{new}", index + 1));
        }
        output += &format!("{line}\n{}", actual.concat());
    }
    if env::var_os("QUORATE_RECORD").is_some() {
        fs::write(path, output).expect("the transcript is written");
        differences.clear();
    }
    differences
}

struct Cluster<'a> {
    lab: &'a Lab,
    /// The owner and the replica.
    nodes: &'a [Node; 2],
    proxy: &'a Proxy,
    writer: String,
    reader: String,
}

/// One run of a transcript, at one place and with its own database.
struct Client<'a> {
    cluster: &'a Cluster<'a>,
    place: &'a str,
    database: String,
    agent: ureq::Agent,
    patterns: [(Regex, &'static str); VARIABLE_TEXT.len()],
    variables: BTreeMap<&'static str, String>,
    /// The next baton of each stream.
    batons: BTreeMap<String, Value>,
    /// The stream of the previous step, if it used one.
    previous_stream: Option<String>,
    socket: Option<WebSocket<TcpStream>>,
    /// The HTTP address and the credentials of the current step.
    address: String,
    token: &'a str,
}

impl<'a> Client<'a> {
    fn new(cluster: &'a Cluster<'a>, file: &str, place: &'a str) -> Self {
        let database = format!("{file}_at_{place}");
        let (writer, reader) = (cluster.writer.clone(), cluster.reader.clone());
        let config = ureq::Agent::config_builder().timeout_global(Some(SETTLE_TIMEOUT));
        Self {
            cluster,
            place,
            agent: config.http_status_as_error(false).proxy(None).build().new_agent(),
            patterns: VARIABLE_TEXT.map(|(from, to)| (Regex::new(from).expect("a pattern"), to)),
            variables: [("db", database.clone()), ("writer", writer), ("reader", reader)].into(),
            database,
            batons: BTreeMap::new(),
            previous_stream: None,
            socket: None,
            address: String::new(),
            token: "",
        }
    }

    /// Sends a request and returns its normalized response, or `None` if it is not for this place.
    fn step(&mut self, request: &str) -> Option<String> {
        let expand =
            |text: String, (name, value): (_, &String)| text.replace(&format!("${name}"), value);
        let request = self.variables.iter().fold(request.to_owned(), expand);
        let (mut word, mut rest) = first_word(&request);
        let (cluster, mut place) = (self.cluster, self.place);
        self.token = &cluster.writer;
        while let Some(modifier) = word.strip_prefix('@') {
            match modifier {
                "reader" => self.token = &cluster.reader,
                "anonymous" => self.token = "",
                "stranger" => self.token = "quorate_unknown",
                "elsewhere" => place = if place == "owner" { "replica" } else { "owner" },
                "nodes" if place == "proxy" => return None,
                "nodes" => {}
                _ => panic!("unknown modifier in: {request}"),
            }
            (word, rest) = first_word(rest);
        }
        let node = &cluster.nodes[usize::from(place != "owner")];
        self.address = match place {
            "proxy" if word == "shell" => return None,
            "proxy" => cluster.proxy.address.clone(),
            _ => node.http().expect("an HTTP address"),
        };
        let _turn = request.contains("00000").then(|| LARGE_VALUES.lock());
        let stream = word.strip_suffix(':').map(str::to_owned);
        // Only within a stream is a read certain to see the preceding writes.
        if stream.is_none() || stream != self.previous_stream {
            self.await_replication();
        }
        self.previous_stream.clone_from(&stream);
        let response = match (word, stream) {
            (_, Some(stream)) => self.on_stream(stream, rest),
            ("GET" | "POST", _) => {
                let (path, body) = first_word(rest);
                let (head, values) = self.http(word, path, body);
                format!("{head} {}", self.render(values))
            }
            ("copy", _) => {
                let (from, to) = first_word(rest);
                self.batons.insert(to.to_owned(), self.batons[from].clone());
                return None;
            }
            ("connect", _) => self.connect(rest),
            ("send", _) => self.send(rest),
            ("shell", _) => self.shell(node, rest),
            _ => panic!("unknown request: {request}"),
        };
        let replace = |text: String, (pattern, to): &(Regex, &str)| {
            pattern.replace_all(&text, *to).into_owned()
        };
        Some(self.patterns.iter().fold(response, replace).trim_end().to_owned())
    }

    /// Waits until the copies that this run reads contain every acknowledged write.
    fn await_replication(&self) {
        let query = |node: &Node, body: Value| {
            let request =
                self.agent.post(format!("http://{}/db/{}/query", node.http()?, self.database));
            let request =
                request.header("authorization", format!("Bearer {}", self.cluster.writer));
            let response = request.content_type("application/json").send(body.to_string());
            let text = response.and_then(|mut response| response.body_mut().read_to_string());
            let text = text.map_err(|error| error.to_string())?;
            let body: Value = serde_json::from_str(&text).unwrap_or_default();
            body.get("token").cloned().ok_or(text)
        };
        let [owner, replica] = self.cluster.nodes;
        eventually("the copies are current", SETTLE_TIMEOUT, || {
            let token = query(owner, json!({ "sql": "SELECT 1", "consistency": "linearizable" }))?;
            query(replica, json!({ "sql": "SELECT 1", "token": token }))
        });
    }

    /// Returns the status with the notable headers, and the JSON values in the body.
    fn http(&self, method: &str, path: &str, body: &str) -> (String, Vec<Value>) {
        let url = format!("http://{}{path}", self.address);
        let mut request = ureq::http::Request::builder().method(method).uri(url);
        if !self.token.is_empty() {
            request = request.header("authorization", format!("Bearer {}", self.token));
        }
        let request = request.header("content-type", "application/json").body(body);
        let mut response = match self.agent.run(request.expect("a request")) {
            Ok(response) => response,
            Err(error) => return (format!("no response: {error}"), Vec::new()),
        };
        let mut head = response.status().as_str().to_owned();
        for name in ["content-type", "retry-after", "www-authenticate", "allow"] {
            let value = response.headers().get(name).and_then(|value| value.to_str().ok());
            let value = value.filter(|value| *value != "application/json");
            head.extend(value.map(|value| format!(" [{name}: {value}]")));
        }
        let text = response.body_mut().read_to_string().unwrap_or_else(|error| error.to_string());
        let values: Result<_, _> = serde_json::Deserializer::from_str(&text).into_iter().collect();
        (head, values.unwrap_or_else(|_| vec![text.as_str().into()]))
    }

    /// Sends a pipeline or a cursor request with the stream's baton.
    fn on_stream(&mut self, stream: String, text: &str) -> String {
        let version = if stream.starts_with("v2") { "v2" } else { "v3" };
        let baton = self.batons.get(&stream);
        let (endpoint, body) = if let Some(steps) = text.strip_prefix("cursor ") {
            ("cursor", json!({ "baton": baton, "batch": batch(steps) }))
        } else {
            let mut requests: Vec<Value> = text.split(" && ").map(stream_request).collect();
            if version == "v3" && !text.ends_with("close") {
                requests.push(json!({ "type": "get_autocommit" }));
            }
            ("pipeline", json!({ "baton": baton, "requests": requests }))
        };
        let path = format!("/db/{}/{version}/{endpoint}", self.database);
        let (head, mut values) = self.http("POST", &path, &body.to_string());
        if let Some(baton) = values.first().and_then(|first| first.get("baton")) {
            self.batons.insert(stream, baton.clone());
        }
        values.iter_mut().for_each(abbreviate);
        let results = values.first().and_then(|first| first["results"].as_array());
        let mut results = match results {
            Some(results) if head == "200" => results.clone(),
            _ => return format!("{head} {}", self.render(values)),
        };
        let autocommit = results.pop_if(|last| last["type"] == "get_autocommit");
        let state = match autocommit {
            _ if values[0]["baton"].is_null() => "(closed)",
            Some(last) if last["is_autocommit"] == false => "(in transaction)",
            _ => "",
        };
        format!("{} {state}", self.render(results))
    }

    /// Opens a WebSocket connection in place of the previous one.
    fn connect(&mut self, arguments: &str) -> String {
        let (path, protocol) = first_word(arguments);
        let url = format!("ws://{}{path}", self.address).parse().expect("a URL");
        let stream = TcpStream::connect(&self.address).expect("a connection");
        stream.set_read_timeout(Some(SETTLE_TIMEOUT)).expect("a timeout");
        let request = ClientRequestBuilder::new(url).with_sub_protocol(protocol);
        match tungstenite::client(request, stream) {
            Ok((socket, response)) => {
                self.socket = Some(socket);
                format!("101 {:?}", response.headers()["sec-websocket-protocol"])
            }
            Err(error) => error.to_string(),
        }
    }

    /// Sends a WebSocket message and returns the next one from the server.
    fn send(&mut self, text: &str) -> String {
        let message = match (text.split_once(": "), text.strip_prefix("request ")) {
            (_, Some(request)) => serde_json::from_str(request).expect("JSON"),
            (Some((id, request)), _) if !text.starts_with('{') => {
                let mut request = stream_request(request);
                request["stream_id"] = id.parse::<i32>().expect("a stream id").into();
                request
            }
            _ => Value::Null,
        };
        let wrapped = json!({ "type": "request", "request_id": 1, "request": message }).to_string();
        let message = Message::text(if message.is_null() { text } else { &wrapped });
        let socket = self.socket.as_mut().expect("a connection");
        match socket.send(message).and_then(|()| socket.read()) {
            Ok(Message::Text(text)) => {
                let mut value = serde_json::from_str(&text).expect("JSON");
                abbreviate(&mut value);
                self.render(vec![value])
            }
            Ok(Message::Close(Some(frame))) => format!("close {frame}"),
            other => format!("{other:?}"),
        }
    }

    fn shell(&self, node: &Node, script: &str) -> String {
        let url = seed_url(std::slice::from_ref(node), &format!("/{}", self.database));
        let (args, token) = (["shell", "--mode=csv", "--url", &url], ("QUORATE_TOKEN", self.token));
        let script = script.replace(" \\n ", "\n") + "\n";
        let (code, output, errors) = self.cluster.lab.run_with(1, &args, &[token], &script);
        format!("exit {code} {:?} {errors:?}", digest(&output).unwrap_or(output))
    }

    fn render(&mut self, mut values: Vec<Value>) -> String {
        values.iter_mut().for_each(|value| self.normalize(value));
        values.iter().map(Value::to_string).collect::<Vec<_>>().join(" ")
    }

    /// Replaces variable fields with their names, and large values with digests.
    fn normalize(&mut self, value: &mut Value) {
        match value {
            Value::String(text) => *text = digest(text).unwrap_or_else(|| text.clone()),
            Value::Array(items) => items.iter_mut().for_each(|item| self.normalize(item)),
            Value::Object(fields) => {
                for (key, field) in fields.iter_mut().filter(|(_, field)| !field.is_null()) {
                    self.normalize(field);
                    if let Some(name) = VARIABLE_FIELDS.into_iter().find(|name| name == key) {
                        self.variables.insert(name, field.to_string().replace('"', ""));
                        *field = format!("${name}").into();
                    } else if key == "rows" {
                        *field = digest(&field.to_string()).map_or(field.take(), Value::from);
                    }
                }
            }
            _ => {}
        }
    }
}

fn first_word(text: &str) -> (&str, &str) {
    text.split_once(' ').unwrap_or((text, ""))
}

fn digest(text: &str) -> Option<String> {
    let hash = (text.len() > DIGEST_ABOVE_BYTES).then(|| blake3::hash(text.as_bytes()).to_hex())?;
    Some(format!("{} bytes, BLAKE3 {hash:.16}", text.len()))
}

/// Expands the short form of a Hrana request.
fn stream_request(text: &str) -> Value {
    match first_word(text) {
        _ if text.starts_with('{') => serde_json::from_str(text).expect("JSON"),
        (kind @ ("close" | "get_autocommit" | "open_stream" | "close_stream"), _) => {
            json!({ "type": kind })
        }
        (kind @ ("sequence" | "describe"), sql) => json!({ "type": kind, "sql": sql }),
        ("batch", steps) => json!({ "type": "batch", "batch": batch(steps) }),
        ("atomic", steps) => {
            let mut steps: Vec<String> = steps.split(" | ").map(str::to_owned).collect();
            steps.push("COMMIT".to_owned());
            for (previous, step) in steps[1..].iter_mut().enumerate() {
                *step = format!("[ok {previous}] {step}");
            }
            let text =
                format!("batch {} | [not ok {}] ROLLBACK", steps.join(" | "), steps.len() - 1);
            stream_request(&text)
        }
        ("execute", stmt) => json!({ "type": "execute", "stmt": stream_request(stmt) }),
        _ => json!({ "type": "execute", "stmt": { "sql": text } }),
    }
}

fn batch(steps: &str) -> Value {
    let step = |text: &str| match text.strip_prefix('[').and_then(|text| text.split_once("] ")) {
        Some((test, sql)) => json!({ "condition": condition(test), "stmt": { "sql": sql } }),
        None => json!({ "stmt": { "sql": text } }),
    };
    json!({ "steps": steps.split(" | ").map(step).collect::<Value>() })
}

fn condition(text: &str) -> Value {
    if let Some(kind) = ["or", "and"].into_iter().find(|kind| text.contains(&format!(" {kind} "))) {
        let conds: Value = text.split(&format!(" {kind} ")).map(condition).collect();
        return json!({ "type": kind, "conds": conds });
    }
    match first_word(text) {
        ("not", rest) => json!({ "type": "not", "cond": condition(rest) }),
        (kind, step) => json!({ "type": kind, "step": step.parse::<u32>().ok() }),
    }
}

/// Removes the envelopes of a Hrana response and the empty fields of its statement results.
fn abbreviate(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(abbreviate),
        Value::Object(fields) => fields.values_mut().for_each(abbreviate),
        _ => {}
    }
    let Value::Object(fields) = value else { return };
    if fields.contains_key("affected_row_count") {
        // The statistics repeat other fields. A cursor's `step_end` has none.
        if let Some(rows) = fields.get("rows").and_then(Value::as_array).map(Vec::len) {
            assert_eq!(fields.remove("rows_read"), Some(rows.into()));
            assert_eq!(fields.remove("rows_written").as_ref(), fields.get("affected_row_count"));
            assert!(fields.remove("query_duration_ms").is_some_and(|time| time.is_f64()));
        }
        fields.retain(|_, field| !field.is_null() && *field != 0 && *field != json!([]));
    }
    let field = |name: &str| fields.get(name).cloned().unwrap_or_default();
    *value = match field("type").as_str() {
        Some("ok" | "response_ok") => field("response"),
        Some("execute" | "batch" | "describe") => field("result"),
        Some("error" | "response_error") => field("error"),
        Some("null" | "text") => field("value"),
        Some("integer") => json!(field("value").as_str().and_then(|text| text.parse::<i64>().ok())),
        None if fields.contains_key("decltype") => {
            let words = [field("name"), field("decltype")];
            words.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(": ").into()
        }
        _ => return,
    };
}
