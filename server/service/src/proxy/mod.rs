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
//! `CLIENTS_MAX` tokens are in use at once; see [`crate::gateway::remote`].

mod layout;
mod routes;

use std::sync::{Arc, OnceLock};

use futures_util::FutureExt as _;
use futures_util::future::OptionFuture;
use hyper::service::service_fn;
use quorate_client::Options;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use self::routes::{dispatch, routes};
use crate::auth::Peer;
use crate::changes::Feeds;
use crate::gateway::remote::{self, Borrower, Remote};
use crate::http::EVENTS_MAX;
use crate::http::server::serve_with;
use crate::listener::BoundListener;
use crate::listener::Tls;
use crate::postgres;
use crate::shutdown::{Phase, Shutdown};
use crate::timeouts::ClientTimeouts;

/// State shared by all of the proxy's handlers.
pub(crate) type Proxy = Arc<ProxyState>;

/// The contents of a [`Proxy`].
pub struct ProxyState {
    /// The cluster that the proxy stands for.
    pub remote: Arc<Remote>,
    feeds: Feeds,
    subscriber_slots: Arc<Semaphore>,
    pub shutdown: Shutdown,
    /// The certificate of the proxy's own port, if it has one.
    pub tls: OnceLock<Arc<Tls>>,
}

impl ProxyState {
    /// Creates a proxy for the cluster in `options`, whose token is used for requests without one.
    /// `database` is the default for libSQL drivers.
    pub fn new(options: Options, database: Option<String>, timeouts: ClientTimeouts) -> Proxy {
        Arc::new(Self {
            remote: Remote::new(options, database, timeouts),
            feeds: Feeds::default(),
            subscriber_slots: Arc::new(Semaphore::new(EVENTS_MAX)),
            shutdown: Shutdown::default(),
            tls: OnceLock::new(),
        })
    }
}

/// Serves until a shutdown has drained the connections. With `lends_to_all`, any client that can
/// connect may use the proxy's token.
pub async fn serve(
    listener: BoundListener,
    proxy: Proxy,
    tls: Option<TlsAcceptor>,
    lends_to_all: bool,
    postgres: Option<postgres::Port>,
) {
    let host = postgres::Host::Proxy(proxy.remote.clone());
    let postgres = OptionFuture::from(postgres.map(|it| it.serve(host, proxy.shutdown.clone())));
    let (routes, shutdown) = (routes(proxy.clone()), proxy.shutdown.clone());
    let delay = proxy.remote.timeouts.shutdown_delay();
    let sweeping = tokio::spawn(remote::sweep(proxy.remote.clone()));
    let drain = async {
        shutdown.drain(delay).await;
        shutdown.advance(Phase::Stopped);
    };
    // Only the cluster can tell who a client is, so no connection gives way to another.
    let service = move |peer: Peer, stream: &TcpStream| {
        peer.keep(None);
        let borrower = match (stream.peer_addr(), stream.local_addr()) {
            _ if lends_to_all => Borrower::Trusted,
            (Ok(from), Ok(to)) if proxy.remote.default_token.is_some() => Borrower::of(from, to),
            _ => Borrower::Stranger,
        };
        let (proxy, routes) = (proxy.clone(), routes.clone());
        service_fn(move |request| {
            dispatch(proxy.clone(), borrower, routes.clone(), request).boxed()
        })
    };
    tokio::join!(serve_with(listener, service, tls, shutdown.clone()), postgres, drain);
    sweeping.abort();
}
