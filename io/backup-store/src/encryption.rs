//! Encrypts backups in the [age](https://age-encryption.org/v1) format.
//!
//! A node has only public keys, so its audits cannot read what an object contains. Every encrypted
//! object therefore comes with a BLAKE3 hash of its stored bytes. A snapshot or manifest stays a
//! plain age file, and has the hash in a second object. A segment starts with [`SEGMENT_MAGIC`] and
//! its hash, so that it still takes one request.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::str::FromStr;
use std::sync::{Arc, Mutex};

use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, Encryptor, IdentityFile, Recipient};
use object_store::path::Path;
use quorate_configuration::{BackupRecipients, HostRejection, RecipientKeys};

use super::BackupError;
use super::error::damaged;
use quorate_system::lock;

/// The first bytes of an age file.
pub(super) const AGE_MAGIC: &[u8; 4] = b"age-";
/// The first bytes of an encrypted segment.
const SEGMENT_MAGIC: &[u8] = b"QRTAGE";
/// The fastest regular level, because backups compete with writes for CPU time.
const COMPRESSION_LEVEL: i32 = 1;

/// The public keys to which new objects are encrypted. Without any, they are not encrypted.
#[derive(Clone, Default)]
pub(super) struct Recipients(Arc<[Box<dyn Recipient + Send + Sync>]>);

/// Checks X25519 keys (`age1...`) or post-quantum keys (`age1pq1...`), and returns them in the form
/// in which equal keys compare equal.
///
/// # Errors
/// [`BackupError::Key`], which does not repeat the text because that may be a private key.
pub fn recipient_keys(keys: &[String]) -> Result<RecipientKeys, BackupError> {
    let keys = keys.iter().map(|key| key.trim().to_ascii_lowercase()).collect();
    Recipients::parse(&keys)?;
    let too_many =
        || HostRejection::TooManyRecipients { max: BackupRecipients::KEYS_MAX }.to_string();
    BackupRecipients::admits(&keys).then(|| keys.into()).ok_or_else(|| BackupError::Key(too_many()))
}

impl Recipients {
    pub(super) fn parse(keys: &BTreeSet<String>) -> Result<Self, BackupError> {
        fn parse<R: Recipient + FromStr + Send + Sync + 'static>(
            keys: &BTreeSet<String>,
        ) -> Option<Recipients> {
            let parsed = keys.iter().map(|key| Some(Box::new(key.parse::<R>().ok()?) as _));
            parsed.collect::<Option<_>>().map(Recipients)
        }
        #[expect(deprecated, reason = "`age-keygen` makes such keys by default")]
        let classic = parse::<age::x25519::Recipient>(keys);
        classic.or_else(|| parse::<age::pq::Recipient>(keys)).ok_or_else(|| {
            let expected = "expected public keys as `age-keygen -y` prints them, either all age1... \
                or all age1pq1...";
            BackupError::Key(expected.to_owned())
        })
    }

    /// Whether objects are encrypted.
    fn is_enabled(&self) -> bool {
        !self.0.is_empty()
    }

    /// Compresses and encrypts a whole object.
    pub(super) fn encode(&self, plain: &[u8]) -> io::Result<Vec<u8>> {
        let mut encoder = Encoder::new(self)?;
        encoder.write(plain)?;
        encoder.finish()
    }

    /// Like [`Self::encode`], for the segment with this file name.
    pub(super) fn encode_segment(&self, file: &str, plain: &[u8]) -> io::Result<Vec<u8>> {
        let body = self.encode(plain)?;
        Ok(match self.is_enabled() {
            true => [SEGMENT_MAGIC, segment_hash(file, &body).as_bytes(), &body].concat(),
            false => body,
        })
    }
}

/// Covers the name too, which only decrypting could otherwise compare with the content.
fn segment_hash(file: &str, body: &[u8]) -> blake3::Hash {
    blake3::Hasher::new().update(file.as_bytes()).update(body).finalize()
}

/// The age file inside a stored segment, or `None` if that is not encrypted.
pub(super) fn encrypted_segment<'a>(
    path: &Path,
    stored: &'a [u8],
) -> Result<Option<&'a [u8]>, BackupError> {
    let Some(rest) = stored.strip_prefix(SEGMENT_MAGIC) else { return Ok(None) };
    match rest.split_first_chunk::<{ blake3::OUT_LEN }>() {
        Some((hash, body)) if segment_hash(path.filename().unwrap_or_default(), body) == *hash => {
            Ok(Some(body))
        }
        _ => Err(damaged(path, "it does not match its checksum")),
    }
}

/// The private keys with which objects are read.
#[derive(Clone, Default)]
pub struct Identities(Arc<[Box<dyn age::Identity + Send + Sync>]>);

fn private_keys(text: &str) -> Result<Vec<Box<dyn age::Identity + Send + Sync>>, String> {
    let file = IdentityFile::from_buffer(text.as_bytes()).map_err(|error| error.to_string())?;
    let keys = file.into_identities().map_err(|error| error.to_string())?;
    if keys.is_empty() {
        Err("it has no private key (AGE-SECRET-KEY-...)".to_owned())
    } else {
        Ok(keys)
    }
}

impl Identities {
    /// Reads files as `age-keygen` writes them.
    ///
    /// # Errors
    /// [`BackupError::Key`] if a file cannot be read or has no key.
    pub fn read(files: &[std::path::PathBuf]) -> Result<Self, BackupError> {
        let mut all = Vec::new();
        for file in files {
            let text = std::fs::read(file).map(|bytes| quorate_text::decode_keys(&bytes));
            let keys = text.map_err(|error| error.to_string()).and_then(|text| private_keys(&text));
            all.extend(
                keys.map_err(|problem| BackupError::Key(format!("{}: {problem}", file.display())))?,
            );
        }
        Ok(Self(all.into()))
    }

    /// Reads the content of one such file.
    ///
    /// # Errors
    /// [`BackupError::Key`] if it has no key.
    pub fn parse(text: &str) -> Result<Self, BackupError> {
        private_keys(text.trim()).map(|keys| Self(keys.into())).map_err(BackupError::Key)
    }

    /// Reads the object at `path` from `stored`, decrypting it if it `is_encrypted`, and
    /// decompresses it.
    pub(super) fn decode<'a>(
        &self,
        (path, is_encrypted): (&Path, bool),
        stored: impl Read + 'a,
    ) -> Result<impl Read + 'a, BackupError> {
        let keys = self.0.iter().map(|key| key.as_ref() as &dyn age::Identity);
        let compressed: Box<dyn Read> = match is_encrypted {
            false => Box::new(stored),
            true => match Decryptor::new(stored).and_then(|file| file.decrypt(keys)) {
                Ok(plain) => Box::new(plain),
                Err(DecryptError::NoMatchingKeys) => return Err(self.no_key()),
                Err(error) => return Err(damaged(path, error)),
            },
        };
        Ok(zstd::Decoder::new(compressed)?)
    }

    /// Like [`Self::decode`], for an object in memory.
    pub(super) fn decode_all(
        &self,
        object: (&Path, bool),
        stored: &[u8],
    ) -> Result<Vec<u8>, BackupError> {
        let mut plain = Vec::new();
        let read = self.decode(object, stored)?.read_to_end(&mut plain);
        read.map(|_| plain).map_err(|error| damaged(object.0, error))
    }

    fn no_key(&self) -> BackupError {
        BackupError::Key(match self.0.is_empty() {
            true => "the backup is encrypted; pass its private key with --identity FILE".to_owned(),
            false => "no key given with --identity can decrypt the backup".to_owned(),
        })
    }
}

/// A buffer that can be emptied while a writer owns it.
#[derive(Clone, Default)]
struct Output(Arc<Mutex<Vec<u8>>>);

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        lock(&self.0).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Compresses a stream into one zstd frame with a checksum, and then encrypts it if required.
pub(super) struct Encoder {
    compressor: zstd::Encoder<'static, Vec<u8>>,
    encryptor: Option<StreamWriter<Output>>,
    output: Output,
}

impl Encoder {
    pub(super) fn new(recipients: &Recipients) -> io::Result<Self> {
        let mut compressor = zstd::Encoder::new(Vec::new(), COMPRESSION_LEVEL)?;
        compressor.include_checksum(true)?;
        let (output, keys) = (Output::default(), recipients.0.iter().map(|key| key.as_ref() as _));
        let encryptor = recipients.is_enabled().then(|| {
            Encryptor::with_recipients(keys).map_err(io::Error::other)?.wrap_output(output.clone())
        });
        Ok(Self { compressor, encryptor: encryptor.transpose()?, output })
    }

    pub(super) fn write(&mut self, plain: &[u8]) -> io::Result<()> {
        self.compressor.write_all(plain)?;
        let compressed = std::mem::take(self.compressor.get_mut());
        match &mut self.encryptor {
            Some(encryptor) => encryptor.write_all(&compressed),
            None => self.output.write_all(&compressed),
        }
    }

    /// Removes the first `bytes` of the output, if there are more than that.
    pub(super) fn take(&mut self, bytes: usize) -> Option<Vec<u8>> {
        let mut output = lock(&self.output.0);
        let rest = (output.len() > bytes).then(|| output.split_off(bytes))?;
        Some(std::mem::replace(&mut output, rest))
    }

    /// The rest of the output.
    pub(super) fn finish(mut self) -> io::Result<Vec<u8>> {
        let compressed = self.compressor.finish()?;
        match self.encryptor {
            Some(mut encryptor) => {
                encryptor.write_all(&compressed)?;
                encryptor.finish()?;
            }
            None => self.output.write_all(&compressed)?,
        }
        Ok(std::mem::take(&mut lock(&self.output.0)))
    }
}
