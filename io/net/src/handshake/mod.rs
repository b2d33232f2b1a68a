//! The handshake between nodes. Both sides prove that they know the group name, password and
//! encryption settings, and establish an encrypted session. See [`messages`] for the protocol.
//!
//! A node accepts two passwords, so that a cluster can change its password without an outage. A
//! challenge depends on the password, and any hint as to which one the initiator has would let an
//! eavesdropper test guesses. Each handshake therefore runs two exchanges side by side: the responder
//! sends a challenge for each of its passwords, and the initiator a proof of its own for both. The
//! answer belongs to the first exchange that succeeds. An attacker can thus test two passwords per
//! connection.

pub mod messages;
pub mod session;

use std::io;

use quorate_raft::ids::NodeId;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use self::messages::{ANSWER_BYTES, HEADER_BYTES, HELLO_BYTES, Initiator, PROOF_BYTES, Responder};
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
    VersionMismatch(quorate_raft::version::VersionMismatch),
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
    let [(first, hello), (second, _)] = [(); 2].map(|()| Initiator::new(credentials, me));
    stream.write_all(&hello).await?;
    let (first, first_proof) = first.prove(&read_with_header(stream).await?)?;
    let (second, second_proof) = second.prove(&read_with_header(stream).await?)?;
    stream.write_all([first_proof, second_proof].as_flattened()).await?;
    let mut answer = [0; ANSWER_BYTES];
    stream.read_exact(&mut answer).await?;
    first.finish(&answer).or_else(|_| second.finish(&answer))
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
    let [first, second] = credentials.accepted().map(|it| Responder::challenge(&it, me, &hello));
    let ((first, first_challenge), (second, second_challenge)) = (first?, second?);
    stream.write_all([first_challenge, second_challenge].as_flattened()).await?;
    let mut proofs = [[0; PROOF_BYTES]; 2];
    stream.read_exact(proofs.as_flattened_mut()).await?;
    let (established, answer) = first.answer(&proofs[0]).or_else(|_| second.answer(&proofs[1]))?;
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
