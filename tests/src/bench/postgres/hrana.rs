//! A load generator for Hrana over HTTP.
//!
//! It sends the requests that `@libsql/client` 0.18 sends for `execute`, `batch` and `transaction`.
//! It shares the machine with the servers, so it fills in prepared request texts and uses no HTTP
//! client library.

use std::cell::Cell;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::time::Duration;

use futures_util::future::join_all;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::io::unix::AsyncFd;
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

/// Runs `workload` against the database `bench` at `address`. Its transactions start with `begin`,
/// and are retried after a conflict.
///
/// # Panics
/// If a request or any of its statements fails otherwise.
pub(super) fn run(
    (address, token): (&str, &str),
    (workload, begin): (Workload, &str),
    load: Load,
    servers: &[u32],
) -> Measurement {
    let (templates, conflicts) = (templates(workload, begin), Cell::new(0));
    block_on(async {
        let open = |_| Connection::open(address, token, load.delay_of(workload));
        let connections = join_all((0..load.clients).map(open)).await;
        let recorder = Recorder::start(load, servers);
        let client = async |connection: Result<Connection, Error>| {
            let mut connection = connection.expect("connect");
            while let Some(began) = recorder.begin() {
                let mut arguments = Arguments::random();
                while let Err(error) = connection.run_operation(&templates, &mut arguments).await {
                    // A conflict has ended the transaction, so its stream can be left as it is.
                    let response = String::from_utf8_lossy(&connection.response);
                    let is_conflict = response.contains("SQLITE_BUSY_SNAPSHOT");
                    assert!(is_conflict, "{} failed: {error}\n{response}", workload.label());
                    conflicts.set(conflicts.get() + 1);
                }
                recorder.complete(began);
            }
        };
        join_all(connections.into_iter().map(client)).await;
        Measurement { conflicts: conflicts.get(), ..recorder.finish() }
    })
}

/// Returns the requests of one operation.
fn templates(workload: Workload, begin: &str) -> Vec<Template> {
    let statements = workload.statements();
    let close = json!({ "type": "close" });
    let control =
        |sql: &str| json!({ "sql": sql, "args": [], "named_args": [], "want_rows": false });
    let store = |id: usize| json!({ "type": "store_sql", "sql_id": id, "sql": statements[id].sql });
    let stored = |id: usize| statement_json(&statements[id], "sql_id", id.into());
    let execute = |stmt: Value| json!({ "type": "execute", "stmt": stmt });
    let batch = |steps: Vec<Value>| json!({ "type": "batch", "batch": { "steps": steps } });
    let ok = |step: usize| json!({ "type": "ok", "step": step });
    let after = |step: usize, stmt: Value| json!({ "condition": ok(step), "stmt": stmt });
    let begin = json!({ "stmt": control(begin) });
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
        Workload::Interactive
        | Workload::Distant
        | Workload::Returning
        | Workload::Children
        | Workload::Counter => {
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

    /// Checks that every statement succeeded, and returns the next baton. Keeps a single
    /// returned value in `arguments`.
    fn check(&self, body: &[u8], arguments: &mut Arguments) -> Result<Option<String>, Error> {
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
                if let Some([only]) = statement.rows.first().map(Vec::as_slice) {
                    arguments.set_count(only.value.ok_or("a NULL result")?.parse()?);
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
struct PipelineResponse<'a> {
    baton: Option<String>,
    #[serde(borrow)]
    results: Vec<StreamResult<'a>>,
}

/// A successful result. An error has no `response`, and so fails to parse.
#[derive(Deserialize)]
struct StreamResult<'a> {
    #[serde(borrow)]
    response: StreamResponse<'a>,
}

#[derive(Deserialize)]
struct StreamResponse<'a> {
    #[serde(borrow)]
    result: Option<Outcome<'a>>,
}

/// The result of a statement or of a batch.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Outcome<'a> {
    #[serde(borrow)]
    rows: Vec<Vec<Field<'a>>>,
    affected_row_count: usize,
    step_results: Vec<Option<Outcome<'a>>>,
    step_errors: Vec<Option<IgnoredAny>>,
}

/// A value of a row. The workloads return only integers, plain text and NULL.
#[derive(Deserialize)]
struct Field<'a> {
    value: Option<&'a str>,
}

/// A fixed delay. Tokio's timers would round it up to whole milliseconds.
struct Delay(AsyncFd<OwnedFd>, Timespec);

impl Delay {
    fn new(duration: Duration) -> Result<Self, Error> {
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK)?;
        #[expect(deprecated, reason = "its replacement is unsafe, and an `OwnedFd` stays valid")]
        let timer = AsyncFd::new(timer)?;
        Ok(Self(timer, duration.try_into()?))
    }

    async fn wait(&self) -> Result<(), Error> {
        let once = Itimerspec { it_interval: Timespec::default(), it_value: self.1 };
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once)?;
        // Setting the timer has reset it, so it need not be read.
        self.0.readable().await?.clear_ready();
        Ok(())
    }
}

/// A persistent HTTP/1.1 connection and its reusable buffers.
struct Connection {
    stream: TcpStream,
    delay: Option<Delay>,
    /// The request head, up to the value of `content-length`.
    head: String,
    body: Vec<u8>,
    request: Vec<u8>,
    response: Vec<u8>,
}

impl Connection {
    async fn open(address: &str, token: &str, delay: Option<Duration>) -> Result<Self, Error> {
        let head = format!(
            "POST /db/bench/v2/pipeline HTTP/1.1\r\nhost: {address}\r\n\
             authorization: Bearer {token}\r\ncontent-type: application/json\r\ncontent-length: "
        );
        let (stream, response) = (connect(address).await?, Vec::with_capacity(8192));
        let delay = delay.map(Delay::new).transpose()?;
        Ok(Self { stream, delay, head, body: Vec::new(), request: Vec::new(), response })
    }

    async fn run_operation(
        &mut self,
        templates: &[Template],
        arguments: &mut Arguments,
    ) -> Result<(), Error> {
        let mut baton = None;
        for template in templates {
            if let Some(delay) = &self.delay {
                delay.wait().await?;
            }
            self.send(template, arguments, baton.as_deref()).await?;
            baton = template.check(self.receive().await?, arguments)?;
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
