//! A load generator for Hrana over HTTP.
//!
//! It sends the requests that `@libsql/client` 0.18 sends for `execute`, `batch` and `transaction`.
//! It shares the machine with the servers, so it fills in prepared request texts and uses no HTTP
//! client library.

use std::io::Write as _;

use futures_util::future::join_all;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::Load;
use super::measurement::{Measurement, Recorder};
use super::workload::{Arguments, Parameter, Statement, Workload};
use crate::block_on;
use crate::writers::{Error, connect};

/// Encloses the name of a placeholder in a request's JSON.
const MARK: char = '@';
const BATON: &str = "baton";

/// Runs `workload` against the database `bench` at `address`.
///
/// # Panics
/// If a request or any of its statements fails.
pub(super) fn run(
    address: &str,
    token: &str,
    workload: Workload,
    load: Load,
    servers: &[u32],
) -> Measurement {
    let templates = templates(workload);
    block_on(async {
        let open = (0..load.clients).map(|_| Connection::open(address, token));
        let connections = join_all(open).await;
        let recorder = Recorder::start(load, servers);
        let client = async |connection: Result<Connection, Error>| {
            let mut connection = connection.expect("connect");
            while let Some(began) = recorder.begin() {
                if let Err(error) = connection.run_operation(&templates).await {
                    let response = String::from_utf8_lossy(&connection.response);
                    panic!("{} failed: {error}\n{response}", workload.label());
                }
                recorder.complete(began);
            }
        };
        join_all(connections.into_iter().map(client)).await;
        recorder.finish()
    })
}

/// Returns the requests of one operation.
fn templates(workload: Workload) -> Vec<Template> {
    let statements = workload.statements();
    let close = json!({ "type": "close" });
    let control = |sql| json!({ "sql": sql, "args": [], "named_args": [], "want_rows": false });
    let store = |id: usize| json!({ "type": "store_sql", "sql_id": id, "sql": statements[id].sql });
    let stored = |id: usize| statement_json(&statements[id], "sql_id", id.into());
    let execute = |stmt: Value| json!({ "type": "execute", "stmt": stmt });
    let batch = |steps: Vec<Value>| json!({ "type": "batch", "batch": { "steps": steps } });
    let ok = |step: usize| json!({ "type": "ok", "step": step });
    let after = |step: usize, stmt: Value| json!({ "condition": ok(step), "stmt": stmt });
    let begin = json!({ "stmt": control("BEGIN IMMEDIATE") });
    let ids = 0..statements.len();
    let pipelines = match workload {
        Workload::Read | Workload::Insert => {
            let stmt = statement_json(&statements[0], "sql", statements[0].sql.into());
            vec![vec![execute(stmt), close]]
        }
        Workload::Batch => {
            let mut steps = vec![begin];
            steps.extend(ids.clone().map(|id| after(id, stored(id))));
            steps.push(after(ids.end, control("COMMIT")));
            let not_committed = json!({ "type": "not", "cond": ok(ids.end + 1) });
            steps.push(json!({ "condition": not_committed, "stmt": control("ROLLBACK") }));
            vec![ids.map(store).chain([batch(steps), close]).collect()]
        }
        Workload::Interactive => {
            let step = |id| vec![store(id), batch(vec![json!({ "stmt": stored(id) })])];
            let mut pipelines = vec![vec![store(0), batch(vec![begin, after(0, stored(0))])]];
            pipelines.extend(ids.skip(1).map(step));
            pipelines.push(vec![execute(control("COMMIT")), close]);
            pipelines
        }
    };
    let template = |(index, requests): (usize, &Vec<Value>)| Template::new(index > 0, requests);
    pipelines.iter().enumerate().map(template).collect()
}

fn statement_json(statement: &Statement, key: &str, text: Value) -> Value {
    let argument = |p: &Parameter| json!({ "type": "integer", "value": placeholder(p.name()) });
    let args = Vec::from_iter(statement.parameters.iter().map(argument));
    json!({ key: text, "args": args, "named_args": [], "want_rows": true })
}

fn placeholder(name: &str) -> String {
    format!("{MARK}{name}{MARK}")
}

/// The body of a pipeline request, with placeholders.
struct Template {
    parts: Vec<Part>,
    /// The number of rows that each statement must return or change, in order. `None` for `BEGIN`
    /// and `COMMIT`, which must only succeed.
    expected_rows: Vec<Option<usize>>,
}

enum Part {
    Text(String),
    Argument(Parameter),
    Baton,
}

impl Template {
    fn new(continues_stream: bool, requests: &[Value]) -> Self {
        let mut body = json!({ "requests": requests });
        if continues_stream {
            body[BATON] = placeholder(BATON).into();
        }
        let part = |(index, text): (usize, &str)| {
            if index.is_multiple_of(2) {
                return Part::Text(text.to_owned());
            }
            let parameter = Parameter::ALL.into_iter().find(|parameter| parameter.name() == text);
            parameter.map_or(Part::Baton, Part::Argument)
        };
        let steps = requests.iter().flat_map(|request| {
            request["batch"]["steps"]
                .as_array()
                .map_or(std::slice::from_ref(request), Vec::as_slice)
        });
        let expected_rows = steps
            .filter_map(|step| step.get("stmt"))
            .filter(|stmt| stmt["sql"] != "ROLLBACK")
            .map(|stmt| (stmt["want_rows"] == true).then_some(1))
            .collect();
        Self { parts: body.to_string().split(MARK).enumerate().map(part).collect(), expected_rows }
    }

    /// Checks that every statement succeeded, and returns the next baton.
    fn check(&self, body: &[u8]) -> Result<Option<String>, Error> {
        let PipelineResponse { baton, results } = serde_json::from_slice(body)?;
        let mut expected_rows = self.expected_rows.iter();
        for outcome in results.iter().filter_map(|result| result.response.result.as_ref()) {
            if outcome.step_errors.iter().any(Option::is_some) {
                return Err("a step of the batch failed".into());
            }
            // The result of `execute` has no steps.
            let single = outcome.step_results.is_empty().then_some(outcome);
            for statement in outcome.step_results.iter().flatten().chain(single) {
                let expected = expected_rows.next().ok_or("the batch was rolled back")?;
                let rows = statement.rows.len().max(statement.affected_row_count);
                if expected.is_some_and(|expected| rows != expected) {
                    return Err(format!("a statement returned or changed {rows} rows").into());
                }
            }
        }
        if expected_rows.next().is_some() {
            return Err("a statement was skipped".into());
        }
        Ok(baton)
    }
}

#[derive(Deserialize)]
struct PipelineResponse {
    baton: Option<String>,
    results: Vec<StreamResult>,
}

/// A successful result. An error has no `response`, and so fails to parse.
#[derive(Deserialize)]
struct StreamResult {
    response: StreamResponse,
}

#[derive(Deserialize)]
struct StreamResponse {
    result: Option<Outcome>,
}

/// The result of a statement or of a batch.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Outcome {
    rows: Vec<IgnoredAny>,
    affected_row_count: usize,
    step_results: Vec<Option<Outcome>>,
    step_errors: Vec<Option<IgnoredAny>>,
}

/// A persistent HTTP/1.1 connection and its reusable buffers.
struct Connection {
    stream: TcpStream,
    /// The request head, up to the value of `content-length`.
    head: String,
    body: Vec<u8>,
    request: Vec<u8>,
    response: Vec<u8>,
}

impl Connection {
    async fn open(address: &str, token: &str) -> Result<Self, Error> {
        let head = format!(
            "POST /db/bench/v2/pipeline HTTP/1.1\r\nhost: {address}\r\n\
             authorization: Bearer {token}\r\ncontent-type: application/json\r\ncontent-length: "
        );
        let (stream, response) = (connect(address).await?, Vec::with_capacity(8192));
        Ok(Self { stream, head, body: Vec::new(), request: Vec::new(), response })
    }

    async fn run_operation(&mut self, templates: &[Template]) -> Result<(), Error> {
        let arguments = Arguments::random();
        let mut baton = None;
        for template in templates {
            self.send(template, &arguments, baton.as_deref()).await?;
            baton = template.check(self.receive().await?)?;
        }
        Ok(())
    }

    async fn send(
        &mut self,
        template: &Template,
        arguments: &Arguments,
        baton: Option<&str>,
    ) -> Result<(), Error> {
        self.body.clear();
        for part in &template.parts {
            match part {
                Part::Text(text) => self.body.extend(text.as_bytes()),
                Part::Argument(parameter) => write!(self.body, "{}", arguments.get(*parameter))?,
                Part::Baton => self.body.extend(baton.ok_or("the stream was closed")?.as_bytes()),
            }
        }
        self.request.clear();
        write!(self.request, "{}{}\r\n\r\n", self.head, self.body.len())?;
        self.request.extend(&self.body);
        Ok(self.stream.write_all(&self.request).await?)
    }

    /// Reads one response and returns its body. Fails unless the status is 200.
    async fn receive(&mut self) -> Result<&[u8], Error> {
        self.response.clear();
        loop {
            if self.stream.read_buf(&mut self.response).await? == 0 {
                return Err("the server closed the connection".into());
            }
            let mut headers = [httparse::EMPTY_HEADER; 16];
            let mut head = httparse::Response::new(&mut headers);
            let httparse::Status::Complete(start) = head.parse(&self.response)? else { continue };
            if head.code != Some(200) {
                return Err("the status is not 200".into());
            }
            let length =
                head.headers.iter().find(|h| h.name.eq_ignore_ascii_case("content-length"));
            let length: usize =
                str::from_utf8(length.ok_or("no content-length")?.value)?.parse()?;
            if self.response.len() >= start + length {
                return Ok(&self.response[start..]);
            }
        }
    }
}
