//! A feed as server-sent events.
//!
//! The format avoids what some clients mishandle: each event has one data line, its id comes last,
//! and there are no comments, no ids without data and no `retry` without an event.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use quorate_node::feed::Bookmark;

use super::consumer::{Consumer, Delivery, Refusal, Stage};
use super::json;
use super::output::Output;

/// An idle stream sends its position this often.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Makes clients reconnect after this many milliseconds, instead of their default of seconds.
const RETRY: &str = "retry: 250\n";

/// Streams the deliveries of `consumer`.
pub(super) async fn respond(consumer: Consumer) -> Result<Response, Refusal> {
    let mut stream = EventStream { consumer, last_sent: Instant::now() };
    let delivery = stream.consumer.next().await?;
    let mut first = stream.encode(&delivery);
    if delivery.stage == Stage::Ready {
        // These events have been read already. If the first is refused, only a status keeps
        // `EventSource` from reconnecting forever.
        let delivery = stream.consumer.next().await?;
        first.extend(stream.encode(&delivery));
    }
    let rest = stream::unfold(Some(stream), async |stream| {
        let mut stream = stream?;
        Some(match stream.next().await {
            Ok(pieces) => (pieces, Some(stream)),
            Err(Refusal(status, body)) => {
                (vec![last_event(status == StatusCode::SERVICE_UNAVAILABLE, body).into()], None)
            }
        })
    });
    let pieces = stream::iter([first]).chain(rest).flat_map(stream::iter);
    Ok(response(Body::from_stream(pieces.map(Ok::<_, Infallible>))))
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

fn control(out: &mut Output, name: &str, position: Option<&Bookmark>) {
    let id = position.map(|position| format!("id: {position}\n")).unwrap_or_default();
    let data = json::control(name, position);
    out.tail().extend(format!("event: {name}\n{RETRY}data: {data}\n{id}\n").bytes());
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
    async fn next(&mut self) -> Result<Vec<Bytes>, Refusal> {
        loop {
            let delivery = self.consumer.next().await?;
            let pieces = self.encode(&delivery);
            if !pieces.is_empty() {
                self.last_sent = Instant::now();
                return Ok(pieces);
            }
        }
    }

    fn encode(&self, Delivery { stage, events, position }: &Delivery) -> Vec<Bytes> {
        let mut out = Output::default();
        match stage {
            Stage::Reset => control(&mut out, "reset", None),
            Stage::Ready => control(&mut out, "ready", position.as_ref()),
            _ if events.is_empty() && self.last_sent.elapsed() >= HEARTBEAT_INTERVAL => {
                control(&mut out, "heartbeat", position.as_ref());
            }
            _ => {}
        }
        for (event, is_last) in events {
            out.tail().extend_from_slice(prefix(event.is_schema));
            out.push(&event.json);
            self.consumer.encoder().end_event(out.tail(), *is_last);
            for part in [&b"\nid: "[..], event.id.as_bytes(), b"\n\n"] {
                out.tail().extend_from_slice(part);
            }
        }
        out.into_pieces()
    }
}
