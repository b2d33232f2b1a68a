//! Derives the cluster's shared key from the group name, password and encryption settings.

use std::fmt;
use std::sync::Arc;

use argon2::{Algorithm, Argon2, Params, Version};
use zeroize::Zeroizing;

/// BLAKE3 key derivation contexts. Each is used for exactly one purpose.
const SALT_CONTEXT: &str = "quorate 2026 node credentials: argon2 salt of a group";
const INPUT_CONTEXT: &str = "quorate 2026 node credentials: argon2 input";
const SETTINGS_CONTEXT: &str = "quorate 2026 node credentials: hash of encryption settings";

/// Argon2 memory cost in KiB. The parameters follow OWASP's recommendation for Argon2id: 19 MiB, 2
/// passes, 1 lane.
const ARGON2_MEMORY_KIB: u32 = 19 * 1024;
const ARGON2_PASSES: u32 = 2;
const ARGON2_LANES: u32 = 1;

/// The `<symmetric-encryption>` settings, which must be equal on all nodes. The configured
/// algorithm is omitted, because the cipher is always the same AEAD.
#[derive(Clone, PartialEq, Eq)]
pub struct EncryptionSettings {
    /// The `<password>` element, which is distinct from the group's password.
    pub passphrase: String,
    /// The text of the `<salt>` element.
    pub salt: String,
    /// The value of the `<iteration-count>` element.
    pub iteration_count: u32,
}

impl fmt::Debug for EncryptionSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EncryptionSettings(..)")
    }
}

/// The key derived from the group name, password and encryption settings. Nodes with different keys
/// reject each other without learning which input differed.
#[derive(Clone)]
pub struct Credentials {
    secrets: Arc<Secrets>,
    /// A second key with which peers may dial this node, while the password is being changed.
    also_accepted: Option<Arc<Secrets>>,
}

struct Secrets {
    /// The SPAKE2 password. Neither it nor anything that allows offline guessing is ever sent.
    key: Zeroizing<[u8; 32]>,
    /// Hash of the encryption settings. It is mixed into the transcript and never sent.
    settings: Zeroizing<[u8; 32]>,
    /// A random value that identifies this process.
    process_id: [u8; 16],
}

impl Credentials {
    /// Stretches the password with Argon2id. This deliberately takes tens of milliseconds and 19
    /// MiB, so call it once per process and clone the result.
    ///
    /// # Panics
    /// Does not panic in practice: the Argon2 parameters are valid constants.
    #[must_use]
    pub fn derive(group: &str, password: &str, encryption: Option<&EncryptionSettings>) -> Self {
        let salt = blake3::derive_key(SALT_CONTEXT, group.as_bytes());
        let settings = Zeroizing::new(settings_hash(encryption));
        let input = input_hash(password, &settings);
        let params = Params::new(ARGON2_MEMORY_KIB, ARGON2_PASSES, ARGON2_LANES, Some(32))
            .unwrap_or_else(|e| unreachable!("constant Argon2 parameters are valid: {e}"));
        let mut key = Zeroizing::new([0; 32]);
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
            .hash_password_into(input.as_slice(), &salt, key.as_mut_slice())
            .unwrap_or_else(|e| unreachable!("constant lengths are valid for Argon2: {e}"));
        Self::new(key, settings)
    }

    /// Generates a random key, which no other node has. Unlike a password, it needs no key stretching.
    ///
    /// # Errors
    /// The operating system supplies no random bytes.
    pub fn random() -> Result<Self, getrandom::Error> {
        let mut key = Zeroizing::new([0; 32]);
        getrandom::fill(key.as_mut_slice())?;
        Ok(Self::new(key, Zeroizing::new(settings_hash(None))))
    }

    fn new(key: Zeroizing<[u8; 32]>, settings: Zeroizing<[u8; 32]>) -> Self {
        let mut process_id = [0; 16];
        // If the RNG fails, the id stays zero, and a duplicate of this node would be mistaken for
        // this process. Nothing else depends on it.
        let _ = getrandom::fill(&mut process_id);
        Self { secrets: Arc::new(Secrets { key, settings, process_id }), also_accepted: None }
    }

    /// Also accepts peers that dial with `other`. This node keeps dialing with its own key.
    #[must_use]
    pub fn also_accepting(self, other: Self) -> Self {
        Self { also_accepted: Some(other.secrets), ..self }
    }

    /// The keys with which peers may dial. There are always two, which may be equal, so that a
    /// handshake does not reveal whether the password is being changed.
    pub(crate) fn accepted(&self) -> [Self; 2] {
        let second = self.also_accepted.as_ref().unwrap_or(&self.secrets);
        [&self.secrets, second].map(|it| Self { secrets: Arc::clone(it), also_accepted: None })
    }

    /// The derived key, which the handshake uses as its SPAKE2 password.
    pub(crate) fn key(&self) -> &[u8; 32] {
        &self.secrets.key
    }

    /// Identifies this process. A node that meets its own node id uses this to distinguish a
    /// connection to itself from a process that runs on a copy of its data directory. Only sent
    /// encrypted.
    pub(crate) fn process_id(&self) -> [u8; 16] {
        self.secrets.process_id
    }

    /// The hash of the encryption settings.
    pub(crate) fn settings(&self) -> &[u8; 32] {
        &self.secrets.settings
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(..)")
    }
}

/// Hashes the settings. Each field is length-prefixed, so the encoding is unambiguous.
fn settings_hash(encryption: Option<&EncryptionSettings>) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key(SETTINGS_CONTEXT);
    hasher.update(&[u8::from(encryption.is_some())]);
    if let Some(EncryptionSettings { passphrase, salt, iteration_count }) = encryption {
        for field in [passphrase, salt] {
            hasher.update(&(field.len() as u64).to_le_bytes());
            hasher.update(field.as_bytes());
        }
        hasher.update(&iteration_count.to_le_bytes());
    }
    *hasher.finalize().as_bytes()
}

fn input_hash(password: &str, settings: &[u8; 32]) -> Zeroizing<[u8; 32]> {
    let mut hasher = blake3::Hasher::new_derive_key(INPUT_CONTEXT);
    hasher.update(settings);
    hasher.update(password.as_bytes());
    Zeroizing::new(*hasher.finalize().as_bytes())
}
