//! Sends the HTTP requests of the store's client, and ends one only when it has stopped making progress.
//!
//! The library's own time limits include the transfer of the body, so they fail every large request on a slow link.
//! Retries remain the library's.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use reqwest::header::CONTENT_LENGTH;
use reqwest::{Body, Certificate, Client, Method, Response, StatusCode};
use tokio::time::timeout;

use quorate_cloud::aws::Variables;
use quorate_system::root_cause;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A request fails once no byte has moved for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a `POST`. S3 may take several minutes to complete a multipart upload.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Bytes that count as sent may still be in the buffers of sockets, up to this many.
const BUFFERED_BYTES_MAX: usize = 4 << 20;
/// The slowest rate at which those buffers are expected to drain.
const DRAINED_BYTES_PER_SECOND: usize = 32 << 10;
/// A body is handed over in pieces of this size, which show its progress.
const PIECE_BYTES: usize = 64 << 10;

/// Something about the requests to a store that a waiting operator should know.
#[derive(Debug)]
pub enum StoreEvent {
    /// This many further bytes have arrived.
    Received(usize),
    /// A request has failed for this reason, and is likely to be repeated.
    Trouble(String),
}

/// Receives the events of a store, on any thread.
pub type Observer = Arc<dyn Fn(StoreEvent) + Send + Sync>;

#[derive(Clone)]
pub(super) struct Transport {
    client: Client,
    observer: Option<Observer>,
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transport").finish_non_exhaustive()
    }
}

impl Transport {
    pub(super) fn new(variables: &Variables, observer: Option<Observer>) -> Result<Self, String> {
        // reqwest uses the process-wide provider. This fails only if one is already installed.
        #[expect(deprecated, reason = "ring is the only TLS provider: see deny.toml")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let mut builder = Client::builder().connect_timeout(CONNECT_TIMEOUT).http1_only();
        if let Some(bundle) = variables.ca_bundle()? {
            builder = builder
                .tls_certs_only(bundle.iter().flat_map(|it| Certificate::from_der(it.der())));
        }
        let client = builder.user_agent("quorate").build().map_err(|error| root_cause(&error))?;
        Ok(Self { client, observer })
    }

    fn report(&self, event: StoreEvent) {
        if let Some(observer) = &self.observer {
            observer(event);
        }
    }

    /// Every request of a backup can be repeated, so the library may retry whatever has happened to it.
    fn failure(&self, reason: String) -> HttpError {
        // Waiting does not help with this one.
        if reason.contains("invalid peer certificate") {
            let reason =
                format!("{reason}; check the endpoint, or name its authority in AWS_CA_BUNDLE");
            return HttpError::new_boxed(HttpErrorKind::Unknown, reason.into());
        }
        self.report(StoreEvent::Trouble(reason.clone()));
        HttpError::new_boxed(HttpErrorKind::Request, reason.into())
    }

    fn stalled(&self, waited: Duration) -> HttpError {
        self.failure(format!("no progress for {} s", waited.as_secs()))
    }

    /// Sends a request, and waits for the head of its response.
    async fn send(&self, request: HttpRequest) -> Result<Response, HttpError> {
        let (mut head, body) = request.into_parts();
        let (body, sent) = (body.collect().await?.to_bytes(), Arc::new(AtomicUsize::new(0)));
        let least = if head.method == Method::POST { COMPLETION_TIMEOUT } else { STALL_TIMEOUT };
        let body = match body.len() {
            0..=PIECE_BYTES => Body::from(body),
            length => {
                head.headers.insert(CONTENT_LENGTH, length.into());
                counted(body, Arc::clone(&sent))
            }
        };
        let request = self.client.request(head.method, head.uri.to_string());
        let mut response = pin!(request.headers(head.headers).body(body).send());
        let mut progress = (0, Instant::now());
        loop {
            if let Ok(response) = timeout(Duration::from_secs(1), &mut response).await {
                return response.map_err(|error| self.failure(root_cause(&error.without_url())));
            }
            let sent = sent.load(Ordering::Relaxed);
            if sent > progress.0 {
                progress = (sent, Instant::now());
            }
            let draining = sent.min(BUFFERED_BYTES_MAX) / DRAINED_BYTES_PER_SECOND;
            let limit = least + Duration::from_secs(draining as u64);
            if progress.1.elapsed() > limit {
                return Err(self.stalled(limit));
            }
        }
    }

    /// The next piece of a response's body.
    async fn receive(&self, response: &mut Response) -> Result<Option<Bytes>, HttpError> {
        let piece = timeout(STALL_TIMEOUT, response.chunk())
            .await
            .map_err(|_| self.stalled(STALL_TIMEOUT))?;
        let piece = piece.map_err(|error| self.failure(root_cause(&error.without_url())))?;
        Ok(piece.inspect(|it| self.report(StoreEvent::Received(it.len()))))
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|it| it.contains("list-type="));
        let mut response = self.send(request).await?;
        let (status, headers) = (response.status(), std::mem::take(response.headers_mut()));
        // The library would read it as an empty bucket.
        let is_page =
            headers.get("content-type").is_some_and(|it| it.as_bytes().starts_with(b"text/html"));
        if is_listing && is_page && status.is_success() {
            let reason = "the endpoint answers with a web page; check that it is the S3 API";
            return Err(HttpError::new_boxed(HttpErrorKind::Unknown, reason.into()));
        }
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            self.report(StoreEvent::Trouble(format!("it answers {status}")));
        }
        let pieces =
            stream::try_unfold((self.clone(), response), |(own, mut response)| async move {
                let piece = own.receive(&mut response).await?;
                Ok::<_, HttpError>(piece.map(|piece| (piece, (own, response))))
            });
        let body = Body::wrap_stream(pieces)
            .map_err(|error| HttpError::new(HttpErrorKind::Request, error));
        let mut response = HttpResponse::new(HttpResponseBody::new(body));
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        Ok(response)
    }
}

/// A body that adds the bytes to `sent` as the connection takes them.
fn counted(body: Bytes, sent: Arc<AtomicUsize>) -> Body {
    Body::wrap_stream(stream::iter((0..body.len()).step_by(PIECE_BYTES)).map(move |start| {
        let end = body.len().min(start + PIECE_BYTES);
        sent.store(end, Ordering::Relaxed);
        Ok::<_, std::convert::Infallible>(body.slice(start..end))
    }))
}
