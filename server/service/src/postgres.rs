//! The port for PostgreSQL's drivers, on a node or a proxy: TLS, logins, and the way to a shard.
//!
//! `quorate_postgres` has the protocol.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::StatusCode;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use quorate_http::Stream;
use quorate_node::ReadyFor;
use quorate_node::configuration::UserRole;
use quorate_node::sql::{Op, Request, RequestError, Response, Statements};
use quorate_postgres::{Cancellation, Cancellations, Code, Error, Login, Opening};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::admission::{MeteredReader, budget, request_bytes_max};
use crate::auth::{self, AuthRejection, Need, Peer};
use crate::gateway::remote::{ProxyCaller, Remote};
use crate::gateway::{Backend, ClientMetrics, LocalNode};
use crate::listener::write_timeout::with_write_timeout;
use crate::listener::{self, BoundListener, Listen, Tls, WRITE_TIMEOUT, accept};
use crate::shutdown::{Phase, Shutdown};

/// Maximum number of concurrent connections. Further ones wait in the listen backlog.
const CONNECTIONS_MAX: u32 = 4096;
/// Timeout for the TLS handshake and the first message, and separately for the password.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A driver sends its first message at once. A silent client is left to the timeouts of its port.
const OPENING_WAIT: Duration = Duration::from_millis(200);
/// A node that is not ready holds a login for this long before it refuses. During an election none is ready,
/// so a driver would find no host.
const READINESS_WAIT: Duration = Duration::from_secs(3);
const READINESS_INTERVAL: Duration = Duration::from_millis(50);
/// Pools keep connections idle for any time, so only TCP can tell that a client's machine is gone.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// Time allowed for the last responses after [`Phase::Stopped`].
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The first byte that a TLS client sends.
const TLS_HANDSHAKE: u8 = 0x16;

/// The port, which is not accepting connections yet.
pub struct Port {
    listener: BoundListener,
    tls: Option<TlsAcceptor>,
}

/// The process that serves the port.
pub(crate) enum Host {
    Node(Arc<LocalNode>),
    Proxy(Arc<Remote>),
}

struct Server {
    host: Host,
    tls: Option<TlsAcceptor>,
    shutdown: Shutdown,
    cancellations: Cancellations,
}

impl Port {
    /// Binds the address of `--postgres`, if there is one.
    ///
    /// # Errors
    /// [`crate::Error::Settings`] naming the address that cannot be bound.
    pub async fn bind(
        listen: Option<&Listen>,
        tls: Option<&Arc<Tls>>,
    ) -> Result<Option<Self>, crate::Error> {
        let listener =
            listener::bind(&listener::POSTGRES, listen.or(Some(&Listen::Off)), None).await?;
        let tls = tls.map(|it| it.acceptor_for("postgresql")).transpose()?;
        Ok(listener.map(|listener| Self { listener, tls }))
    }

    /// The address on which it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.listener.address
    }

    /// Serves until `shutdown` has drained the connections or given up on them.
    pub(crate) async fn serve(self, host: Host, shutdown: Shutdown) {
        tracing::info!(listening = %self.address(), "serving PostgreSQL's drivers");
        let (tls, cancellations) = (self.tls, Cancellations::default());
        let server = Arc::new(Server { host, tls, shutdown: shutdown.clone(), cancellations });
        let connection = |stream: TcpStream, from, slot| {
            let (server, guard) = (Arc::clone(&server), shutdown.track());
            let peer = Peer::new(from, stream.local_addr().ok()).in_slot(slot);
            async move { server.connection(stream, peer).map(|()| drop(guard)).await }
        };
        let open = self
            .listener
            .serve_each(CONNECTIONS_MAX, shutdown.reached(Phase::Draining), connection)
            .await;
        tokio::select! {
            () = open.ended() => {}
            () = shutdown.reached(Phase::Stopped).then(|()| sleep(SHUTDOWN_TIMEOUT)) => {}
        }
    }
}

/// Returns a connection to the `port` of another protocol, unless it comes from one of PostgreSQL's drivers,
/// which is told so.
pub(crate) async fn unless_postgres(mut stream: TcpStream, port: &str) -> Option<TcpStream> {
    let mut first = [0; 8];
    if let Ok(Ok(length)) = timeout(OPENING_WAIT, stream.peek(&mut first)).await
        && quorate_postgres::is_opening(&first[..length])
    {
        let _ = timeout(HANDSHAKE_TIMEOUT, quorate_postgres::turn_away(&mut stream, port)).await;
        return None;
    }
    Some(stream)
}

fn refusal(rejection: AuthRejection) -> Error {
    let code = match rejection.status {
        StatusCode::UNAUTHORIZED => Code::INVALID_PASSWORD,
        StatusCode::FORBIDDEN => Code::NOT_AUTHORIZED,
        _ => Code::CANNOT_CONNECT_NOW,
    };
    Error::new(code, rejection.message)
}

impl Server {
    async fn connection(&self, stream: TcpStream, peer: Peer) {
        let keepalive = socket2::TcpKeepalive::new().with_time(KEEPALIVE);
        let _ = socket2::SockRef::from(&stream).set_tcp_keepalive(&keepalive);
        let opened = tokio::select! {
            opened = timeout(HANDSHAKE_TIMEOUT, self.open(stream)) => opened,
            () = self.shutdown.reached(Phase::Draining) => return,
        };
        let Ok(Some((mut login, has_tls))) = opened else { return };
        let (database, shard) = match login.database().split_once('/') {
            Some((database, shard)) => (database.to_owned(), Some(shard.to_owned())),
            None => (login.database().to_owned(), None),
        };
        // Without a certificate, the port is open to other hosts only if the operator has allowed plain text.
        let admitted = match has_tls || peer.is_local() || self.tls.is_none() {
            true => self.admit(&mut login, &peer, &database).await,
            false => Err(Error::new(
                Code::NOT_AUTHORIZED,
                "this port requires TLS; connect with sslmode=verify-full",
            )),
        };
        let backend = match admitted {
            Ok(backend) => backend,
            Err(error) => return login.refuse(&error).await,
        };
        let _counted = match &self.host {
            Host::Node(node) => {
                Some(ClientMetrics::track_connection(&node.client_metrics.postgres_clients))
            }
            Host::Proxy(_) => None,
        };
        let limits = (&self.cancellations, request_bytes_max());
        login
            .serve(
                Arc::new(Route { backend, database, shard }),
                limits,
                self.shutdown.reached(Phase::Draining),
            )
            .await;
    }

    /// Returns the login, and whether it has TLS.
    async fn open(&self, stream: TcpStream) -> Option<(Login, bool)> {
        let mut first = [0];
        stream.peek(&mut first).await.ok()?;
        let mut stream: Box<dyn Stream> = Box::new(with_write_timeout(stream, WRITE_TIMEOUT));
        let mut tls = self.tls.as_ref();
        // Since version 17, libpq may begin the handshake without asking.
        let mut opening = match first == [TLS_HANDSHAKE] && tls.is_some() {
            true => Opening::Tls,
            false => Opening::read(&mut stream, tls.is_some()).await?,
        };
        if let Some(acceptor) = tls.take_if(|_| matches!(opening, Opening::Tls)) {
            stream = Box::new(accept(acceptor, stream).await.ok()?);
            opening = Opening::read(&mut stream, false).await?;
        }
        match opening {
            Opening::Start(startup) => {
                let socket = Box::new(Socket(MeteredReader::new(stream, budget())));
                return Some((Login::new(socket, startup), tls.is_none() && self.tls.is_some()));
            }
            Opening::Cancel(key) => self.cancellations.cancel(key),
            Opening::Tls => {}
        }
        None
    }

    /// Authenticates the client, and checks that this process can serve it.
    async fn admit(
        &self,
        login: &mut Login,
        peer: &Peer,
        database: &str,
    ) -> Result<Backend, Error> {
        let unavailable = |reason: &str| {
            Error::new(Code::CANNOT_CONNECT_NOW, format!("this server cannot serve: {reason}"))
        };
        if self.shutdown.has_begun() {
            return Err(unavailable("it is shutting down"));
        }
        let secret = timeout(HANDSHAKE_TIMEOUT, login.password()).await.map_err(io::Error::from)?;
        let secret = zeroize::Zeroizing::new(secret?);
        let node = match &self.host {
            Host::Node(node) => node,
            Host::Proxy(remote) => {
                // Only the cluster can tell who a client is, so no connection gives way to another.
                peer.keep(None);
                let caller = ProxyCaller::new(Arc::clone(remote), Some(secret.as_str().into()));
                caller.authenticate(caller.request_timeout()).await.map_err(refusal)?;
                return Ok(Backend::Cluster(caller));
            }
        };
        let principal = auth::authenticate_login(&node.auth, peer, login.user(), &secret);
        let principal = principal.await.map_err(refusal)?;
        // For a database that the client may not know of, the answer must not depend on whether it exists.
        let may_read =
            node.auth.check(&principal, Need::Database(database, UserRole::Reader)).is_ok();
        let exists =
            || node.handle.configuration().is_some_and(|it| it.databases.contains_key(database));
        let deadline = Instant::now() + READINESS_WAIT;
        loop {
            match node
                .handle
                .readiness(ReadyFor::Write, (may_read && exists()).then(|| database.to_owned()))
                .await
            {
                Ok(Ok(())) => return Ok(Backend::Node(Arc::clone(node), principal)),
                Ok(Err(_)) if Instant::now() < deadline => sleep(READINESS_INTERVAL).await,
                Ok(Err(_)) | Err(_) => {
                    return Err(unavailable("it is not ready; see `quorate status`"));
                }
            }
        }
    }
}

/// The shard of one connection.
struct Route {
    backend: Backend,
    database: String,
    shard: Option<String>,
}

impl quorate_postgres::Backend for Route {
    fn send(
        &self,
        op: Op,
        transaction: Statements,
        cancellation: Cancellation,
    ) -> BoxFuture<'_, Response> {
        let (database, shard, timeout) =
            (self.database.clone(), self.shard.clone(), self.backend.request_timeout());
        let request = Request { database, shard, op, transaction, timeout };
        Box::pin(self.backend.sql_while(request, move || !cancellation.is_requested()))
    }

    fn describe_error(&self, error: &RequestError) -> String {
        self.backend.describe_error(error)
    }
}

/// A stream whose incomplete messages count against the memory for requests.
struct Socket(MeteredReader<Box<dyn Stream>>);

impl quorate_postgres::Socket for Socket {
    fn end_message(&mut self, leftover: usize) {
        self.0.end_message(leftover);
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(self.0.stream_mut()).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.0.stream_mut()).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.0.stream_mut()).poll_shutdown(cx)
    }
}
