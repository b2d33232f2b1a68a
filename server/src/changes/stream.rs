//! A feed as server-sent events.
//!
//! The format avoids what some clients mishandle: each event has one data line, its id comes last,
//! and there are no comments, no ids without data and no `retry` without an event.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::{HeaderName, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use quorate_client::changes::Update;
use quorate_core::feed::{Change, FeedError, FeedPosition};

use super::output::Output;
use super::{Consumer, ServerUpdate, describe, json};

/// An idle stream sends its position this often.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Makes clients reconnect after this many milliseconds, instead of their default of seconds.
const RETRY: &str = "retry: 250\n";

/// Streams `first`, and the updates of `consumer` that follow it.
pub(super) fn respond(consumer: Consumer, first: ServerUpdate) -> Response {
    let stream = EventStream { consumer, last_sent: Instant::now() };
    let first = stream.encode(first).into_pieces();
    let rest = stream::unfold(Some(stream), async |stream| {
        let mut stream = stream?;
        Some(match stream.next().await {
            Ok(pieces) => (pieces, Some(stream)),
            Err(error) => {
                let (_, body) = describe(stream.consumer.source.backend(), &error);
                (vec![last_event(error.is_transient(), body).into()], None)
            }
        })
    });
    let pieces = stream::iter([first]).chain(rest).flat_map(stream::iter);
    response(Body::from_stream(pieces.map(Ok::<_, Infallible>)))
}

pub(super) fn response(body: Body) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-store"),
        // Otherwise nginx holds events back.
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    (headers, body).into_response()
}

/// The event that ends a response because of the `error` in this JSON object: `wait` if a
/// reconnection may succeed, and otherwise `end`.
pub(super) fn last_event(is_transient: bool, mut error: serde_json::Value) -> String {
    let name = if is_transient { "wait" } else { "end" };
    error["event"] = name.into();
    format!("event: {name}\n{RETRY}data: {error}\n\n")
}

fn control(name: &str, position: Option<FeedPosition>) -> Output {
    let id = position.map(|position| format!("id: {position}\n")).unwrap_or_default();
    let data = json::control(name, position);
    Bytes::from(format!("event: {name}\n{RETRY}data: {data}\n{id}\n")).into()
}

/// Rows are events without a name, which `onmessage` receives.
fn prefix(is_schema: bool) -> &'static [u8] {
    if is_schema { b"event: schema\ndata: " } else { b"data: " }
}

struct EventStream {
    consumer: Consumer,
    last_sent: Instant,
}

impl EventStream {
    async fn next(&mut self) -> Result<Vec<Bytes>, FeedError> {
        loop {
            let update = self.consumer.next().await?;
            let pieces = self.encode(update).into_pieces();
            if !pieces.is_empty() {
                self.last_sent = Instant::now();
                return Ok(pieces);
            }
        }
    }

    fn encode(&self, update: ServerUpdate) -> Output {
        match update {
            Update::Reset(_) => control("reset", None),
            Update::Ready(position) => control("ready", Some(position)),
            Update::Snapshot(head, changes) => {
                let (source, mut text) = (&self.consumer.source, Vec::new());
                for change in changes {
                    text.extend_from_slice(prefix(matches!(change, Change::Schema(_))));
                    source.encoder().snapshot_item(&mut text, head, &change);
                    text.extend_from_slice(b"\n\n");
                }
                source.intake().settle(text).into()
            }
            Update::Events { events, position, .. } => {
                if events.is_empty() && self.last_sent.elapsed() >= HEARTBEAT_INTERVAL {
                    return control("heartbeat", position);
                }
                let mut out = Output::default();
                for (event, is_last) in events {
                    out.tail().extend_from_slice(prefix(event.is_schema));
                    out.push(&event.json);
                    json::end_event(out.tail(), is_last);
                    for part in [&b"\nid: "[..], event.id.as_bytes(), b"\n\n"] {
                        out.tail().extend_from_slice(part);
                    }
                }
                out
            }
        }
    }
}
