//! The HTTP side of `quorate proxy`, which serves a node's SQL and Hrana API on behalf of a
//! cluster.
//!
//! The handlers are the node's, with a different [`Backend`](crate::gateway::Backend). A
//! request is retried on any available server with the same session and sequence number until it
//! times out, so a write is applied exactly once. The proxy has no user database: the cluster
//! authorizes each request by its token.
//!
//! Requests with the same token share one cluster client and its read position, which gives
//! read-your-writes and monotonic reads across servers.
//!
//! A node's limits on connections, headers, bodies, streams and subscribers apply. At most
//! [`pool::CLIENTS_MAX`] tokens are in use at once.

mod borrower;
mod caller;
mod layout;
mod pool;
mod routes;

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode, header};
use futures_util::FutureExt as _;
use hyper::service::service_fn;
use quorate_client::{ConnectError, Options};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

pub(crate) use self::borrower::Borrower;
pub use self::caller::ProxyCaller;
use self::pool::ClientPool;
pub(crate) use self::pool::TokenKey;
use self::routes::{dispatch, routes};
use crate::auth::{AuthRejection, Credentials, Peer, host_is_ip_or_localhost};
use crate::changes::Feeds;
use crate::hrana::HranaState;
use crate::http::server::serve_with;
use crate::http::{EVENTS_MAX, Tls};
use crate::listener::BoundListener;
use crate::shutdown::{Phase, Shutdown};
use crate::timeouts::ClientTimeouts;

/// State shared by all of the proxy's handlers.
pub(crate) type Proxy = Arc<ProxyState>;

/// The contents of a [`Proxy`].
pub struct ProxyState {
    pool: ClientPool,
    /// The operator's token, used for requests without one.
    default_token: Option<Arc<str>>,
    pub(crate) hrana: Arc<HranaState>,
    feeds: Feeds,
    timeouts: ClientTimeouts,
    subscriber_slots: Arc<Semaphore>,
    pub shutdown: Shutdown,
    /// The certificate of the proxy's own port, if it has one.
    pub tls: OnceLock<Arc<Tls>>,
}

impl ProxyState {
    /// Creates a proxy for the cluster in `options`, whose token is used for requests without one.
    /// `database` is the default for libSQL drivers.
    pub fn new(
        mut options: Options,
        database: Option<String>,
        timeouts: ClientTimeouts,
    ) -> io::Result<Proxy> {
        let default_token = options.token.take().map(Into::into);

        Ok(Arc::new(Self {
            pool: ClientPool::new(options),
            default_token,
            hrana: Arc::new(HranaState::new(database)),
            feeds: Feeds::default(),
            timeouts,
            subscriber_slots: Arc::new(Semaphore::new(EVENTS_MAX)),
            shutdown: Shutdown::default(),
            tls: OnceLock::new(),
        }))
    }

    /// Starts connecting with the operator's token, if any.
    ///
    /// # Errors
    /// A setup error that would make every request fail.
    pub async fn start_connecting(&self) -> Result<(), ConnectError> {
        let token_key = TokenKey::of(self.default_token.as_deref());
        self.pool.client(token_key, self.default_token.as_deref()).await.map(|_| ())
    }

    /// Returns the reason if no server is reachable within `timeout`.
    pub async fn unreachable_reason(self: &Arc<Self>, timeout: Duration) -> Option<String> {
        let caller = ProxyCaller::new(self.clone(), self.default_token.clone());
        let deadline = Instant::now() + timeout;
        match caller.authenticate(timeout).await {
            Ok(_) => caller.disconnected_reason(deadline).await,
            Err(rejection) => (rejection.status != StatusCode::UNAUTHORIZED
                || self.default_token.is_some())
            .then_some(rejection.message),
        }
    }

    /// Identifies the caller from the request headers. The cluster validates the token later.
    ///
    /// # Errors
    /// The credentials cannot be forwarded, or an anonymous request may come from a web page or
    /// from another user.
    pub(crate) fn caller(
        self: &Arc<Self>,
        headers: &HeaderMap,
        borrower: Borrower,
    ) -> Result<ProxyCaller, AuthRejection> {
        let reject = |message: &str| Err(AuthRejection::new(StatusCode::UNAUTHORIZED, message));
        let token = match Credentials::from_headers(headers) {
            Credentials::Bearer(token) => Some(token.into()),
            // Any web page in a local browser can reach this port (CSRF).
            Credentials::Missing
                if self.default_token.is_some() && headers.contains_key(header::ORIGIN) =>
            {
                return reject(
                    "the proxy's token is not used for requests from a browser page (Origin \
                     header); send a user token as `Authorization: Bearer TOKEN`",
                );
            }
            // Prevent DNS rebinding. This matters even without a default token, because a cluster
            // without users trusts the proxy as a local client.
            Credentials::Missing if !host_is_ip_or_localhost(headers) => {
                return reject(
                    "requests without a token must address the proxy by IP address or as \
                     localhost, to prevent DNS rebinding from a browser. To use a host name, send \
                     a user token as `Authorization: Bearer TOKEN`",
                );
            }
            Credentials::Missing
                if self.default_token.is_some() && borrower != Borrower::Trusted =>
            {
                return reject(
                    "the proxy lends its token only to processes of its own Unix user; send a user \
                     token as `Authorization: Bearer TOKEN`, or start the proxy with --lend-token",
                );
            }
            Credentials::Missing => self.default_token.clone(),
            Credentials::Basic { .. } => {
                return reject(
                    "the proxy does not support password authentication: send a user token as \
                     `Authorization: Bearer TOKEN`; an admin can create one with `quorate user \
                     token add NAME`",
                );
            }
            Credentials::Malformed => {
                return reject("malformed Authorization header: expected `Bearer` and a token");
            }
        };
        Ok(ProxyCaller::new(self.clone(), token))
    }
}

/// Serves until a shutdown has drained the connections. With `lends_to_all`, any client that can
/// connect may use the proxy's token.
pub async fn serve(
    listener: BoundListener,
    proxy: Proxy,
    tls: Option<TlsAcceptor>,
    lends_to_all: bool,
) {
    let (routes, shutdown) = (routes(proxy.clone()), proxy.shutdown.clone());
    let delay = proxy.timeouts.shutdown_delay();
    let sweeping = tokio::spawn(pool::sweep(proxy.clone()));
    let drain = async {
        shutdown.drain(delay).await;
        shutdown.advance(Phase::Stopped);
    };
    // Only the cluster can tell who a client is, so no connection gives way to another.
    let service = move |peer: Peer, stream: &TcpStream| {
        peer.keep(None);
        let borrower = match (stream.peer_addr(), stream.local_addr()) {
            _ if lends_to_all => Borrower::Trusted,
            (Ok(from), Ok(to)) if proxy.default_token.is_some() => Borrower::of(from, to),
            _ => Borrower::Stranger,
        };
        let (proxy, routes) = (proxy.clone(), routes.clone());
        service_fn(move |request| {
            dispatch(proxy.clone(), borrower, routes.clone(), request).boxed()
        })
    };
    tokio::join!(serve_with(listener, service, tls, shutdown.clone()), drain);
    sweeping.abort();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::proxy;

    fn token_key(proxy: &Proxy, headers: &[(&'static str, &str)]) -> Result<TokenKey, StatusCode> {
        let header = |&(name, value): &(_, &str)| {
            (header::HeaderName::from_static(name), value.parse().unwrap())
        };
        let caller = proxy.caller(&headers.iter().map(header).collect(), Borrower::Trusted);
        caller.map(|caller| caller.token_key()).map_err(|rejection| rejection.status)
    }

    #[test]
    fn proxy_token_is_used_only_for_requests_without_one() {
        let (without_default, with_default) = (proxy(None), proxy(Some("default")));
        let key_for = |token| Ok(TokenKey::of(token));
        for proxy in [&without_default, &with_default] {
            let with_token = [("authorization", "Bearer mine")];
            assert_eq!(token_key(proxy, &with_token), key_for(Some("mine")));
            let page = [with_token[0], ("origin", "http://localhost")];
            assert_eq!(token_key(proxy, &page), key_for(Some("mine")));
            for wrong in ["Basic YTpi", "Bearer a b c", "Digest x"] {
                let actual = token_key(proxy, &[("authorization", wrong)]);
                // The token's format is left for the cluster to validate.
                let expected = match wrong {
                    "Bearer a b c" => key_for(Some("a b c")),
                    _ => Err(StatusCode::UNAUTHORIZED),
                };
                assert_eq!(actual, expected, "{wrong}");
            }
        }
        // Drivers without a token send a bare `Bearer`.
        for nothing in [&[][..], &[("authorization", "Bearer")]] {
            assert_eq!(token_key(&without_default, nothing), key_for(None));
            assert_eq!(token_key(&with_default, nothing), key_for(Some("default")));
        }
    }

    #[test]
    fn browser_page_does_not_get_proxy_token() {
        let page = [("origin", "http://elsewhere.example")];
        assert_eq!(token_key(&proxy(Some("default")), &page), Err(StatusCode::UNAUTHORIZED));
        // Without a default token, the cluster decides.
        assert_eq!(token_key(&proxy(None), &page), Ok(TokenKey::of(None)));
    }

    #[test]
    fn request_by_host_name_requires_token() {
        for proxy in [proxy(Some("default")), proxy(None)] {
            let name = ("host", "evil.example:8081");
            assert_eq!(token_key(&proxy, &[name]), Err(StatusCode::UNAUTHORIZED));
            let with_token = [name, ("authorization", "Bearer mine")];
            assert_eq!(token_key(&proxy, &with_token), Ok(TokenKey::of(Some("mine"))));
            assert!(token_key(&proxy, &[("host", "localhost:8081")]).is_ok());
        }
    }
}
