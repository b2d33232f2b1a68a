//! A feed as JSON pages. A consumer applies a page's `reset`, then its `schemas`, then its `changes`.

use std::convert::Infallible;
use std::io::Write as _;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use quorate_node::feed::Bookmark;

use super::consumer::{Consumer, Delivery, Refusal, Stage};
use super::json::Encoder;
use super::output::{LARGE_BYTES, Output};
use super::shared::EncodedEvent;

/// A page without selected events is returned after reading the feed for this long.
const SCAN_TIME_MAX: Duration = Duration::from_secs(1);

/// The bounds of a page.
#[derive(Clone, Copy)]
pub(super) struct PageLimits {
    /// The largest number of events in the page.
    pub events: u32,
    /// How long to wait for an event if there is none.
    pub wait: Duration,
}

/// The items of a JSON array.
#[derive(Default)]
struct List {
    text: Output,
    count: u32,
}

#[derive(Default)]
struct Page {
    reset: bool,
    schemas: List,
    changes: List,
    bytes: usize,
    next: Option<Bookmark>,
}

/// Responds with the next page of `consumer`.
pub(super) async fn respond(
    mut consumer: Consumer,
    limits: PageLimits,
) -> Result<Response, Refusal> {
    let (started, mut page) = (Instant::now(), Page::default());
    let more = 'reading: loop {
        let Delivery { stage, events, position } = match consumer.next().await {
            Err(_) if page.count() > 0 => break true,
            delivery => delivery?,
        };
        if stage == Stage::Reset {
            page = Page { reset: true, ..Page::default() };
        }
        for (event, is_last) in &events {
            // No earlier row belongs to a table that is only now being listed.
            let must_follow = event.is_schema && !event.is_listed && page.changes.count > 0;
            if must_follow || page.count() >= limits.events {
                break 'reading true;
            }
            page.add(consumer.encoder(), event, *is_last);
        }
        // Without a position, the next page would have to read the same events again.
        let has_waited = |time| position.is_some() && started.elapsed() >= time;
        let is_done = match stage {
            Stage::Ready => false,
            // If changes alone ended the page, steady writes would keep the snapshot from advancing.
            Stage::Reset | Stage::Snapshot => {
                events.iter().any(|(event, _)| event.is_listed)
                    || position.as_ref().is_some_and(|it| !it.is_in_snapshot())
                    || page.bytes > LARGE_BYTES
                    || has_waited(SCAN_TIME_MAX)
            }
            Stage::Behind => page.count() > 0 || has_waited(limits.wait.max(SCAN_TIME_MAX)),
            Stage::CaughtUp => page.count() > 0 || has_waited(limits.wait),
        };
        page.next = position.or(page.next);
        if is_done {
            break stage != Stage::CaughtUp;
        }
    };
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    Ok((headers, page.into_body(more)?).into_response())
}

impl Page {
    fn count(&self) -> u32 {
        self.schemas.count + self.changes.count
    }

    fn add(&mut self, encoder: &Encoder, event: &EncodedEvent, is_last: bool) {
        let List { text, count } =
            if event.is_schema { &mut self.schemas } else { &mut self.changes };
        text.tail().extend((*count > 0).then_some(b','));
        text.push(&event.json);
        encoder.end_event(text.tail(), is_last);
        *count += 1;
        self.bytes += event.json.len();
        self.next = Some(event.position.clone());
    }

    fn into_body(self, more: bool) -> Result<Body, Refusal> {
        let Some(next) = self.next.filter(Bookmark::is_resumable) else {
            let message = "this page of the snapshot ends at a key that is too long for a position; \
                           read the snapshot as a stream";
            return Err(Refusal::new(StatusCode::CONFLICT, "key-too-long", message));
        };
        let (mut out, lsn, snapshot) = (Output::default(), next.at().lsn(), next.is_in_snapshot());
        let _ = write!(out.tail(), r#"{{"reset":{},"schemas":["#, self.reset);
        out.append(self.schemas.text);
        out.tail().extend_from_slice(br#"],"changes":["#);
        out.append(self.changes.text);
        let _ = write!(
            out.tail(),
            r#"],"next":"{next}","lsn":{lsn},"snapshot":{snapshot},"more":{more}}}"#
        );
        Ok(match <[Bytes; 1]>::try_from(out.into_pieces()) {
            Ok([whole]) => whole.into(),
            Err(pieces) => Body::from_stream(stream::iter(pieces).map(Ok::<_, Infallible>)),
        })
    }
}
