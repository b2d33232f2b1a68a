//! `GET /events`: streams the layout and its changes as server-sent events.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures_util::{Stream, StreamExt as _, stream};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use crate::auth::{Need, Principal};
use crate::http::layout_feed::LayoutUpdate;
use crate::http::subscribers::Subscription;
use crate::http::{App, EVENTS_MAX};
use crate::shutdown::Phase;
use crate::web::unavailable;

/// Keep-alive interval, so that both ends detect a dead connection.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

struct EventSubscriber {
    app: App,
    changes: broadcast::Receiver<Arc<LayoutUpdate>>,
    /// The current layout, to be sent first. Set on subscription and after lagging.
    next: Option<Arc<LayoutUpdate>>,
    sent: Option<Arc<LayoutUpdate>>,
    /// Releases the subscriber slot on drop.
    _permit: Subscription,
}

/// Streams the current layout and then every change. The queue is bounded: a slow subscriber skips
/// to the latest version.
pub(crate) async fn serve(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
) -> Response {
    let Some(permit) = app.subscribers.admit(principal.caller().map(|it| it.name())) else {
        let message = format!(
            "too many event subscribers (limit {EVENTS_MAX}, of which each user has a share); use \
             another server"
        );
        return unavailable(message);
    };
    let subscriber = EventSubscriber::new(app, permit);
    let events =
        stream::unfold((subscriber, principal), |(mut subscriber, principal)| async move {
            let update = subscriber.next_for(&principal).await?;
            let (version, sent) = (update.configuration.version.0, subscriber.sent.take());
            let event = match sent.and_then(|sent| update.changes_for(&principal, &sent)) {
                Some(json) => layout_event("changes", version, &json),
                None => layout_event("layout", version, &update.json_for(&principal)),
            };
            subscriber.sent = Some(update);
            Some((event, (subscriber, principal)))
        });
    sse_response(events)
}

impl EventSubscriber {
    fn new(app: App, permit: Subscription) -> Self {
        // Subscribe before reading the current state, so that no change is missed.
        let changes = app.layout_feed.changes();
        let next = app.layout_feed.newest();
        Self { app, changes, next, sent: None, _permit: permit }
    }

    /// Returns the next layout, or `None` once `principal` has lost access: its token was revoked
    /// or has expired, or it is anonymous and users now exist.
    async fn next_for(&mut self, principal: &Principal) -> Option<Arc<LayoutUpdate>> {
        loop {
            // Wake up periodically, because token expiry causes no event.
            let next = tokio::time::timeout(KEEP_ALIVE, self.next()).await;
            let config = match &next {
                Ok(update) => Some(Arc::clone(&update.as_ref()?.configuration)),
                Err(_) => self.app.handle.configuration(),
            };
            principal.check(Need::Identity, Some(config.as_deref()?)).ok()?;
            if let Ok(update) = next {
                return update;
            }
        }
    }

    async fn next(&mut self) -> Option<Arc<LayoutUpdate>> {
        loop {
            if let Some(update) = self.next.take() {
                return Some(update);
            }
            let change = tokio::select! {
                change = self.changes.recv() => change,
                // End the stream, so that it does not delay the shutdown.
                () = self.app.shutdown.reached(Phase::Draining) => return None,
                _ = self.app.handle.stopped() => return None,
            };
            match change {
                Ok(update) => return Some(update),
                Err(RecvError::Lagged(_)) => {
                    self.changes = self.app.layout_feed.changes();
                    self.next = self.app.layout_feed.newest();
                }
                Err(RecvError::Closed) => return None,
            }
        }
    }
}

pub(crate) fn layout_event(name: &str, version: u64, json: &str) -> Event {
    Event::default().event(name).id(version.to_string()).data(json)
}

/// Sends `events` as server-sent events, with keep-alive comments in between.
pub(crate) fn sse_response(events: impl Stream<Item = Event> + Send + 'static) -> Response {
    let keep_alive = KeepAlive::new().interval(KEEP_ALIVE).text("alive");
    Sse::new(events.map(Ok::<_, Infallible>)).keep_alive(keep_alive).into_response()
}

#[cfg(test)]
mod tests {
    use quorate_node::ConfigVersion;
    use quorate_node::configuration::Configuration;
    use quorate_runtime::Layout;

    use super::*;
    use crate::http::subscribers::Subscribers;
    use crate::test_support;

    fn version(version: u64) -> impl FnOnce(&mut Layout) {
        let configuration =
            Configuration { version: ConfigVersion(version), ..test_support::bootstrapped() };
        |layout| layout.configuration = Some(Arc::new(configuration))
    }

    async fn next(subscriber: &mut EventSubscriber) -> u64 {
        subscriber.next().await.unwrap().configuration.version.0
    }

    #[tokio::test]
    async fn subscriber_gets_every_version_and_slow_one_skips_to_latest() {
        let (app, inbox) = test_support::app();
        let permits = Subscribers::new(2);
        let permit = || permits.admit(None).unwrap();
        let mut early = EventSubscriber::new(app.clone(), permit());
        inbox.publish(version(1));
        let mut quick = EventSubscriber::new(app.clone(), permit());
        assert_eq!((next(&mut early).await, next(&mut quick).await), (1, 1));
        for n in 2..=200 {
            inbox.publish(version(n));
            assert_eq!(next(&mut quick).await, n, "a subscriber that keeps up misses nothing");
        }
        assert_eq!(next(&mut early).await, 200, "a lagging subscriber skips to the latest version");
        inbox.publish(version(201));
        assert_eq!(next(&mut early).await, 201);
        inbox.close(quorate_node::StopReason::Left);
        assert!(early.next().await.is_none(), "the stream ends when the node stops");
        drop((early, quick));
        assert!(
            [(); 2].map(|()| permits.admit(None)).iter().all(Option::is_some),
            "both are released"
        );
    }
}
