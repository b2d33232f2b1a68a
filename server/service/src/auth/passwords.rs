//! Password hashing with Argon2id. Hashes are computed on blocking threads, and successful
//! verifications are cached.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use argon2::password_hash::phc::PasswordHash as Phc;
use argon2::password_hash::{PasswordHasher as _, PasswordVerifier as _};
use argon2::{Algorithm, Argon2, Params, Version};
use quorate_node::configuration::{Configuration, HostState, PasswordHash};
use tokio::sync::Semaphore;

use crate::api::users::Password;
use crate::random::random_bytes;

/// Argon2id memory (KiB), passes and lanes, following OWASP's first recommendation.
const MEMORY_KIB: u32 = 19 * 1024;
const PASSES: u32 = 2;
const LANES: u32 = 1;
/// Cost limits for stored hashes. A hash with higher parameters is never computed.
const MEMORY_KIB_MAX: u32 = 64 * 1024;
const PASSES_MAX: u32 = 10;
const LANES_MAX: u32 = 4;
/// Maximum number of concurrent hash computations.
const CONCURRENT_MAX: usize = 2;
/// Maximum number of queued and running computations.
const QUEUED_MAX: usize = 32;
/// Allowed password length in bytes.
const BYTES_MIN: usize = 8;
const BYTES_MAX: usize = 1024;

/// The reason a password could not be hashed or verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PasswordError {
    /// The queue is full.
    Busy,
    /// The password is invalid or hashing failed; holds the message.
    Invalid(&'static str),
}

/// Held during a verification, so that concurrent requests with the same credentials wait for its
/// result.
pub(super) type VerificationLock = tokio::sync::Mutex<()>;

/// Hashes and verifies passwords with bounded concurrency.
pub(super) struct PasswordService {
    /// Random per-process key, which makes cache entries useless outside this process.
    key: [u8; 32],
    cache: Mutex<BTreeMap<String, CachedPassword>>,
    /// Locks of the verifications in flight, by keyed hash of user and password.
    locks: Mutex<BTreeMap<[u8; 32], Weak<VerificationLock>>>,
    queued: Arc<Semaphore>,
    running: Arc<Semaphore>,
}

/// A cached successful verification.
struct CachedPassword {
    /// The stored hash that the password matched. The entry is invalid once that changes.
    stored: PasswordHash,
    keyed: blake3::Hash,
}

impl PasswordService {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            key: random_bytes()?,
            cache: Mutex::default(),
            locks: Mutex::default(),
            queued: Arc::new(Semaphore::new(QUEUED_MAX)),
            running: Arc::new(Semaphore::new(CONCURRENT_MAX)),
        })
    }

    /// Whether this password has already been verified against `stored`. Fast.
    pub(super) fn is_cached(&self, user: &str, password: &Password, stored: &PasswordHash) -> bool {
        let cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        // A `blake3::Hash` is compared in constant time.
        cache.get(user).is_some_and(|cached| {
            cached.stored == *stored
                && cached.keyed == blake3::keyed_hash(&self.key, password.expose().as_bytes())
        })
    }

    /// Returns the lock shared by all verifications of this user and password.
    pub(super) fn verification_lock(
        &self,
        user: &str,
        password: &Password,
    ) -> Arc<VerificationLock> {
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        hasher.update(&(user.len() as u64).to_le_bytes());
        let digest = hasher.update(user.as_bytes()).update(password.expose().as_bytes()).finalize();
        let mut locks = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
        locks.retain(|_, lock| lock.strong_count() > 0);
        if let Some(lock) = locks.get(digest.as_bytes()).and_then(Weak::upgrade) {
            return lock;
        }
        let lock = Arc::default();
        locks.insert(*digest.as_bytes(), Arc::downgrade(&lock));
        lock
    }

    /// Verifies a password and caches a success. Returns the matching hash, or `None` if the
    /// password is wrong. An unknown user or a user without a password takes equally long, so
    /// timing does not reveal user names.
    ///
    /// # Errors
    /// [`PasswordError::Busy`] if the queue is full.
    pub(super) async fn verify(
        &self,
        user: &str,
        password: Password,
        stored: Option<PasswordHash>,
        config: &Configuration,
    ) -> Result<Option<PasswordHash>, PasswordError> {
        let keyed = blake3::keyed_hash(&self.key, password.expose().as_bytes());
        let work = move || {
            let matches = matches_hash(&password, stored.as_ref());
            if matches { stored } else { None }
        };
        let Some(stored) = self.run_blocking(work).await? else { return Ok(None) };
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        // Bound the cache by evicting dropped users.
        cache.retain(|name, _| HostState::of(config).users.contains_key(name));
        cache.insert(user.to_owned(), CachedPassword { stored: stored.clone(), keyed });
        Ok(Some(stored))
    }

    /// Hashes a password for storage in the cluster configuration.
    pub(super) async fn hash(&self, password: Password) -> Result<PasswordHash, PasswordError> {
        if !(BYTES_MIN..=BYTES_MAX).contains(&password.expose().len()) {
            return Err(PasswordError::Invalid("a password must be 8 to 1024 bytes long"));
        }
        let salt: [u8; 16] = random_bytes()
            .map_err(|_| PasswordError::Invalid("the OS random number generator failed"))?;
        let result = self.run_blocking(move || hash_with_salt(&password, &salt)).await?;
        result.ok_or(PasswordError::Invalid("the password could not be hashed"))
    }

    /// Runs an expensive hash computation on a blocking thread once a slot is free.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PasswordError> {
        let queued = self.queued.clone().try_acquire_owned().map_err(|_| PasswordError::Busy)?;
        let permit = self.running.clone().acquire_owned().await.map_err(|_| PasswordError::Busy)?;
        // Move the permits into the task, so that they stay held even if the caller is cancelled.
        let work = move || {
            let _permits = (queued, permit);
            work()
        };
        tokio::task::spawn_blocking(work).await.map_err(|_| PasswordError::Busy)
    }
}

fn argon2() -> Argon2<'static> {
    let params = Params::new(MEMORY_KIB, PASSES, LANES, None)
        .unwrap_or_else(|error| unreachable!("constant Argon2 parameters are valid: {error}"));
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
}

fn hash_with_salt(password: &Password, salt: &[u8]) -> Option<PasswordHash> {
    let hash = argon2().hash_password_with_salt(password.expose().as_bytes(), salt).ok()?;
    Some(PasswordHash(hash.to_string()))
}

fn matches_hash(password: &Password, stored: Option<&PasswordHash>) -> bool {
    let parsed = stored.and_then(|stored| Phc::new(&stored.0).ok());
    match parsed.filter(is_affordable) {
        Some(phc) => argon2().verify_password(password.expose().as_bytes(), &phc).is_ok(),
        None => {
            // Do the same amount of work as for a real hash.
            hash_with_salt(password, &[0; 16]);
            false
        }
    }
}

/// Whether the hash parameters are within the cost limits.
fn is_affordable(phc: &Phc) -> bool {
    Params::try_from(phc).is_ok_and(|params| {
        params.m_cost() <= MEMORY_KIB_MAX
            && params.t_cost() <= PASSES_MAX
            && params.p_cost() <= LANES_MAX
    })
}

#[cfg(test)]
mod tests {
    use quorate_node::configuration::{HostCommand, UserChange, UserRole, apply};

    use super::*;
    use crate::test_support::bootstrapped;

    fn password(text: &str) -> Password {
        text.to_owned().into()
    }

    /// Configurations store these strings. This one is from the reference implementation of Argon2.
    #[test]
    fn hash_is_the_standard_phc_string() {
        let stored = PasswordHash(
            "$argon2id$v=19$m=19456,t=2,p=1$MDEyMzQ1Njc4OWFiY2RlZg$rk2Mi3E4dgRMg0fHaYaptWVZRKqs//6b6k3/nntqGJk".to_owned(),
        );
        let password = password("correct horse");
        assert!(matches_hash(&password, Some(&stored)));
        assert_eq!(hash_with_salt(&password, b"0123456789abcdef").unwrap().0, stored.0);
    }

    fn with_ada(stored: &PasswordHash) -> Configuration {
        let mut config = Some(bootstrapped());
        let add = UserChange::Add {
            grants: quorate_node::configuration::Grants::cluster(UserRole::Admin),
            password: Some(stored.clone()),
        };
        let command = HostCommand::User { name: "ada".to_owned(), change: add }.into();
        apply(&mut config, &command).unwrap();
        config.unwrap()
    }

    #[tokio::test]
    async fn verified_password_is_cached_until_changed() {
        let passwords = PasswordService::new().unwrap();
        let stored = passwords.hash(password("correct horse")).await.unwrap();
        let config = with_ada(&stored);
        let right = password("correct horse");
        assert!(!passwords.is_cached("ada", &right, &stored));
        let verify =
            |text: &str| passwords.verify("ada", password(text), Some(stored.clone()), &config);
        assert_eq!(verify("wrong horse").await, Ok(None));
        assert!(!passwords.is_cached("ada", &password("wrong horse"), &stored));
        assert_eq!(verify("correct horse").await, Ok(Some(stored.clone())));
        assert!(passwords.is_cached("ada", &right, &stored));
        assert!(!passwords.is_cached("ada", &password("wrong horse"), &stored));
        assert!(!passwords.is_cached("bob", &right, &stored));
        let other = passwords.hash(password("correct horse")).await.unwrap();
        assert_ne!(other, stored, "each hash has its own salt");
        assert!(
            !passwords.is_cached("ada", &right, &other),
            "a new hash invalidates the cache entry"
        );
    }

    #[tokio::test]
    async fn missing_password_never_matches_and_length_is_checked() {
        let passwords = PasswordService::new().unwrap();
        let result = passwords.verify("ada", password(""), None, &bootstrapped()).await;
        assert_eq!(result, Ok(None));
        for text in ["short", &"x".repeat(1025)] {
            assert!(matches!(passwords.hash(password(text)).await, Err(PasswordError::Invalid(_))));
        }
    }

    #[test]
    fn overly_expensive_hash_is_not_computed() {
        let right = hash_with_salt(&password("correct horse"), &[1; 16]).unwrap();
        assert!(matches_hash(&password("correct horse"), Some(&right)));
        for (from, to) in [("m=19456", "m=4194304"), ("t=2", "t=1000000"), ("p=1", "p=200")] {
            assert!(right.0.contains(from));
            let expensive = PasswordHash(right.0.replace(from, to));
            assert!(!matches_hash(&password("correct horse"), Some(&expensive)), "{to}");
        }
    }

    #[tokio::test]
    async fn queue_is_bounded_and_password_is_redacted() {
        let passwords = Arc::new(PasswordService::new().unwrap());
        assert_eq!(format!("{:?}", password("secret")), "***");
        let permits = passwords.queued.clone().acquire_many_owned(32).await.unwrap();
        let verified = passwords.verify("ada", password("x"), None, &bootstrapped()).await;
        assert_eq!(verified, Err(PasswordError::Busy));
        drop(permits);
        let verified = passwords.verify("ada", password("x"), None, &bootstrapped()).await;
        assert_eq!(verified, Ok(None));
    }
}
