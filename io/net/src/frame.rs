//! Framing on a link: splits packets into encrypted records and reassembles them.
//!
//! A record is a 2-byte big-endian length followed by that many bytes of ciphertext. The
//! concatenated plaintext of all records is a stream of packets, each a 4-byte length followed by
//! that many bytes. Small packets share a record, and a large one spans several. Both lengths are
//! checked against their limits before memory is allocated for them.

use bytes::{Buf, Bytes, BytesMut};
use quorate_cluster::wire::PACKET_BYTES_MAX;
use thiserror::Error;

use super::handshake::session::{
    Decryptor, Encryptor, PLAIN_BYTES_MAX, RECORD_BYTES_MAX, SessionError, TAG_BYTES,
};

/// Size of a record's length prefix in bytes.
pub const RECORD_HEADER_BYTES: usize = 2;
/// Size of a packet's length prefix in bytes.
pub const PACKET_HEADER_BYTES: usize = 4;
/// Maximum bytes reserved in advance for a packet that has not fully arrived.
const RESERVE_BYTES_MAX: usize = 512 * 1024;

/// A framing error. The link must be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum FrameError {
    /// A record has no payload beyond its authentication tag.
    #[error("record of {bytes} bytes is too short to contain a payload")]
    RecordTooShort {
        /// The length of the record in bytes.
        bytes: usize,
    },
    /// A packet exceeds the size limit.
    #[error("packet of {bytes} bytes exceeds the limit of {PACKET_BYTES_MAX} bytes")]
    PacketTooLong {
        /// The packet's declared length.
        bytes: usize,
    },
    /// A record could not be encrypted or authenticated.
    #[error(transparent)]
    Session(#[from] SessionError),
}

/// Encodes outgoing packets as encrypted records.
pub struct FrameWriter {
    encryptor: Encryptor,
    /// Plaintext that does not fill a record yet.
    plain: Vec<u8>,
    /// Encrypted records that are ready to be written.
    out: Vec<u8>,
}

impl FrameWriter {
    /// Creates the writer for the outgoing direction of a link.
    #[must_use]
    pub fn new(encryptor: Encryptor) -> Self {
        Self { encryptor, plain: Vec::new(), out: Vec::new() }
    }

    /// Appends a packet. Full records are encrypted immediately. The remainder is buffered until it
    /// fills a record or [`FrameWriter::flush`] is called.
    ///
    /// # Errors
    /// [`FrameError::PacketTooLong`], in which case nothing was appended, or
    /// [`FrameError::Session`].
    pub fn push(&mut self, packet: &[u8]) -> Result<(), FrameError> {
        let too_long = FrameError::PacketTooLong { bytes: packet.len() };
        if packet.len() > PACKET_BYTES_MAX {
            return Err(too_long);
        }
        let length = u32::try_from(packet.len()).map_err(|_| too_long)?;
        self.add(&length.to_be_bytes())?;
        self.add(packet)
    }

    fn add(&mut self, mut bytes: &[u8]) -> Result<(), FrameError> {
        while !bytes.is_empty() {
            if self.plain.is_empty()
                && let Some((record, rest)) = bytes.split_at_checked(PLAIN_BYTES_MAX)
            {
                // Encrypt a full record directly from the input, without copying it to the buffer.
                self.encrypt(record)?;
                bytes = rest;
                continue;
            }
            let space = PLAIN_BYTES_MAX - self.plain.len();
            let (part, rest) = bytes.split_at(bytes.len().min(space));
            self.plain.extend_from_slice(part);
            bytes = rest;
            if self.plain.len() == PLAIN_BYTES_MAX {
                self.flush()?;
            }
        }
        quorate_system::dev_assert!(self.plain.len() < PLAIN_BYTES_MAX);
        Ok(())
    }

    /// Encrypts the buffered plaintext as a final, shorter record.
    ///
    /// # Errors
    /// [`FrameError::Session`].
    pub fn flush(&mut self) -> Result<(), FrameError> {
        if self.plain.is_empty() {
            return Ok(());
        }
        let mut plain = std::mem::take(&mut self.plain);
        let encrypted = self.encrypt(&plain);
        plain.clear();
        self.plain = plain;
        encrypted
    }

    fn encrypt(&mut self, plain: &[u8]) -> Result<(), FrameError> {
        let encrypted_len = plain.len() + TAG_BYTES;
        let Ok(length) = u16::try_from(encrypted_len) else {
            unreachable!(
                "record of {encrypted_len} bytes exceeds the maximum of {RECORD_BYTES_MAX}"
            )
        };
        self.out.extend_from_slice(&length.to_be_bytes());
        Ok(self.encryptor.encrypt(plain, &mut self.out)?)
    }

    /// Returns the encrypted records produced so far.
    #[must_use]
    pub fn encrypted(&self) -> &[u8] {
        &self.out
    }

    /// Reserves output capacity for the records of a packet of `bytes` bytes, to avoid
    /// reallocation.
    pub fn reserve(&mut self, bytes: usize) {
        let records = bytes / PLAIN_BYTES_MAX + 1;
        let overhead = records * (RECORD_HEADER_BYTES + TAG_BYTES);
        self.out.reserve(PACKET_HEADER_BYTES + bytes + overhead);
    }

    /// Clears the output after it has been written, and shrinks its buffer to `keep` bytes.
    pub fn clear_output(&mut self, keep: usize) {
        self.out.clear();
        self.out.shrink_to(keep);
    }
}

/// Decodes incoming encrypted records into packets.
pub struct FrameReader {
    decryptor: Decryptor,
    /// Received ciphertext. Holds less than one record once all packets have been taken.
    encrypted: BytesMut,
    packets: PacketReader,
}

impl FrameReader {
    /// Creates the reader for the incoming direction of a link.
    #[must_use]
    pub fn new(decryptor: Decryptor) -> Self {
        Self { decryptor, encrypted: BytesMut::new(), packets: PacketReader::default() }
    }

    /// Returns the buffer to append received bytes to. Take all complete packets before appending
    /// more.
    pub fn buffer(&mut self) -> &mut BytesMut {
        &mut self.encrypted
    }

    /// Returns the next complete packet, if any.
    ///
    /// # Errors
    /// [`FrameError`]. No further data on the link can be trusted.
    pub fn next_packet(&mut self) -> Result<Option<Bytes>, FrameError> {
        loop {
            if let Some(packet) = self.packets.next_packet()? {
                return Ok(Some(packet));
            }
            if !self.open_record()? {
                return Ok(None);
            }
        }
    }

    fn open_record(&mut self) -> Result<bool, FrameError> {
        let Some(header) = self.encrypted.first_chunk::<RECORD_HEADER_BYTES>() else {
            return Ok(false);
        };
        let length = usize::from(u16::from_be_bytes(*header));
        // Reject empty records: a peer could send them endlessly to consume CPU.
        if length <= TAG_BYTES {
            return Err(FrameError::RecordTooShort { bytes: length });
        }
        let Some(record) = self.encrypted.get(RECORD_HEADER_BYTES..RECORD_HEADER_BYTES + length)
        else {
            return Ok(false);
        };
        let decryptor = &mut self.decryptor;
        // Providing space for the whole record, including its tag, allows decrypting in place.
        self.packets.fill(length, |plain| decryptor.open(record, plain))?;
        self.encrypted.advance(RECORD_HEADER_BYTES + length);
        Ok(true)
    }

    /// Returns the number of buffered bytes, encrypted or not. This is at most one packet plus two
    /// records.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.encrypted.len() + self.packets.buffered_bytes()
    }
}

/// Splits the decrypted stream into packets.
#[derive(Default)]
pub struct PacketReader {
    plain: BytesMut,
}

impl PacketReader {
    /// Lets `fill` write into `bytes` bytes of new space, and keeps as many bytes as it returns.
    fn fill<E>(
        &mut self,
        bytes: usize,
        fill: impl FnOnce(&mut [u8]) -> Result<usize, E>,
    ) -> Result<(), E> {
        let start = self.plain.len();
        self.reserve(bytes);
        self.plain.resize(start + bytes, 0);
        let filled = fill(&mut self.plain[start..])?;
        quorate_system::dev_assert!(filled <= bytes);
        self.plain.truncate(start + filled);
        Ok(())
    }

    /// Reserves `bytes` more, plus up to [`RESERVE_BYTES_MAX`] for the rest of the current packet.
    /// A large packet is then reallocated only a few times, while a false length costs little
    /// memory.
    fn reserve(&mut self, bytes: usize) {
        if self.plain.capacity() - self.plain.len() >= bytes {
            return;
        }
        let header = self.plain.first_chunk::<PACKET_HEADER_BYTES>();
        let claimed = header.map_or(0, |header| u32::from_be_bytes(*header)) as usize;
        let missing = (PACKET_HEADER_BYTES + claimed).saturating_sub(self.plain.len());
        self.plain.reserve(bytes.max(missing.min(RESERVE_BYTES_MAX) + bytes));
    }

    /// Buffers decrypted bytes. They need not end at a packet boundary.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.plain.extend_from_slice(bytes);
    }

    /// Returns the next complete packet, if any. Memory is allocated only as its bytes arrive.
    ///
    /// # Errors
    /// [`FrameError::PacketTooLong`], as soon as the length prefix is read.
    pub fn next_packet(&mut self) -> Result<Option<Bytes>, FrameError> {
        let Some(header) = self.plain.first_chunk::<PACKET_HEADER_BYTES>() else { return Ok(None) };
        let claimed = u32::from_be_bytes(*header);
        let length = usize::try_from(claimed).unwrap_or(usize::MAX);
        if length > PACKET_BYTES_MAX {
            return Err(FrameError::PacketTooLong { bytes: length });
        }
        if self.plain.len() < PACKET_HEADER_BYTES + length {
            return Ok(None);
        }
        self.plain.advance(PACKET_HEADER_BYTES);
        Ok(Some(self.plain.split_to(length).freeze()))
    }

    /// Returns the number of buffered bytes: at most one packet plus the bytes fed after it.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.plain.len()
    }
}
