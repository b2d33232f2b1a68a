//! The inputs of a step besides the data: the time and random numbers.
//!
//! A step that is repeated gets the same inputs again. They pass through the failover client, which
//! runs in the application's process, so the engine signs them. The random numbers derive from a
//! nonce and the cluster's secret, and the nonce alone reveals nothing about them.

use quorate_raft::ids::ClusterSecret;
use serde::{Deserialize, Serialize};

use super::value::Statements;

const TAG_CONTEXT: &str = "quorate 2026-12-27 step inputs";
const RANDOM_CONTEXT: &str = "quorate 2026-12-27 step randomness";

/// The inputs that one step has used.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Inputs {
    /// The time of each statement that asked for it, in milliseconds since the Julian epoch.
    pub times: Vec<i64>,
    /// Set if a statement asked for random bytes.
    pub nonce: Option<[u8; 16]>,
    tag: [u8; 32],
}

impl Inputs {
    /// Whether the step has used no inputs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.times.is_empty() && self.nonce.is_none()
    }

    /// Approximate memory size in bytes.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&self.times[..])
    }

    /// Marks the inputs as drawn by an engine for the statements of `step`.
    pub fn sign(&mut self, secret: ClusterSecret, step: &Statements) {
        self.tag = self.expected_tag(secret, step).into();
    }

    pub(crate) fn is_signed(&self, secret: ClusterSecret, step: &Statements) -> bool {
        // This comparison takes constant time.
        self.expected_tag(secret, step) == self.tag
    }

    fn expected_tag(&self, secret: ClusterSecret, step: &Statements) -> blake3::Hash {
        let Self { times, nonce, tag: _ } = self;
        let inputs = quorate_codec::encode(&(times, nonce));
        let mut hasher = blake3::Hasher::new_derive_key(TAG_CONTEXT);
        hasher.update(&secret.0.to_le_bytes()).update(&inputs);
        for statement in step.statements() {
            let length = statement.sql.len() as u64;
            hasher.update(&length.to_le_bytes()).update(statement.sql.as_bytes());
        }
        hasher.finalize()
    }
}

/// The endless stream of random bytes for `nonce`.
#[must_use]
pub fn random_stream(secret: ClusterSecret, nonce: [u8; 16]) -> blake3::OutputReader {
    let mut hasher = blake3::Hasher::new_derive_key(RANDOM_CONTEXT);
    hasher.update(&secret.0.to_le_bytes()).update(&nonce).finalize_xof()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Statement;

    #[test]
    fn signature_covers_the_inputs_the_statements_and_the_secret() {
        let step = |sql| Statements::new(vec![Statement::new(sql)]);
        let (secret, signed_step) = (ClusterSecret(1), step("SELECT random()"));
        let mut inputs = Inputs { nonce: Some([1; 16]), times: vec![5], ..Inputs::default() };
        inputs.sign(secret, &signed_step);
        assert!(inputs.is_signed(secret, &signed_step));
        assert!(!inputs.is_signed(ClusterSecret(2), &signed_step));
        assert!(!inputs.is_signed(secret, &step("SELECT randomblob(99)")));
        for altered in [
            Inputs { nonce: Some([2; 16]), ..inputs.clone() },
            Inputs { times: vec![6], ..inputs.clone() },
        ] {
            assert!(!altered.is_signed(secret, &signed_step), "{altered:?}");
        }
    }
}
