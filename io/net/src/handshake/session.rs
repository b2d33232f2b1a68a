//! The encrypted session that a handshake establishes. Each side has a [`Encryptor`] to encrypt
//! records and an [`Decryptor`] to decrypt them.

use std::sync::{Arc, PoisonError, RwLock};

use snow::StatelessTransportState;
use thiserror::Error;

/// Size in bytes of the authentication tag at the end of each record.
pub const TAG_BYTES: usize = 16;
/// Maximum size of an encrypted record in bytes, set by the Noise protocol.
pub const RECORD_BYTES_MAX: usize = 65_535;
/// Maximum plaintext size of one record in bytes.
pub const PLAIN_BYTES_MAX: usize = RECORD_BYTES_MAX - TAG_BYTES;
/// Each direction is rekeyed after this many records (Noise specification, section 11.3), so at
/// most 4 GiB are encrypted under one key. Both sides count records, so no message is needed.
pub const REKEY_RECORDS: u64 = 1 << 16;

/// A record cannot be encrypted or decrypted. The link is unusable afterwards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum SessionError {
    /// The record was forged, modified, replayed, reordered or encrypted with another key.
    #[error("record failed authentication: it was modified in transit or is out of order")]
    Forged,
    /// The nonces of this direction are exhausted.
    #[error("the connection has used up its encryption nonces")]
    Exhausted,
}

/// The cipher state of both directions, shared by the encryptor and the decryptor.
type SharedCipherState = Arc<RwLock<StatelessTransportState>>;

/// The sending and receiving halves of a session.
pub struct Session {
    /// The sending half, which encrypts outgoing records.
    pub encryptor: Encryptor,
    /// The receiving half, which decrypts incoming records.
    pub decryptor: Decryptor,
}

impl Session {
    pub(crate) fn new(state: StatelessTransportState) -> Self {
        let state = Arc::new(RwLock::new(state));
        Self {
            encryptor: Encryptor { state: state.clone(), nonce: 0, rekey_interval: REKEY_RECORDS },
            decryptor: Decryptor { state, nonce: 0, rekey_interval: REKEY_RECORDS },
        }
    }

    /// Overrides the rekey interval. Both sides must use the same value.
    #[cfg(test)]
    pub(crate) fn rekey_every(mut self, records: u64) -> Self {
        self.encryptor.rekey_interval = records;
        self.decryptor.rekey_interval = records;
        self
    }
}

/// Encrypts records in sequence.
pub struct Encryptor {
    state: SharedCipherState,
    nonce: u64,
    rekey_interval: u64,
}

impl Encryptor {
    /// Encrypts `plain` and appends the ciphertext and a tag of [`TAG_BYTES`] to `out`.
    ///
    /// # Errors
    /// [`SessionError::Exhausted`] after 2^64 − 1 records.
    ///
    /// # Panics
    /// If `plain` is longer than [`PLAIN_BYTES_MAX`].
    pub fn encrypt(&mut self, plain: &[u8], out: &mut Vec<u8>) -> Result<(), SessionError> {
        assert!(plain.len() <= PLAIN_BYTES_MAX, "plaintext exceeds the record size");
        let next = self.nonce.checked_add(1).ok_or(SessionError::Exhausted)?;
        if self.nonce > 0 && self.nonce.is_multiple_of(self.rekey_interval) {
            self.state.write().unwrap_or_else(PoisonError::into_inner).rekey_outgoing();
        }
        let start = out.len();
        out.resize(start + plain.len() + TAG_BYTES, 0);
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let encrypted = state.write_message(self.nonce, plain, &mut out[start..]);
        self.nonce = next;
        if encrypted.is_err() {
            out.truncate(start);
        }
        encrypted.map(drop).map_err(|_| SessionError::Exhausted)
    }
}

/// Decrypts records in the order in which they were encrypted.
pub struct Decryptor {
    state: SharedCipherState,
    nonce: u64,
    rekey_interval: u64,
}

impl Decryptor {
    /// Decrypts `encrypted` into the start of `plain` and returns the plaintext length. The rest of
    /// `plain` may be overwritten. If `plain` is as large as the whole record, decryption happens
    /// in place and saves a copy.
    ///
    /// # Errors
    /// [`SessionError::Forged`] unless `encrypted` is the peer's next record, unmodified.
    ///
    /// # Panics
    /// If `plain` is shorter than the record's plaintext.
    pub fn open(&mut self, encrypted: &[u8], plain: &mut [u8]) -> Result<usize, SessionError> {
        let bytes = encrypted.len().checked_sub(TAG_BYTES).ok_or(SessionError::Forged)?;
        assert!(plain.len() >= bytes, "output buffer is too small for the record");
        let next = self.nonce.checked_add(1).ok_or(SessionError::Exhausted)?;
        if self.nonce > 0 && self.nonce.is_multiple_of(self.rekey_interval) {
            self.state.write().unwrap_or_else(PoisonError::into_inner).rekey_incoming();
        }
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let opened = state.read_message(self.nonce, encrypted, plain);
        self.nonce = next;
        opened.map_err(|_| SessionError::Forged)
    }
}
