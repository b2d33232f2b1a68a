//! The HTTP side of `quorate proxy`, which serves a node's SQL and Hrana API on behalf of a
//! cluster.
//!
//! The handlers are the node's, with a different [`Backend`](super::backend::Backend). A request is
//! retried on any available server with the same session and sequence number until it times out, so
//! a write is applied exactly once. The proxy has no user database: the cluster authorizes each
//! request by its token.
//!
//! Requests with the same token share one cluster client and its read position, which gives
//! read-your-writes and monotonic reads across servers.
//!
//! A node's limits on connections, headers, bodies, streams and subscribers apply. At most
//! [`pool::CLIENTS_MAX`] tokens are in use at once.

mod caller;
mod front;
mod layout;
mod pool;

use std::io;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode, header};
use quorate_core::NodeId;
use quorate_io::client::{ConnectError, Options};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

pub(super) use caller::Caller;
pub(super) use pool::Shown;

use self::front::{Front, routes};
use self::pool::Pool;
use super::EVENTS_MAX;
use super::access::{Given, Shut, is_by_address};
use super::hrana::Hrana;
use super::server::serve_by;
use crate::listening::Listening;

/// Time allowed for in-flight requests at shutdown.
pub(crate) const DRAIN_MAX_WAIT: Duration = Duration::from_secs(15);

/// State shared by all of the proxy's handlers.
#[derive(Clone)]
pub(crate) struct Proxy(Arc<Parts>);

/// The contents of a [`Proxy`].
pub(crate) struct Parts {
    pool: Pool,
    /// The operator's token, used for requests without one.
    lent: Option<Arc<str>>,
    pub(super) hrana: Arc<Hrana>,
    /// Random ID that identifies this process in batons.
    id: NodeId,
    listeners: Arc<Semaphore>,
    ended: watch::Receiver<bool>,
}

impl Deref for Proxy {
    type Target = Parts;

    fn deref(&self) -> &Parts {
        &self.0
    }
}

impl Proxy {
    /// Creates a proxy for the cluster in `options`, whose token is used for requests without one.
    /// `database` is the default for libSQL drivers. Event streams close once `ended` is set.
    ///
    /// # Errors
    /// The OS random number generator failed.
    pub(crate) fn new(
        mut options: Options,
        database: Option<String>,
        ended: watch::Receiver<bool>,
    ) -> io::Result<Self> {
        let lent = options.token.take().map(Into::into);
        let mut id = [0; 16];
        getrandom::fill(&mut id).map_err(io::Error::other)?;
        Ok(Self(Arc::new(Parts {
            pool: Pool::new(options),
            lent,
            hrana: Arc::new(Hrana::new(database)?),
            id: NodeId(u128::from_le_bytes(id)),
            listeners: Arc::new(Semaphore::new(EVENTS_MAX)),
            ended,
        })))
    }

    /// Starts connecting with the operator's token, if any.
    ///
    /// # Errors
    /// A setup error that would make every request fail.
    pub(crate) async fn begin(&self) -> Result<(), ConnectError> {
        let shown = Shown::of(self.lent.as_deref());
        self.pool.client(shown, self.lent.as_deref()).await.map(|_| ())
    }

    /// Returns the reason if no server is reachable within `timeout`.
    pub(crate) async fn unreached(&self, timeout: Duration) -> Option<String> {
        let caller = Caller::new(self.clone(), self.lent.clone());
        let deadline = Instant::now() + timeout;
        match caller.let_in(timeout).await {
            Ok(_) => caller.without_server(deadline).await,
            Err(shut) => (shut.status != StatusCode::UNAUTHORIZED || self.lent.is_some())
                .then_some(shut.said),
        }
    }

    /// Identifies the caller from the request headers. The cluster validates the token later.
    ///
    /// # Errors
    /// The credentials cannot be forwarded, or an anonymous request may come from a web page.
    pub(super) fn caller(&self, headers: &HeaderMap) -> Result<Caller, Shut> {
        let no = |status, said: &str| Err(Shut::new(status, said));
        let token = match Given::of(headers) {
            Given::Bearer(token) => Some(token.into()),
            // Any web page in a local browser can reach this port (CSRF).
            Given::Nothing if self.lent.is_some() && headers.contains_key(header::ORIGIN) => {
                return no(
                    StatusCode::UNAUTHORIZED,
                    "the proxy's token is not used for requests from a browser page (Origin \
                     header); send a user token as `Authorization: Bearer TOKEN`",
                );
            }
            // Prevent DNS rebinding. This matters even without a default token, because a cluster
            // without users trusts the proxy as a local client.
            Given::Nothing if !is_by_address(headers) => {
                return no(
                    StatusCode::UNAUTHORIZED,
                    "requests without a token must address the proxy by IP address or as \
                     localhost, to prevent DNS rebinding from a browser. To use a host name, send \
                     a user token as `Authorization: Bearer TOKEN`",
                );
            }
            Given::Nothing => self.lent.clone(),
            Given::Basic { .. } => {
                return no(
                    StatusCode::UNAUTHORIZED,
                    "the proxy does not support password authentication: send a user token as \
                     `Authorization: Bearer TOKEN`; an admin can create one with `quorate user \
                     token add NAME`",
                );
            }
            Given::Unreadable => {
                return no(
                    StatusCode::UNAUTHORIZED,
                    "malformed Authorization header: expected `Bearer TOKEN`",
                );
            }
        };
        Ok(Caller::new(self.clone(), token))
    }
}

/// Serves until shutdown, then drains in-flight requests for up to [`DRAIN_MAX_WAIT`].
pub(crate) async fn serve(listening: Listening, proxy: Proxy, tls: Option<TlsAcceptor>) {
    let (routes, ended) = (routes(proxy.clone()), proxy.ended.clone());
    let sweeping = tokio::spawn(pool::sweep(proxy.clone()));
    let front = move |_| Front::new(proxy.clone(), routes.clone());
    serve_by(listening, front, tls, ended, DRAIN_MAX_WAIT).await;
    sweeping.abort();
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy(token: Option<&str>) -> Proxy {
        let mut options = Options::new(vec![("127.0.0.1".to_owned(), 1)]);
        options.token = token.map(str::to_owned);
        Proxy::new(options, None, watch::channel(false).1).unwrap()
    }

    fn shown(proxy: &Proxy, headers: &[(&'static str, &str)]) -> Result<Shown, StatusCode> {
        let pairs = headers
            .iter()
            .map(|(name, value)| (header::HeaderName::from_static(name), value.parse().unwrap()));
        let headers: HeaderMap = pairs.collect();
        proxy.caller(&headers).map(|caller| caller.shown()).map_err(|shut| shut.status)
    }

    #[test]
    fn proxy_token_is_used_only_for_requests_without_one() {
        let (own, lending) = (proxy(None), proxy(Some("lent")));
        let of = |token| Ok(Shown::of(token));
        for proxy in [&own, &lending] {
            let mine = [("authorization", "Bearer mine")];
            assert_eq!(shown(proxy, &mine), of(Some("mine")));
            let page = [mine[0], ("origin", "http://localhost")];
            assert_eq!(shown(proxy, &page), of(Some("mine")));
            for wrong in ["Basic YTpi", "Bearer a b c", "Digest x"] {
                let is = shown(proxy, &[("authorization", wrong)]);
                // The token's format is left for the cluster to validate.
                let expected = match wrong {
                    "Bearer a b c" => of(Some("a b c")),
                    _ => Err(StatusCode::UNAUTHORIZED),
                };
                assert_eq!(is, expected, "{wrong}");
            }
        }
        // Drivers without a token send a bare `Bearer`.
        for nothing in [&[][..], &[("authorization", "Bearer")]] {
            assert_eq!(shown(&own, nothing), of(None));
            assert_eq!(shown(&lending, nothing), of(Some("lent")));
        }
    }

    #[test]
    fn browser_page_does_not_get_proxy_token() {
        let page = [("origin", "http://elsewhere.example")];
        assert_eq!(shown(&proxy(Some("lent")), &page), Err(StatusCode::UNAUTHORIZED));
        // Without a default token, the cluster decides.
        assert_eq!(shown(&proxy(None), &page), Ok(Shown::of(None)));
    }

    #[test]
    fn request_by_host_name_requires_token() {
        for proxy in [proxy(Some("lent")), proxy(None)] {
            let name = ("host", "evil.example:8081");
            assert_eq!(shown(&proxy, &[name]), Err(StatusCode::UNAUTHORIZED));
            let mine = [name, ("authorization", "Bearer mine")];
            assert_eq!(shown(&proxy, &mine), Ok(Shown::of(Some("mine"))));
            assert!(shown(&proxy, &[("host", "localhost:8081")]).is_ok());
        }
    }

    #[test]
    fn each_proxy_has_a_distinct_id() {
        assert_ne!(proxy(None).id, proxy(None).id);
    }
}
