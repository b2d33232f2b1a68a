//! A feed as JSON pages. A consumer applies a page's `reset`, then its `schemas`, then its `changes`.

use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use quorate_core::feed::{Change, FeedError, FeedPosition, MalformedFeed};
use quorate_io::client::changes::Update;

use super::{Consumer, ServerUpdate, json};

/// A page without selected events is returned after reading the feed for this long.
const SCAN_TIME_MAX: Duration = Duration::from_secs(1);

/// The bounds of a page.
#[derive(Clone, Copy)]
pub(super) struct PageLimits {
    /// The most events, except in a snapshot.
    pub events: usize,
    /// How long to wait for an event if there is none.
    pub wait: Duration,
}

/// Responds with the page that begins with `first`.
pub(super) async fn respond(
    consumer: Consumer,
    first: ServerUpdate,
    limits: PageLimits,
) -> Result<Response, FeedError> {
    let body = match first {
        Update::Ready(start) => events(consumer, start, limits).await?,
        _ => snapshot(consumer),
    };
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    Ok((headers, body).into_response())
}

/// The items of a JSON array so far.
#[derive(Default)]
struct List {
    text: Vec<u8>,
    count: usize,
}

impl List {
    /// Returns the text to which the next item is to be appended.
    fn next_item(&mut self) -> &mut Vec<u8> {
        self.text.extend((self.count > 0).then_some(b','));
        self.count += 1;
        &mut self.text
    }
}

const START: &[u8] = br#"{"changes":["#;

/// The text from the end of `changes` on.
fn ending(schemas: &List, next: FeedPosition, (reset, more): (bool, bool)) -> Vec<u8> {
    let rest = format!(r#"],"reset":{reset},"next":"{next}","more":{more}}}"#);
    [br#"],"schemas":["#, &schemas.text[..], rest.as_bytes()].concat()
}

async fn events(
    mut consumer: Consumer,
    mut next: FeedPosition,
    limits: PageLimits,
) -> Result<Body, FeedError> {
    let (started, mut changes, mut schemas) = (Instant::now(), List::default(), List::default());
    let more = 'reading: loop {
        let (events, position, is_caught_up) = match consumer.next().await? {
            Update::Events { events, position, is_caught_up } => (events, position, is_caught_up),
            _ => return Ok(snapshot(consumer)),
        };
        for (event, is_last) in events {
            let is_full = changes.count + schemas.count >= limits.events;
            if is_full || event.is_schema && changes.count > 0 {
                break 'reading true;
            }
            let out = if event.is_schema { schemas.next_item() } else { changes.next_item() };
            out.extend_from_slice(&event.json);
            json::end_event(out, is_last);
            next = event.position;
        }
        next = position.unwrap_or(next);
        let wait = if is_caught_up { limits.wait } else { limits.wait.max(SCAN_TIME_MAX) };
        // Without a position, the next page would have to read the same events again.
        if changes.count + schemas.count > 0 || position.is_some() && started.elapsed() >= wait {
            break !is_caught_up;
        }
    };
    Ok([START, &changes.text, &ending(&schemas, next, (false, more))].concat().into())
}

/// Streams the snapshot that `consumer` has begun. If it fails, the response is cut off.
fn snapshot(consumer: Consumer) -> Body {
    let state = Some((consumer, List::default(), List::default()));
    let rest = stream::try_unfold(state, async |state| {
        let Some((mut consumer, mut rows, mut schemas)) = state else { return Ok(None) };
        let (head, changes) = match consumer.next().await? {
            Update::Snapshot(head, changes) => (head, changes),
            Update::Ready(next) => return Ok(Some((ending(&schemas, next, (true, true)), None))),
            _ => return Err(FeedError::from(MalformedFeed)),
        };
        for change in &changes {
            let list = if matches!(change, Change::Schema(_)) { &mut schemas } else { &mut rows };
            consumer.source.encoder().snapshot_item(list.next_item(), head, change);
        }
        Ok(Some((std::mem::take(&mut rows.text), Some((consumer, rows, schemas)))))
    });
    Body::from_stream(stream::iter([Ok(START.to_vec())]).chain(rest).map(|it| it.map(Bytes::from)))
}
