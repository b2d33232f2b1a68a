//! Drives PostgreSQL or Quorate with `pgbench` and prepared statements.

use std::fmt::Write as _;
use std::fs;
use std::io::{BufRead as _, BufReader, read_to_string};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use quorate_tests::Process;

use super::Load;
use super::measurement::{CpuReading, Measurement};
use super::workload::{Parameter, Statement, Workload};
use crate::report::Samples;

/// Runs `workload` with `pgbench`, a command that connects to the primary and may write to `dir`.
///
/// The warm-up is part of the same run, because new backends are slow until they have filled their
/// caches and mapped the buffer pool.
///
/// # Panics
/// If a transaction fails.
pub(super) fn run(
    mut pgbench: Command,
    dir: &Path,
    workload: Workload,
    load: Load,
    servers: &[u32],
) -> Measurement {
    let (script_path, log_prefix) = (dir.join("script.sql"), dir.join("latency"));
    fs::write(&script_path, script(workload, load)).expect("write the script");
    // On two cores, a second thread makes reads about 10% faster and writes about 10% slower.
    let (threads, sampling_rate) = if workload == Workload::Read { (2, 0.1) } else { (1, 0.5) };
    pgbench.args(["--no-vacuum", "--protocol=prepared", "--log"]);
    pgbench.args([
        format!("--client={}", load.clients),
        format!("--jobs={threads}"),
        format!("--time={}", (load.warm_up + load.duration).as_secs()),
        format!("--progress={}", load.warm_up.as_secs()),
        format!("--sampling-rate={sampling_rate}"),
    ]);
    pgbench.arg("--file").arg(script_path).arg("--log-prefix").arg(&log_prefix);
    let mut process = Process::spawn(pgbench.stdout(Stdio::piped()).stderr(Stdio::piped()));
    let pid = process.child.id().to_string();
    let mut stderr = BufReader::new(process.child.stderr.take().expect("a pipe"));

    // The first progress report, "progress: 1.0 s, 123.4 tps, ...", ends the warm-up.
    let mut progress = String::new();
    stderr.read_line(&mut progress).expect("read pgbench's progress");
    let (start, warm_at) = (CpuReading::now(servers, &pid), SystemTime::now());
    let warm_up_operations =
        number_after(&progress, "progress: ") * number_after(&progress, " s, ");
    let errors = read_to_string(stderr).expect("read pgbench's errors");
    // The process has exited, but its CPU time remains readable until it is reaped.
    let end = CpuReading::now(servers, &pid);
    let summary = read_to_string(process.child.stdout.take().expect("a pipe")).expect("read");
    let succeeded = process.child.wait().is_ok_and(|status| status.success());
    assert!(
        succeeded && summary.contains("number of failed transactions: 0 "),
        "pgbench failed:\n{errors}{summary}"
    );

    let acknowledged = word_after(&summary, "actually processed: ").parse().expect("a count");
    // Each thread writes its own log. There are fewer threads if there are fewer clients.
    let read_log = |thread: u32| {
        let suffix = if thread == 0 { pid.clone() } else { format!("{pid}.{thread}") };
        fs::read_to_string(log_prefix.with_extension(suffix)).expect("read the latency log")
    };
    let log = String::from_iter((0..load.clients.min(threads)).map(read_log));
    let operations = acknowledged as f64 - warm_up_operations;
    Measurement::new(acknowledged, operations, &latencies_ms(&log, warm_at), [start, end])
}

fn word_after<'a>(text: &'a str, prefix: &str) -> &'a str {
    let word = text.split_once(prefix).and_then(|(_, rest)| rest.split_whitespace().next());
    word.unwrap_or_else(|| panic!("unexpected output from pgbench: {text}"))
}

fn number_after(text: &str, prefix: &str) -> f64 {
    word_after(text, prefix).parse().expect("a number")
}

/// Returns the latencies of the logged transactions that completed after `since`.
fn latencies_ms(log: &str, since: SystemTime) -> Samples {
    let since = since.duration_since(UNIX_EPOCH).expect("a time after 1970").as_secs_f64();
    let latency = |line: &str| {
        let fields = Vec::from_iter(line.split(' ').map_while(|field| field.parse::<f64>().ok()));
        let [_client, _number, latency_us, _script, seconds, micros] = fields[..] else {
            panic!("unexpected line in pgbench's log: {line}");
        };
        (seconds + micros / 1e6 >= since).then_some(latency_us / 1e3)
    };
    log.lines().filter_map(latency).collect()
}

/// Returns a script with as many round trips as the workload takes over Hrana.
fn script(workload: Workload, load: Load) -> String {
    let statements = Vec::from_iter(workload.statements().iter().map(with_variables));
    let (first, rest) = (&statements[0], statements[1..].concat());
    let delay = load.delay_of(workload).map(|it| format!("\\sleep {} us\n", it.as_micros()));
    let one_by_one = |begin: String| {
        let trips = [&[begin], &statements[1..], &["COMMIT;\n".to_owned()]].concat();
        trips.iter().map(|trip| delay.clone().unwrap_or_default() + trip).collect()
    };
    let body = match workload {
        Workload::Read | Workload::Insert => first.clone(),
        Workload::Batch => {
            format!("\\startpipeline\nBEGIN;\n{first}{rest}COMMIT;\n\\endpipeline\n")
        }
        // The libSQL driver also sends `BEGIN` together with the first statement.
        Workload::Interactive | Workload::Distant | Workload::Returning => {
            one_by_one(format!("\\startpipeline\nBEGIN;\n{first}\\endpipeline\n"))
        }
        // A pipeline cannot store a result, so `BEGIN` takes a round trip of its own, without delay.
        Workload::Children => one_by_one(format!("BEGIN;\n{}", first.replace(';', " \\gset"))),
        Workload::Counter => {
            format!("BEGIN;\n{}{rest}COMMIT;\n", first.replace(';', " FOR UPDATE \\gset"))
        }
    };
    let mut script = String::new();
    for parameter in Parameter::ALL {
        let (name, range) = (parameter.name(), parameter.range());
        if range.start() < range.end() && body.contains(&format!(":{name}")) {
            let _ = writeln!(script, "\\set {name} random({}, {})", range.start(), range.end());
        }
    }
    script + &body
}

/// Returns `statement` as a line of a script, with pgbench variables as its parameters.
fn with_variables(statement: &Statement) -> String {
    statement.parameters.iter().fold(format!("{};\n", statement.sql), |sql, parameter| {
        sql.replacen('?', &format!(":{}", parameter.name()), 1)
    })
}
