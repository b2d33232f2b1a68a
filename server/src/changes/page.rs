//! A feed as JSON pages. A consumer applies a page's `reset`, then its `schemas`, then its `changes`.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::changes::Update;
use quorate_core::feed::{Change, FeedError, FeedPosition, MalformedFeed};

use super::output::Output;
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

/// Writes the comma before an item of an array that has `count` so far, and counts it.
fn begin_item(text: &mut Vec<u8>, count: &mut usize) {
    text.extend((*count > 0).then_some(b','));
    *count += 1;
}

const START: &[u8] = br#"{"changes":["#;

/// The text from the end of `changes` on.
fn ending(schemas: &[u8], next: FeedPosition, (reset, more): (bool, bool)) -> Bytes {
    let rest = format!(r#"],"reset":{reset},"next":"{next}","more":{more}}}"#);
    [br#"],"schemas":["#, schemas, rest.as_bytes()].concat().into()
}

async fn events(
    mut consumer: Consumer,
    mut next: FeedPosition,
    limits: PageLimits,
) -> Result<Body, FeedError> {
    let (started, mut out) = (Instant::now(), Output::from(Bytes::from(START)));
    let (mut schemas, mut schema_count, mut row_count) = (Vec::new(), 0, 0);
    let more = 'reading: loop {
        let (events, position, is_caught_up) = match consumer.next().await? {
            Update::Events { events, position, is_caught_up } => (events, position, is_caught_up),
            _ => return Ok(snapshot(consumer)),
        };
        for (event, is_last) in events {
            if row_count + schema_count >= limits.events || event.is_schema && row_count > 0 {
                break 'reading true;
            }
            if event.is_schema {
                begin_item(&mut schemas, &mut schema_count);
                schemas.extend_from_slice(&event.json);
                json::end_event(&mut schemas, is_last);
            } else {
                begin_item(out.tail(), &mut row_count);
                out.push(&event.json);
                json::end_event(out.tail(), is_last);
            }
            next = event.position;
        }
        next = position.unwrap_or(next);
        let wait = if is_caught_up { limits.wait } else { limits.wait.max(SCAN_TIME_MAX) };
        // Without a position, the next page would have to read the same events again.
        if row_count + schema_count > 0 || position.is_some() && started.elapsed() >= wait {
            break !is_caught_up;
        }
    };
    out.push(&ending(&schemas, next, (false, more)));
    Ok(match <[Bytes; 1]>::try_from(out.into_pieces()) {
        Ok([whole]) => whole.into(),
        Err(pieces) => Body::from_stream(stream::iter(pieces).map(Ok::<_, Infallible>)),
    })
}

/// Streams the snapshot that `consumer` has begun. If it fails, the response is cut off.
fn snapshot(consumer: Consumer) -> Body {
    let texts = stream::try_unfold(Some((consumer, Vec::new(), [0, 0])), async |state| {
        let Some((mut consumer, mut schemas, mut counts)) = state else { return Ok(None) };
        let (head, changes) = match consumer.next().await? {
            Update::Snapshot(head, changes) => (head, changes),
            Update::Ready(next) => return Ok(Some((ending(&schemas, next, (true, true)), None))),
            _ => return Err(FeedError::from(MalformedFeed)),
        };
        let mut rows = Vec::new();
        for change in changes {
            let (text, count) = match change {
                Change::Schema(_) => (&mut schemas, &mut counts[0]),
                Change::Row(_) => (&mut rows, &mut counts[1]),
            };
            begin_item(text, count);
            consumer.source.encoder().snapshot_item(text, head, &change);
        }
        Ok(Some((consumer.source.intake().settle(rows), Some((consumer, schemas, counts)))))
    });
    let texts = texts.inspect_err(|error| tracing::warn!(%error, "feed snapshot ended early"));
    let pieces = |text| stream::iter(Output::from(text).into_pieces()).map(Ok::<_, FeedError>);
    Body::from_stream(stream::iter([Ok(START.into())]).chain(texts.map_ok(pieces).try_flatten()))
}
