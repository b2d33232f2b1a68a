//! A client that is following a feed, whether by pages or as a stream.

use std::sync::Arc;

use axum::http::StatusCode;
use quorate_client::changes::{Subscription, Update};
use quorate_node::feed::{Bookmark, FeedError, SnapshotPart};
use quorate_node::sql::RequestError;
use serde_json::json;

use super::json::Encoder;
use super::shared::{EncodedEvent, Source};
use super::typed::OnMismatch;
use crate::gateway::errors;
use crate::shutdown::{Phase, Shutdown};

/// What a consumer receives next.
pub(super) struct Delivery {
    pub stage: Stage,
    /// Each with whether it is the last of its transaction.
    pub events: Vec<(Arc<EncodedEvent>, bool)>,
    /// The position after them, unless a further one is being held back.
    pub position: Option<Bookmark>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The first part of a snapshot.
    Reset,
    Snapshot,
    /// Changes follow. There are no events.
    Ready,
    Behind,
    CaughtUp,
}

/// The status and the body that report an error.
pub(super) struct Refusal(pub StatusCode, pub serde_json::Value);

impl Refusal {
    pub(super) fn new(status: StatusCode, kind: &str, message: &str) -> Self {
        Self(status, json!({ "error": message, "outcome": "nothing-done", "kind": kind }))
    }
}

pub(super) struct Consumer {
    subscription: Subscription<Source>,
    source: Source,
    shutdown: Shutdown,
    on_mismatch: OnMismatch,
    /// The error that follows the events delivered so far.
    refusal: Option<Refusal>,
}

impl Consumer {
    pub(super) fn new(
        subscription: Subscription<Source>,
        source: Source,
        shutdown: Shutdown,
        on_mismatch: OnMismatch,
    ) -> Self {
        Self { subscription, source, shutdown, on_mismatch, refusal: None }
    }

    pub(super) fn encoder(&self) -> &Encoder {
        self.source.encoder()
    }

    /// Waits for the next delivery. Must not be called after an error.
    pub(super) async fn next(&mut self) -> Result<Delivery, Refusal> {
        self.refusal.take().map_or(Ok(()), Err)?;
        let mut delivery = self.read().await.map_err(|error| self.describe(&error))?;
        let refused = delivery.events.iter().enumerate().find_map(|(index, (event, _))| {
            Some((index, event.mismatch.as_ref()?.error(self.on_mismatch, "on_mismatch=null")?))
        });
        if let Some((index, message)) = refused {
            let refusal = Refusal::new(StatusCode::CONFLICT, "type-mismatch", &message);
            if index == 0 {
                return Err(refusal);
            }
            delivery.events.truncate(index);
            (delivery.position, self.refusal) = (None, Some(refusal));
            if delivery.stage == Stage::CaughtUp {
                delivery.stage = Stage::Behind;
            }
        }
        Ok(delivery)
    }

    async fn read(&mut self) -> Result<Delivery, FeedError> {
        // Other clients share this thread, and a backlog would never make this task wait.
        tokio::task::consume_budget().await;
        let update = tokio::select! {
            biased;
            () = self.shutdown.reached(Phase::Draining) => {
                Err(RequestError::Unavailable("this server is shutting down".to_owned()).into())
            }
            update = self.subscription.next() => update,
        }?;
        if self.source.is_revoked() {
            return Err(RequestError::access_revoked().into());
        }
        let (stage, events, position) = match update {
            Update::Snapshot(SnapshotPart { is_first, items, position }) => {
                let items = items.iter().map(Into::into);
                let events = self.source.encode(items, self.subscription.holds_rows());
                let events = events.into_iter().map(|event| (event, false)).collect();
                (if is_first { Stage::Reset } else { Stage::Snapshot }, events, Some(position))
            }
            Update::Ready(position) => (Stage::Ready, Vec::new(), Some(position.into())),
            Update::Events { events, position, is_caught_up } => {
                let stage = if is_caught_up { Stage::CaughtUp } else { Stage::Behind };
                (stage, events, position.map(Into::into))
            }
        };
        Ok(Delivery { stage, events, position })
    }

    fn describe(&self, error: &FeedError) -> Refusal {
        let ((status, kind), message) = match error {
            FeedError::Off => ((StatusCode::CONFLICT, "feed-off"), error.to_string()),
            FeedError::Pruned => ((StatusCode::GONE, "position-pruned"), error.to_string()),
            FeedError::OtherHistory => ((StatusCode::GONE, "position-unknown"), error.to_string()),
            FeedError::Request(error) => {
                (errors::classify(error), self.source.backend().describe_error(error))
            }
        };
        let status = if error.is_transient() { StatusCode::SERVICE_UNAVAILABLE } else { status };
        Refusal::new(status, kind, &message)
    }
}
