//! The start of a connection, up to its first `ReadyForQuery`.

use std::sync::Arc;

use bytes::{BufMut as _, BytesMut};
use pgwire::messages::cancel::CancelRequest;
use pgwire::messages::startup::{
    Authentication, BackendKeyData, GssEncRequest, NegotiateProtocolVersion, ParameterStatus,
    SecretKey, SslRequest, Startup,
};
use pgwire::messages::{Message as _, PgWireFrontendMessage as Frontend};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::cancel::{Cancellations, Key};
use crate::error::{Code, Error};
use crate::link::Link;
use crate::session::Session;
use crate::settings::Settings;
use crate::wire::{Incoming, Wire, context, put};
use crate::{Backend, Socket};

/// The limit on a message before the client is authenticated, which is also PostgreSQL's.
const ANONYMOUS_BYTES_MAX: usize = 10_000;
/// The prefix of the parameters that extend the protocol.
const EXTENSION: &str = "_pq_.";

/// The first request on a connection.
pub enum Opening {
    /// The client has been told to begin a TLS handshake, after which it opens again.
    Tls,
    /// It wants to [cancel](Cancellations::cancel) the statement of another connection, and expects no answer.
    Cancel(Key),
    /// It wants to log in.
    Start(Startup),
}

/// Whether a stream that begins with these bytes comes from one of PostgreSQL's drivers.
#[must_use]
pub fn is_opening(bytes: &[u8]) -> bool {
    matches!(bytes, [0, 0, _, _, 0x04, 0xd2, 0x16, _, ..] | [0, 0, _, _, 0, 3, 0, _, ..])
}

/// Tells one of PostgreSQL's drivers that it has reached another protocol's port.
pub async fn turn_away(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), port: &str) {
    if let Some(Opening::Start(_)) = Opening::read(stream, false).await {
        let message = format!(
            "this is Quorate's {port} port; PostgreSQL's drivers need the port of --postgres"
        );
        refuse(stream, &Error::new(Code::PROTOCOL_VIOLATION, message)).await;
    }
}

async fn refuse(stream: &mut (impl AsyncWrite + Unpin), error: &Error) {
    let mut output = BytesMut::new();
    if put(&mut output, &error.response(true)).is_ok() && stream.write_all(&output).await.is_ok() {
        let _ = stream.shutdown().await;
    }
}

impl Opening {
    /// Reads the request, and no byte beyond it, so that nothing in plain text can pass for a part of the TLS
    /// stream. Returns `None` if the connection has failed or was refused. The caller must apply a timeout.
    pub async fn read(
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        offers_tls: bool,
    ) -> Option<Self> {
        match Self::try_read(stream, offers_tls).await {
            Ok(opening) => Some(opening),
            Err(error) => {
                refuse(stream, &error).await;
                None
            }
        }
    }

    async fn try_read(
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        offers_tls: bool,
    ) -> Result<Self, Error> {
        // A client may ask for GSSAPI, and then for TLS.
        for _ in 0..3 {
            let length = stream.read_u32().await?;
            if !(8..=ANONYMOUS_BYTES_MAX).contains(&(length as usize)) {
                return Err(Error::violation("this port serves PostgreSQL's protocol"));
            }
            let mut packet = BytesMut::new();
            packet.put_u32(length);
            packet.resize(length as usize, 0);
            stream.read_exact(&mut packet[4..]).await?;
            let wants_tls = SslRequest::is_ssl_request_packet(&packet);
            if wants_tls && offers_tls {
                stream.write_all(b"S").await?;
                return Ok(Self::Tls);
            } else if wants_tls || GssEncRequest::is_gss_enc_request_packet(&packet) {
                stream.write_all(b"N").await?;
                stream.flush().await?;
            } else if CancelRequest::is_cancel_request_packet(&packet) {
                return match CancelRequest::decode(&mut packet, &context())
                    .map_err(Error::violation)?
                {
                    Some(CancelRequest { pid, secret_key: SecretKey::I32(secret), .. }) => {
                        Ok(Self::Cancel((pid, secret)))
                    }
                    _ => Err(Error::violation("it has no key")),
                };
            } else if let Some(startup) =
                Startup::decode(&mut packet, &context()).map_err(Error::violation)?
            {
                return Ok(Self::Start(startup));
            }
        }
        Err(Error::violation("the client keeps asking for encryption"))
    }
}

/// A client that has yet to be authenticated.
pub struct Login {
    wire: Wire,
    startup: Startup,
}

impl Login {
    /// Continues after [`Opening::Start`].
    #[must_use]
    pub fn new(socket: Box<dyn Socket>, startup: Startup) -> Self {
        let mut wire = Wire::new(socket, ANONYMOUS_BYTES_MAX);
        let extensions = Vec::from_iter(
            startup.parameters.keys().filter(|it| it.starts_with(EXTENSION)).cloned(),
        );
        if startup.protocol_number_minor > 0 || !extensions.is_empty() {
            // It is no longer than the client's own message, so it has an encoding.
            let _ = wire.put(&NegotiateProtocolVersion::new(3 << 16, extensions));
        }
        Self { wire, startup }
    }

    /// The name of the user.
    #[must_use]
    pub fn user(&self) -> &str {
        self.startup.parameters.get("user").map_or("", String::as_str)
    }

    /// The name of the database, which is the user's if the client gives none.
    #[must_use]
    pub fn database(&self) -> &str {
        self.startup
            .parameters
            .get("database")
            .filter(|it| !it.is_empty())
            .map_or(self.user(), String::as_str)
    }

    /// Asks for a password in clear text.
    ///
    /// # Errors
    /// The client has sent none.
    pub async fn password(&mut self) -> Result<String, Error> {
        self.wire.put(&Authentication::CleartextPassword)?;
        self.wire.flush().await?;
        match self.wire.read().await? {
            Incoming::Message(Frontend::PasswordMessageFamily(it)) => {
                Ok(it.into_password().map_err(Error::violation)?.password)
            }
            _ => Err(Error::violation("expected a password")),
        }
    }

    /// Ends the connection with `error`.
    pub async fn refuse(mut self, error: &Error) {
        self.wire.close(error).await;
    }

    /// Serves the authenticated client until it leaves, or is outside a transaction once `stop` has
    /// completed. `bytes_max` limits a message.
    pub async fn serve(
        mut self,
        backend: Arc<dyn Backend>,
        (cancellations, bytes_max): (&Cancellations, usize),
        stop: impl Future<Output = ()> + Send,
    ) {
        let registration = match cancellations.register() {
            Ok(registration) => registration,
            Err(error) => return self.refuse(&error.into()).await,
        };
        let link = Link::new(backend, registration.cancellation.clone());
        match self.greet(&link, registration.key).await {
            Ok(settings) => {
                self.wire.bytes_max = bytes_max;
                Session::new(self.wire, link, settings).serve(std::pin::pin!(stop)).await;
            }
            Err(error) => self.refuse(&error).await,
        }
    }

    async fn greet(&mut self, link: &Link, (process, secret): Key) -> Result<Settings, Error> {
        let is_setting =
            |name: &str| !["user", "database"].contains(&name) && !name.starts_with(EXTENSION);
        let settings =
            Settings::new(self.startup.parameters.iter().filter(|(name, _)| is_setting(name)))?;
        link.check_database().await?;
        self.wire.put(&Authentication::Ok)?;
        for (name, value) in settings.reported() {
            self.wire.put(&ParameterStatus::new(name.to_owned(), value.to_owned()))?;
        }
        self.wire.put(&BackendKeyData::new(process, SecretKey::I32(secret)))?;
        Ok(settings)
    }
}
