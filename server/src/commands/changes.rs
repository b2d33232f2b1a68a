//! `quorate changes`: prints a shard's change feed.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use quorate_backup_store::format_time;
use quorate_client::changes::{
    Bookmark, Change, ChangeOptions, Event, FeedError, Message, RowChange, RowOp, SnapshotItem,
    Start,
};
use quorate_node::WallTime;
use quorate_node::configuration::MAIN;
use quorate_node::sql::{RequestError, Value};
use quorate_service::changes::json::{self, Encoder, Format, Placed};
use quorate_service::changes::parse_start;
use quorate_service::changes::typed::OnMismatch;
use quorate_service::escape::printable;
use tokio::sync::oneshot;

use super::position_file::PositionFile;
use super::script::literals::{blob_literal, quoted};
use super::shell::connect::connect;
use super::signals;
use crate::args::Target;
use crate::exit::Failure;
use crate::output::print;
use crate::output::terminal;

/// The readable form shows this many characters of a value or a statement.
const VALUE_CHARS_MAX: usize = 60;
const SQL_CHARS_MAX: usize = 200;
/// Without `--follow`, the command fails once the cluster has been unavailable for this long.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Arguments of `quorate changes`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate db config demo --change-feed on --yes
  quorate changes demo --follow
  quorate changes demo --tables orders,items --json
  quorate changes demo --snapshot --follow --json    all rows, and then their changes

If its node fails, the command continues at another, and prints each change exactly once.")]
pub(crate) struct Changes {
    /// DB or DB/SHARD [default shard: main]
    database: String,
    /// Keep waiting for further changes
    #[arg(long, short)]
    follow: bool,
    /// Begin after this position, `now`, or with the `earliest` change that is kept [default: now
    /// with --follow or --snapshot, otherwise earliest]
    #[arg(long, value_name = "POSITION", value_parser = parse_start)]
    after: Option<Start<Bookmark>>,
    /// Keep the position of the printed changes in this file. If it exists, it replaces --after
    #[arg(long, value_name = "FILE")]
    position_file: Option<PathBuf>,
    /// Show only these tables
    #[arg(long, value_name = "TABLES", value_delimiter = ',')]
    tables: Vec<String>,
    /// First list all rows, unless --after is still valid; and again whenever the position is gone
    #[arg(long)]
    snapshot: bool,
    /// Print one JSON object per line: Debezium's envelope for a row, or else one with the key "event"
    #[arg(long)]
    json: bool,
    /// The form of the JSON
    #[arg(long, value_enum, default_value_t, requires = "json")]
    format: Format,
    /// What a typed format does with a value that does not fit its column
    #[arg(long, value_enum, default_value_t, value_name = "ACTION", requires = "format")]
    on_mismatch: OnMismatch,
    /// Print only rows, which is all that parsers of Debezium's format accept. Fails if a
    /// snapshot or a change of the schema makes earlier rows invalid
    #[arg(long)]
    rows_only: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: &Changes) -> Result<(), Failure> {
    terminal::runtime()?.block_on(follow(args))
}

async fn follow(args: &Changes) -> Result<(), Failure> {
    let connection = connect(Some(&args.database), &args.target).await?;
    let database = connection.database.unwrap_or_default();
    let encoder = Encoder::new(&database, connection.shard.as_deref().unwrap_or(MAIN), args.format);
    let default = if args.follow || args.snapshot { Start::Now } else { Start::Earliest };
    let file = args
        .position_file
        .as_deref()
        .map(|path| PositionFile::open(path, &args.tables))
        .transpose()?;
    let saved = file.as_ref().and_then(PositionFile::position).map(Start::After);
    let (start, tables) = (saved.or(args.after.clone()).unwrap_or(default), args.tables.clone());
    let is_continued = start != Start::Now;
    let mut stream =
        connection.client.changes(ChangeOptions { start, tables, snapshot: args.snapshot });
    let mut printer = Printer { args, encoder, file, position: None, out: Vec::new() };
    let (stop, mut stopped) = oneshot::channel();
    // A signal must not separate the output from its position.
    if printer.file.is_some() {
        let killed = "killed by a second signal; the next run may repeat events";
        signals::StopSignals::catch()?.listen(move || _ = stop.send(()), || {}, killed);
    }
    let mut waiting_since = None;
    loop {
        if !stream.has_buffered() {
            printer.flush()?;
        }
        let message = tokio::select! {
            biased;
            _ = &mut stopped, if !stream.has_buffered() => {
                return match args.follow {
                    true => Ok(()),
                    false => Err(Failure::Killed("interrupted; the position is saved".to_owned())),
                };
            }
            message = stream.next() => message,
        };
        match message.map_err(failure)? {
            Message::CaughtUp(position) if !args.follow => {
                printer.position = Some(position.into());
                printer.flush()?;
                if args.position_file.is_none() {
                    eprintln!("no further changes; continue with --after {position}");
                }
                return Ok(());
            }
            Message::Waiting(error) => match waiting_since {
                None => {
                    eprintln!("waiting for the cluster: {}", printable(&error.to_string()));
                    waiting_since = Some(Instant::now());
                }
                Some(since) if !args.follow && since.elapsed() > WAIT_MAX => {
                    return Err(Failure::NoQuorum(error.to_string()));
                }
                Some(_) => {}
            },
            Message::Reset if args.rows_only && (printer.position.is_some() || is_continued) => {
                printer.flush()?;
                return Err(rows_invalid("a snapshot replaces them"));
            }
            Message::Event(Event { change, .. })
            | Message::Snapshot(SnapshotItem { change, .. })
                if args.rows_only && matches!(&change, Change::Schema(it) if it.changes_rows) =>
            {
                printer.flush()?;
                return Err(rows_invalid(&describe(&change)));
            }
            message => {
                waiting_since = None;
                printer.add(&message)?;
            }
        }
    }
}

fn rows_invalid(cause: &str) -> Failure {
    Failure::Refused(format!(
        "the rows so far have become invalid ({cause}), which --rows-only cannot express; discard \
         them, and start again with --snapshot and without --after or the old position file"
    ))
}

fn failure(error: FeedError) -> Failure {
    match error {
        FeedError::Request(RequestError::Denied(_) | RequestError::Unauthenticated(_)) => {
            Failure::PermissionDenied(error.to_string())
        }
        _ if error.is_gone() => Failure::Refused(format!("{error} with --snapshot")),
        _ => Failure::refused(error),
    }
}

struct Printer<'a> {
    args: &'a Changes,
    encoder: Encoder,
    file: Option<PositionFile>,
    /// The position at the end of `out`.
    position: Option<Bookmark>,
    out: Vec<u8>,
}

impl Printer<'_> {
    fn flush(&mut self) -> Result<(), Failure> {
        print(&String::from_utf8_lossy(&std::mem::take(&mut self.out)))?;
        let due = self.file.as_mut().zip(self.position.as_ref());
        due.map_or(Ok(()), |(file, position)| file.save(position))
    }

    fn add(&mut self, message: &Message) -> Result<(), Failure> {
        let event: Option<Placed<'_>> = match message {
            Message::Event(event) => Some(event.into()),
            Message::Snapshot(item) => Some(item.into()),
            Message::Ready(position) | Message::CaughtUp(position) => {
                self.position = Some((*position).into());
                None
            }
            Message::Reset | Message::Waiting(_) => None,
        };
        let before = self.out.len();
        if self.args.rows_only && !matches!(event, Some(Placed { change: Change::Row(_), .. })) {
            if let Some(Placed { change, is_listed: false, .. }) = event {
                eprintln!("not printed: {}", describe(change));
            }
        } else if !self.args.json {
            self.add_text(message);
        } else if let Err(failure) = self.add_json(message, event.as_ref()) {
            self.out.truncate(before);
            return self.flush().and(Err(failure));
        }
        self.out.extend((self.out.len() > before).then_some(b'\n'));
        self.position = event.map(|event| event.position).or(self.position.take());
        Ok(())
    }

    fn add_json(&mut self, message: &Message, event: Option<&Placed<'_>>) -> Result<(), Failure> {
        let out = &mut self.out;
        match (message, event) {
            (_, Some(event)) => {
                let mismatch = self.encoder.begin_event(out, event);
                let error =
                    mismatch.and_then(|it| it.error(self.args.on_mismatch, "--on-mismatch null"));
                error.map_or(Ok(()), |error| Err(Failure::Refused(error)))?;
                self.encoder.end_event(out, event.is_last);
            }
            (Message::Reset, _) => out.extend(json::control("reset", None).bytes()),
            (Message::Ready(_), _) => {
                out.extend(json::control("ready", self.position.as_ref()).bytes())
            }
            _ => {}
        }
        Ok(())
    }

    fn add_text(&mut self, message: &Message) {
        let line = match message {
            Message::Event(event) => {
                let time = format_time(WallTime(event.time_ms.saturating_mul(1000)));
                let time = time.get(..19).unwrap_or_default();
                format!("{time}Z  #{}  {}", event.transaction, describe(&event.change))
            }
            Message::Snapshot(item) => format!("snapshot  {}", describe(&item.change)),
            Message::Reset => "-- a snapshot replaces everything so far".to_owned(),
            Message::Ready(position) => format!("-- changes after {position}"),
            _ => return,
        };
        self.out.extend(line.bytes());
    }
}

/// One line about a change.
fn describe(change: &Change) -> String {
    let text = match change {
        Change::Row(row) => describe_row(row),
        Change::Schema(schema) => {
            let sql = Vec::from_iter(schema.sql.split_whitespace()).join(" ");
            let table = change.table().map(|name| format!("{name}  ")).unwrap_or_default();
            format!("SCHEMA {table}{}", shortened(sql, SQL_CHARS_MAX))
        }
    };
    printable(&text).replace('\n', "\\n")
}

fn describe_row(change: &RowChange) -> String {
    let op = match change.op {
        RowOp::Insert => "INSERT",
        RowOp::Update => "UPDATE",
        RowOp::Delete => "DELETE",
        RowOp::Read => "ROW   ",
    };
    let (mut text, key) = (format!("{op} {} ", change.table.name), change.key());
    for (name, value) in &key {
        let _ = write!(text, " {name}={}", literal(value));
    }
    let shown = if change.after.is_some() { &change.after } else { &change.before };
    let replaced = if change.op == RowOp::Update { &change.before } else { &None };
    let mut old = json::cells(change, replaced);
    for (name, _, value) in json::cells(change, shown) {
        let _ = match old.next() {
            Some((.., old)) if old != value => {
                write!(text, " {name}={} -> {}", literal(old), literal(value))
            }
            None if key.iter().all(|(key, _)| *key != name) => {
                write!(text, " {name}={}", literal(value))
            }
            _ => Ok(()),
        };
    }
    text
}

fn literal(value: &Value) -> String {
    let text = match value {
        Value::Null => "NULL".to_owned(),
        Value::Integer(number) => number.to_string(),
        Value::Real(number) => format!("{number:?}"),
        Value::Text(text) => quoted(text, '\''),
        Value::Blob(bytes) | Value::RawText(bytes) => {
            blob_literal(&bytes[..bytes.len().min(VALUE_CHARS_MAX)])
        }
    };
    shortened(text, VALUE_CHARS_MAX)
}

fn shortened(text: String, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}
