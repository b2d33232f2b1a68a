//! The handshake between nodes. Both sides prove that they know the group name, password and
//! encryption settings, and establish an encrypted session. See [`messages`] for the protocol.

pub mod messages;
pub mod session;

use std::io;

use quorate_core::NodeId;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use self::messages::{
    ANSWER_BYTES, CHALLENGE_BYTES, HEADER_BYTES, HELLO_BYTES, Initiator, PROOF_BYTES, Responder,
};
use self::session::Session;
use super::credentials::Credentials;

/// The result of a successful handshake.
pub struct Established {
    /// The id of the authenticated peer.
    pub peer: NodeId,
    /// Whether the peer is this same process. If not, a peer with this node's id runs on a copy of
    /// its data directory.
    pub same_process: bool,
    /// The cipher state for all further records on the connection.
    pub session: Session,
}

/// The reason why a handshake failed.
#[derive(Debug, Error)]
pub enum HandshakeError {
    /// The connection failed or was closed during the handshake.
    #[error("connection lost during the handshake: {0}")]
    Io(#[from] io::Error),
    /// The peer does not use the node protocol.
    #[error("the peer is not a Quorate node")]
    NotQuorate,
    /// The releases have no cluster version in common.
    #[error("the peer {0}")]
    VersionMismatch(quorate_core::VersionMismatch),
    /// The group name, password or encryption settings differ. The protocol does not reveal which.
    #[error("group name, password or encryption settings differ")]
    Refused,
}

/// Runs the dialing side of the handshake. The caller must apply a timeout.
///
/// # Errors
/// [`HandshakeError`]. The caller must drop the connection.
pub async fn initiate(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    credentials: &Credentials,
    me: NodeId,
) -> Result<Established, HandshakeError> {
    let (initiator, hello) = Initiator::new(credentials, me);
    stream.write_all(&hello).await?;
    let challenge: [u8; CHALLENGE_BYTES] = read_with_header(stream).await?;
    let (proving, proof) = initiator.prove(&challenge)?;
    stream.write_all(&proof).await?;
    let mut answer = [0; ANSWER_BYTES];
    stream.read_exact(&mut answer).await?;
    proving.finish(&answer)
}

/// Runs the accepting side of the handshake. The caller must apply a timeout.
///
/// # Errors
/// [`HandshakeError`]. The caller must drop the connection. After [`HandshakeError::Refused`] the
/// peer is still waiting: first send it [`messages::refusal`], after the rate-limiting delay.
pub async fn respond(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    credentials: &Credentials,
    me: NodeId,
) -> Result<Established, HandshakeError> {
    let hello: [u8; HELLO_BYTES] = match read_with_header(stream).await {
        Err(mismatch @ HandshakeError::VersionMismatch { .. }) => {
            // Send our version, so that the peer can log both.
            stream.write_all(&messages::header()).await?;
            return Err(mismatch);
        }
        read => read?,
    };
    let (responder, challenge) = Responder::challenge(credentials, me, &hello)?;
    stream.write_all(&challenge).await?;
    let mut proof = [0; PROOF_BYTES];
    stream.read_exact(&mut proof).await?;
    let (established, answer) = responder.answer(&proof)?;
    stream.write_all(&answer).await?;
    Ok(established)
}

/// Reads a message that starts with a header. The header is validated first, because the rest has a
/// different length in other versions.
async fn read_with_header<const BYTES: usize>(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<[u8; BYTES], HandshakeError> {
    let mut message = [0; BYTES];
    let mut header = [0; HEADER_BYTES];
    stream.read_exact(&mut header).await?;
    messages::check_header(&header)?;
    message[..HEADER_BYTES].copy_from_slice(&header);
    stream.read_exact(&mut message[HEADER_BYTES..]).await?;
    Ok(message)
}
