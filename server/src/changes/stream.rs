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
use quorate_core::feed::{Change, FeedError, FeedPosition};
use quorate_io::client::changes::Update;

use super::{Consumer, ServerUpdate, describe, json};

/// An idle stream sends its position this often.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Makes clients reconnect after this many milliseconds, instead of their default of seconds.
const RETRY: &str = "retry: 250\n";

/// Streams `first`, and the updates of `consumer` that follow it.
pub(super) fn respond(consumer: Consumer, first: &ServerUpdate) -> Response {
    let stream = EventStream { consumer, last_sent: Instant::now() };
    let first = Bytes::from(stream.encode(first));
    let rest = stream::unfold(Some(stream), async |stream| {
        let mut stream = stream?;
        Some(match stream.next().await {
            Ok(text) => (text.into(), Some(stream)),
            Err(error) => {
                let (_, body) = describe(stream.consumer.source.backend(), &error);
                (last_event(error.is_transient(), body).into(), None)
            }
        })
    });
    response(Body::from_stream(stream::iter([first]).chain(rest).map(Ok::<_, Infallible>)))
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

fn control(name: &str, position: Option<FeedPosition>) -> Vec<u8> {
    let id = position.map(|position| format!("id: {position}\n")).unwrap_or_default();
    format!("event: {name}\n{RETRY}data: {}\n{id}\n", json::control(name, position)).into()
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
    async fn next(&mut self) -> Result<Vec<u8>, FeedError> {
        loop {
            let update = self.consumer.next().await?;
            let text = self.encode(&update);
            if !text.is_empty() {
                self.last_sent = Instant::now();
                return Ok(text);
            }
        }
    }

    fn encode(&self, update: &ServerUpdate) -> Vec<u8> {
        let mut out = Vec::new();
        match update {
            Update::Reset(_) => return control("reset", None),
            Update::Ready(position) => return control("ready", Some(*position)),
            Update::Snapshot(head, changes) => {
                for change in changes {
                    out.extend_from_slice(prefix(matches!(change, Change::Schema(_))));
                    self.consumer.source.encoder().snapshot_item(&mut out, *head, change);
                    out.extend_from_slice(b"\n\n");
                }
            }
            Update::Events { events, position, .. } => {
                if events.is_empty() && self.last_sent.elapsed() >= HEARTBEAT_INTERVAL {
                    return control("heartbeat", *position);
                }
                out.reserve(events.iter().map(|(it, _)| it.json.len() + it.id.len() + 20).sum());
                for (event, is_last) in events {
                    out.extend_from_slice(prefix(event.is_schema));
                    out.extend_from_slice(&event.json);
                    json::end_event(&mut out, *is_last);
                    for part in [&b"\nid: "[..], event.id.as_bytes(), b"\n\n"] {
                        out.extend_from_slice(part);
                    }
                }
            }
        }
        out
    }
}
