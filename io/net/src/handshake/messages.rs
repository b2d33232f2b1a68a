//! The four handshake messages, without I/O: a SPAKE2 key exchange followed by a Noise handshake.
//!
//! ```text
//! 1  initiator → responder   hello      magic, version, initiator's id
//! 2  responder → initiator   challenge  magic, version, responder's id, SPAKE2 element Y
//! 3  initiator → responder   proof      SPAKE2 element X, confirmation, Noise message 1
//! 4  responder → initiator   answer     confirmation, Noise message 2
//! ```
//!
//! Each message has a fixed length, regardless of the credentials. X and Y are blinded with the
//! password, and only a participant in the exchange can verify a confirmation. An eavesdropper
//! therefore gets nothing to test passwords against, and an active attacker can test one password
//! per exchange. A failed proof is answered with random bytes, so failure and success look the same
//! on the wire.
//!
//! Each Noise message carries the sender's encrypted process id. A node that meets its own node id
//! uses it to distinguish a connection to itself from a process that runs on a copy of its data
//! directory.
//!
//! The transcript (messages 1 and 2, X, and the hash of the encryption settings) is bound into the
//! key, both confirmations and the Noise prologue. Ids, roles and versions therefore cannot be
//! altered, and no message can be replayed in another handshake.

use quorate_raft::ids::NodeId;
use quorate_raft::version::{ClusterVersion, Versions};
use snow::{Builder, HandshakeState};
use spake2::{Ed25519Group, Identity, Password, Spake2};
use zeroize::Zeroizing;

use super::session::{Session, TAG_BYTES};
use super::{Established, HandshakeError};
use crate::credentials::Credentials;

/// The first bytes that each side sends.
pub const MAGIC: [u8; 4] = *b"QRTN";
/// Size of the header (the magic, then the oldest and the newest supported cluster version), which has
/// the same format in every release.
pub const HEADER_BYTES: usize = 6;
/// Length of message 1.
pub const HELLO_BYTES: usize = HEADER_BYTES + 16;
/// Length of message 2.
pub const CHALLENGE_BYTES: usize = HELLO_BYTES + ELEMENT_BYTES;
/// Length of message 3.
pub const PROOF_BYTES: usize = ELEMENT_BYTES + CONFIRM_BYTES + NOISE_BYTES;
/// Length of message 4.
pub const ANSWER_BYTES: usize = CONFIRM_BYTES + NOISE_BYTES;

const ELEMENT_BYTES: usize = 32;
const CONFIRM_BYTES: usize = 32;
const PROCESS_ID_BYTES: usize = 16;
/// Size of a Noise message: an X25519 public key and the sender's encrypted process id.
const NOISE_BYTES: usize = 32 + PROCESS_ID_BYTES + TAG_BYTES;

const NOISE_PATTERN: &str = "Noise_NNpsk0_25519_AESGCM_BLAKE2s";
const TRANSCRIPT_CONTEXT: &str = "quorate 2026 node handshake: transcript";
const CONFIRM_INITIATOR_CONTEXT: &str = "quorate 2026 node handshake: the initiator confirms";
const CONFIRM_RESPONDER_CONTEXT: &str = "quorate 2026 node handshake: the responder confirms";
const PSK_CONTEXT: &str = "quorate 2026 node handshake: noise psk";
/// The side prefixes that `spake2` adds to its elements. They are not sent, because the roles are
/// known.
const SIDE_A: u8 = b'A';
const SIDE_B: u8 = b'B';

/// Returns this node's header: magic and version.
#[must_use]
pub fn header() -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&MAGIC);
    header[4..].copy_from_slice(&[Versions::SUPPORTED.oldest.0, Versions::SUPPORTED.newest.0]);
    header
}

/// Validates the peer's header.
///
/// # Errors
/// [`HandshakeError::NotQuorate`] or [`HandshakeError::VersionMismatch`].
pub fn check_header(header: &[u8; HEADER_BYTES]) -> Result<(), HandshakeError> {
    let [m0, m1, m2, m3, oldest, newest] = *header;
    if [m0, m1, m2, m3] != MAGIC {
        return Err(HandshakeError::NotQuorate);
    }
    let theirs = Versions { oldest: ClusterVersion(oldest), newest: ClusterVersion(newest) };
    Versions::SUPPORTED.check(theirs).map_err(HandshakeError::VersionMismatch)
}

fn hello(me: NodeId) -> [u8; HELLO_BYTES] {
    let mut hello = [0; HELLO_BYTES];
    hello[..HEADER_BYTES].copy_from_slice(&header());
    hello[HEADER_BYTES..].copy_from_slice(&me.0.to_be_bytes());
    hello
}

fn node_id_of(hello: &[u8]) -> NodeId {
    let mut id = [0; 16];
    id.copy_from_slice(&hello[HEADER_BYTES..HELLO_BYTES]);
    NodeId(u128::from_be_bytes(id))
}

/// The dialing side, waiting for the challenge.
pub struct Initiator {
    credentials: Credentials,
    me: NodeId,
    hello: [u8; HELLO_BYTES],
}

/// The dialing side, after it has sent its proof.
pub struct AwaitingAnswer {
    peer: NodeId,
    keys: Keys,
    noise: HandshakeState,
    process_id: [u8; PROCESS_ID_BYTES],
}

/// The accepting side, after it has sent its challenge.
pub struct Responder {
    peer: NodeId,
    transcript: blake3::Hasher,
    spake: Spake2<Ed25519Group>,
    process_id: [u8; PROCESS_ID_BYTES],
}

/// The keys that both sides derive from the SPAKE2 secret and the transcript.
struct Keys {
    confirm_initiator: blake3::Hash,
    confirm_responder: blake3::Hash,
    psk: Zeroizing<[u8; 32]>,
    transcript: [u8; 32],
}

impl Initiator {
    /// Starts a handshake and returns the hello to send.
    #[must_use]
    pub fn new(credentials: &Credentials, me: NodeId) -> (Self, [u8; HELLO_BYTES]) {
        let hello = hello(me);
        (Self { credentials: credentials.clone(), me, hello }, hello)
    }

    /// Computes the proof for a challenge. An invalid group element yields a normal-looking proof
    /// that fails verification.
    ///
    /// # Errors
    /// As [`check_header`].
    pub fn prove(
        self,
        challenge: &[u8; CHALLENGE_BYTES],
    ) -> Result<(AwaitingAnswer, [u8; PROOF_BYTES]), HandshakeError> {
        check_header(challenge.first_chunk().unwrap_or(&[0; HEADER_BYTES]))?;
        let peer = node_id_of(challenge);
        let (ids, password) = (identities(self.me, peer), Password::new(self.credentials.key()));
        let (spake, x) = Spake2::<Ed25519Group>::start_a(&password, &ids.0, &ids.1);
        let mut transcript = transcript(&self.credentials, &self.hello, challenge);
        transcript.update(&x[1..]);
        let keys = Keys::derive(spake, SIDE_B, &challenge[HELLO_BYTES..], &transcript);
        let mut noise = keys.noise(true);
        let mut proof = [0; PROOF_BYTES];
        proof[..ELEMENT_BYTES].copy_from_slice(&x[1..]);
        proof[ELEMENT_BYTES..][..CONFIRM_BYTES].copy_from_slice(keys.confirm_initiator.as_bytes());
        let process_id = self.credentials.process_id();
        write_noise(&mut noise, &process_id, &mut proof[ELEMENT_BYTES + CONFIRM_BYTES..]);
        Ok((AwaitingAnswer { peer, keys, noise, process_id }, proof))
    }
}

impl AwaitingAnswer {
    /// Verifies the responder's confirmation and completes the handshake.
    ///
    /// # Errors
    /// [`HandshakeError::Refused`].
    pub fn finish(mut self, answer: &[u8; ANSWER_BYTES]) -> Result<Established, HandshakeError> {
        let (confirm, noise) = answer.split_at(CONFIRM_BYTES);
        // Comparison with `blake3::Hash` is constant-time.
        if self.keys.confirm_responder != *confirm {
            return Err(HandshakeError::Refused);
        }
        let same_process = read_noise(&mut self.noise, noise)? == self.process_id;
        established(self.peer, same_process, self.noise)
    }
}

impl Responder {
    /// Processes the hello and returns the challenge to send.
    ///
    /// # Errors
    /// As [`check_header`].
    pub fn challenge(
        credentials: &Credentials,
        me: NodeId,
        their_hello: &[u8; HELLO_BYTES],
    ) -> Result<(Self, [u8; CHALLENGE_BYTES]), HandshakeError> {
        check_header(their_hello.first_chunk().unwrap_or(&[0; HEADER_BYTES]))?;
        let peer = node_id_of(their_hello);
        let (ids, password) = (identities(peer, me), Password::new(credentials.key()));
        let (spake, y) = Spake2::<Ed25519Group>::start_b(&password, &ids.0, &ids.1);
        let mut challenge = [0; CHALLENGE_BYTES];
        challenge[..HELLO_BYTES].copy_from_slice(&hello(me));
        challenge[HELLO_BYTES..].copy_from_slice(&y[1..]);
        let transcript = transcript(credentials, their_hello, &challenge);
        Ok((Self { peer, transcript, spake, process_id: credentials.process_id() }, challenge))
    }

    /// Verifies the proof. Returns the established session and the answer to send.
    ///
    /// # Errors
    /// [`HandshakeError::Refused`]. The caller should then send [`refusal`].
    pub fn answer(
        mut self,
        proof: &[u8; PROOF_BYTES],
    ) -> Result<(Established, [u8; ANSWER_BYTES]), HandshakeError> {
        let (x, rest) = proof.split_at(ELEMENT_BYTES);
        let (confirm, noise_1) = rest.split_at(CONFIRM_BYTES);
        self.transcript.update(x);
        let keys = Keys::derive(self.spake, SIDE_A, x, &self.transcript);
        if keys.confirm_initiator != *confirm {
            return Err(HandshakeError::Refused);
        }
        let mut noise = keys.noise(false);
        let same_process = read_noise(&mut noise, noise_1)? == self.process_id;
        let mut answer = [0; ANSWER_BYTES];
        answer[..CONFIRM_BYTES].copy_from_slice(keys.confirm_responder.as_bytes());
        write_noise(&mut noise, &self.process_id, &mut answer[CONFIRM_BYTES..]);
        Ok((established(self.peer, same_process, noise)?, answer))
    }
}

/// Returns the answer to a failed proof: random bytes, indistinguishable from a valid answer
/// without the key.
#[must_use]
pub fn refusal() -> [u8; ANSWER_BYTES] {
    let mut bytes = [0; ANSWER_BYTES];
    // If the RNG fails, zeros are sent, which also fail verification.
    let _ = getrandom::fill(&mut bytes);
    bytes
}

impl Keys {
    /// Completes SPAKE2 and derives the keys. An invalid group element yields a random key, so it
    /// fails in the same way and at the same step as a wrong password.
    fn derive(
        spake: Spake2<Ed25519Group>,
        their_side: u8,
        peer_element: &[u8],
        transcript: &blake3::Hasher,
    ) -> Self {
        let mut prefixed = [their_side; 1 + ELEMENT_BYTES];
        prefixed[1..].copy_from_slice(peer_element);
        let mut shared = Zeroizing::new([0; 32]);
        match spake.finish(&prefixed) {
            Ok(key) if key.len() == shared.len() => shared.copy_from_slice(&Zeroizing::new(key)),
            _ => shared.copy_from_slice(&refusal()[..32]),
        }
        let transcript = *transcript.finalize().as_bytes();
        let root = Zeroizing::new(*blake3::keyed_hash(&shared, &transcript).as_bytes());
        let confirm = |context| blake3::Hash::from(blake3::derive_key(context, root.as_slice()));
        Self {
            confirm_initiator: confirm(CONFIRM_INITIATOR_CONTEXT),
            confirm_responder: confirm(CONFIRM_RESPONDER_CONTEXT),
            psk: Zeroizing::new(blake3::derive_key(PSK_CONTEXT, root.as_slice())),
            transcript,
        }
    }

    /// Builds the Noise handshake state, bound to the derived key and the transcript.
    fn noise(&self, initiator: bool) -> HandshakeState {
        let build = || {
            let builder = Builder::new(NOISE_PATTERN.parse()?)
                .psk(0, &self.psk)?
                .prologue(&self.transcript)?;
            if initiator { builder.build_initiator() } else { builder.build_responder() }
        };
        build().unwrap_or_else(|e: snow::Error| {
            unreachable!("the constant Noise pattern is valid: {e}")
        })
    }
}

fn identities(initiator: NodeId, responder: NodeId) -> (Identity, Identity) {
    let id = |role: &str, node: NodeId| Identity::new(format!("quorate {role} {node}").as_bytes());
    (id("initiator", initiator), id("responder", responder))
}

/// Starts the transcript hash. All inputs have fixed lengths, so the encoding is unambiguous.
fn transcript(
    credentials: &Credentials,
    hello: &[u8; HELLO_BYTES],
    challenge: &[u8; CHALLENGE_BYTES],
) -> blake3::Hasher {
    let mut hasher = blake3::Hasher::new_derive_key(TRANSCRIPT_CONTEXT);
    hasher.update(credentials.settings());
    hasher.update(hello);
    hasher.update(challenge);
    hasher
}

fn write_noise(noise: &mut HandshakeState, process_id: &[u8; PROCESS_ID_BYTES], out: &mut [u8]) {
    quorate_system::dev_assert!(out.len() == NOISE_BYTES);
    let written = noise.write_message(process_id, out);
    assert_eq!(written.ok(), Some(NOISE_BYTES), "Noise messages have a fixed length");
}

fn read_noise(
    noise: &mut HandshakeState,
    message: &[u8],
) -> Result<[u8; PROCESS_ID_BYTES], HandshakeError> {
    let mut payload = [0; NOISE_BYTES];
    match noise.read_message(message, &mut payload) {
        Ok(PROCESS_ID_BYTES) => payload.first_chunk().copied().ok_or(HandshakeError::Refused),
        Ok(_) | Err(_) => Err(HandshakeError::Refused),
    }
}

fn established(
    peer: NodeId,
    same_process: bool,
    noise: HandshakeState,
) -> Result<Established, HandshakeError> {
    let state = noise.into_stateless_transport_mode().map_err(|_| HandshakeError::Refused)?;
    Ok(Established { peer, same_process, session: Session::new(state) })
}
