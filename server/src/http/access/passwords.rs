//! Password hashing with Argon2id. Hashes are computed on blocking threads, and successful
//! verifications are cached.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use argon2::password_hash::{
    PasswordHash as Phc, PasswordHasher as _, PasswordVerifier as _, SaltString,
};
use argon2::{Algorithm, Argon2, Params, Version};
use quorate_core::configuration::{Configuration, PasswordHash};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use zeroize::Zeroize;

/// Argon2id memory (KiB), passes and lanes, following OWASP's first recommendation.
const MEMORY_KIB: u32 = 19 * 1024;
const PASSES: u32 = 2;
const LANES: u32 = 1;
/// Cost limits for stored hashes. A hash with higher parameters is never computed.
const MEMORY_KIB_MAX: u32 = 64 * 1024;
const PASSES_MAX: u32 = 10;
const LANES_MAX: u32 = 4;
/// Maximum number of concurrent hash computations.
const AT_ONCE: usize = 2;
/// Maximum number of queued and running computations.
const WAITING_MAX: usize = 32;
/// Allowed password length in bytes.
const BYTES_MIN: usize = 8;
const BYTES_MAX: usize = 1024;

/// A plaintext password. It is redacted in `Debug` output and zeroized on drop.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Password(String);

impl From<String> for Password {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl Password {
    /// The plaintext.
    #[cfg(test)]
    pub(crate) fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

impl Drop for Password {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

/// The reason a password could not be hashed or verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Unverified {
    /// The queue is full.
    Busy,
    /// The password is invalid or hashing failed; holds the message.
    Unfit(&'static str),
}

/// Held during a verification, so that concurrent requests with the same credentials wait for its
/// result.
pub(super) type Turn = tokio::sync::Mutex<()>;

/// Hashes and verifies passwords with bounded concurrency.
pub(super) struct Passwords {
    /// Random per-process key, which makes cache entries useless outside this process.
    key: [u8; 32],
    remembered: Mutex<BTreeMap<String, Remembered>>,
    /// Locks of the verifications in flight, by keyed hash of user and password.
    turns: Mutex<BTreeMap<[u8; 32], Weak<Turn>>>,
    waiting: Arc<Semaphore>,
    at_once: Arc<Semaphore>,
}

/// A cached successful verification.
struct Remembered {
    /// The stored hash that the password matched. The entry is invalid once that changes.
    stored: PasswordHash,
    keyed: blake3::Hash,
}

impl Passwords {
    /// # Errors
    /// The OS random number generator failed.
    pub(super) fn new() -> io::Result<Self> {
        let mut key = [0; 32];
        getrandom::fill(&mut key).map_err(io::Error::other)?;
        Ok(Self {
            key,
            remembered: Mutex::default(),
            turns: Mutex::default(),
            waiting: Arc::new(Semaphore::new(WAITING_MAX)),
            at_once: Arc::new(Semaphore::new(AT_ONCE)),
        })
    }

    /// Whether this password has already been verified against `stored`. Fast.
    pub(super) fn remembers(&self, user: &str, given: &Password, stored: &PasswordHash) -> bool {
        let remembered = self.remembered.lock().unwrap_or_else(PoisonError::into_inner);
        // A `blake3::Hash` is compared in constant time.
        remembered.get(user).is_some_and(|held| {
            held.stored == *stored
                && held.keyed == blake3::keyed_hash(&self.key, given.0.as_bytes())
        })
    }

    /// Returns the lock shared by all verifications of this user and password.
    pub(super) fn turn(&self, user: &str, given: &Password) -> Arc<Turn> {
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        hasher.update(&(user.len() as u64).to_le_bytes());
        let same = hasher.update(user.as_bytes()).update(given.0.as_bytes()).finalize();
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|_, turn| turn.strong_count() > 0);
        if let Some(turn) = turns.get(same.as_bytes()).and_then(Weak::upgrade) {
            return turn;
        }
        let turn = Arc::default();
        turns.insert(*same.as_bytes(), Arc::downgrade(&turn));
        turn
    }

    /// Verifies a password and caches a success. Returns the matching hash, or `None` if the
    /// password is wrong. An unknown user or a user without a password takes equally long, so
    /// timing does not reveal user names.
    ///
    /// # Errors
    /// [`Unverified::Busy`] if the queue is full.
    pub(super) async fn verify(
        &self,
        user: &str,
        given: Password,
        stored: Option<PasswordHash>,
        document: &Configuration,
    ) -> Result<Option<PasswordHash>, Unverified> {
        let keyed = blake3::keyed_hash(&self.key, given.0.as_bytes());
        let work = move || {
            let right = is_right(&given, stored.as_ref());
            stored.filter(|_| right)
        };
        let Some(stored) = self.aside(work).await? else { return Ok(None) };
        let mut remembered = self.remembered.lock().unwrap_or_else(PoisonError::into_inner);
        // Bound the cache by evicting dropped users.
        remembered.retain(|name, _| document.users.contains_key(name));
        remembered.insert(user.to_owned(), Remembered { stored: stored.clone(), keyed });
        Ok(Some(stored))
    }

    /// Hashes a password for storage in the cluster configuration.
    ///
    /// # Errors
    /// See [`Unverified`].
    pub(super) async fn hash(&self, password: Password) -> Result<PasswordHash, Unverified> {
        if !(BYTES_MIN..=BYTES_MAX).contains(&password.0.len()) {
            return Err(Unverified::Unfit("a password must be 8 to 1024 bytes long"));
        }
        let mut salt = [0; 16];
        getrandom::fill(&mut salt)
            .map_err(|_| Unverified::Unfit("the OS random number generator failed"))?;
        let hashed = self.aside(move || hashed(&password, &salt)).await?;
        hashed.ok_or(Unverified::Unfit("the password could not be hashed"))
    }

    /// Runs an expensive hash computation on a blocking thread once a slot is free.
    async fn aside<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Unverified> {
        let waiting = self.waiting.clone().try_acquire_owned().map_err(|_| Unverified::Busy)?;
        let place = self.at_once.clone().acquire_owned().await.map_err(|_| Unverified::Busy)?;
        // Move the permits into the task, so that they stay held even if the caller is cancelled.
        let work = move || {
            let _held = (waiting, place);
            work()
        };
        tokio::task::spawn_blocking(work).await.map_err(|_| Unverified::Busy)
    }
}

fn argon2() -> Argon2<'static> {
    let params = Params::new(MEMORY_KIB, PASSES, LANES, None)
        .unwrap_or_else(|error| unreachable!("constant Argon2 parameters are valid: {error}"));
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
}

fn hashed(password: &Password, salt: &[u8]) -> Option<PasswordHash> {
    let salt = SaltString::encode_b64(salt).ok()?;
    let hash = argon2().hash_password(password.0.as_bytes(), &salt).ok()?;
    Some(PasswordHash(hash.to_string()))
}

fn is_right(given: &Password, stored: Option<&PasswordHash>) -> bool {
    let parsed = stored.and_then(|stored| Phc::new(&stored.0).ok());
    match parsed.filter(is_affordable) {
        Some(phc) => argon2().verify_password(given.0.as_bytes(), &phc).is_ok(),
        None => {
            // Do the same amount of work as for a real hash.
            hashed(given, &[0; 16]);
            false
        }
    }
}

/// Whether the hash parameters are within the cost limits.
fn is_affordable(phc: &Phc<'_>) -> bool {
    Params::try_from(phc).is_ok_and(|params| {
        params.m_cost() <= MEMORY_KIB_MAX
            && params.t_cost() <= PASSES_MAX
            && params.p_cost() <= LANES_MAX
    })
}

#[cfg(test)]
mod tests {
    use quorate_core::configuration::{ConfigCommand, UserChange, UserRole, apply};

    use super::super::tests::founded;
    use super::*;

    fn password(text: &str) -> Password {
        text.to_owned().into()
    }

    fn with_ada(stored: &PasswordHash) -> Configuration {
        let mut document = Some(founded());
        let add = UserChange::Add { role: UserRole::Admin, password: Some(stored.clone()) };
        let command = ConfigCommand::User { name: "ada".to_owned(), change: add };
        apply(&mut document, &command).unwrap();
        document.unwrap()
    }

    #[tokio::test]
    async fn verified_password_is_cached_until_changed() {
        let passwords = Passwords::new().unwrap();
        let stored = passwords.hash(password("correct horse")).await.unwrap();
        let document = with_ada(&stored);
        let right = password("correct horse");
        assert!(!passwords.remembers("ada", &right, &stored));
        let verify =
            |text: &str| passwords.verify("ada", password(text), Some(stored.clone()), &document);
        assert_eq!(verify("wrong horse").await, Ok(None));
        assert!(!passwords.remembers("ada", &password("wrong horse"), &stored));
        assert_eq!(verify("correct horse").await, Ok(Some(stored.clone())));
        assert!(passwords.remembers("ada", &right, &stored));
        assert!(!passwords.remembers("ada", &password("wrong horse"), &stored));
        assert!(!passwords.remembers("bob", &right, &stored));
        let other = passwords.hash(password("correct horse")).await.unwrap();
        assert_ne!(other, stored, "each hash has its own salt");
        assert!(
            !passwords.remembers("ada", &right, &other),
            "a new hash invalidates the cache entry"
        );
    }

    #[tokio::test]
    async fn missing_password_never_matches_and_length_is_checked() {
        let passwords = Passwords::new().unwrap();
        let nothing = passwords.verify("ada", password(""), None, &founded()).await;
        assert_eq!(nothing, Ok(None));
        for text in ["short", &"x".repeat(1025)] {
            assert!(matches!(passwords.hash(password(text)).await, Err(Unverified::Unfit(_))));
        }
    }

    #[test]
    fn overly_expensive_hash_is_not_computed() {
        let right = hashed(&password("correct horse"), &[1; 16]).unwrap();
        assert!(is_right(&password("correct horse"), Some(&right)));
        for (from, to) in [("m=19456", "m=4194304"), ("t=2", "t=1000000"), ("p=1", "p=200")] {
            assert!(right.0.contains(from));
            let dear = PasswordHash(right.0.replace(from, to));
            assert!(!is_right(&password("correct horse"), Some(&dear)), "{to}");
        }
    }

    #[tokio::test]
    async fn queue_is_bounded_and_password_is_redacted() {
        let passwords = Arc::new(Passwords::new().unwrap());
        assert_eq!(format!("{:?}", password("secret")), "***");
        let all = passwords.waiting.clone().acquire_many_owned(32).await.unwrap();
        let verified = passwords.verify("ada", password("x"), None, &founded()).await;
        assert_eq!(verified, Err(Unverified::Busy));
        drop(all);
        let verified = passwords.verify("ada", password("x"), None, &founded()).await;
        assert_eq!(verified, Ok(None));
    }
}
