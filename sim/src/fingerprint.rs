//! A rolling hash over all events, used to verify that two runs of a seed are identical.

use crate::plan::hash::{mix, mix_bytes};

/// The rolling hash of a run. It can record its value after each event or compare it with a
/// recording.
#[derive(Debug, Default)]
pub(crate) struct Fingerprint {
    hash: u64,
    events: u64,
    /// The hash after each event, if recording.
    record: Option<Vec<u64>>,
    /// The hashes recorded by an earlier run of the same seed, if comparing.
    expected: Option<Vec<u64>>,
    differs_at: Option<u64>,
}

impl Fingerprint {
    /// Creates a fingerprint that records the hash after each event.
    pub(crate) fn recording() -> Self {
        Self { record: Some(Vec::new()), ..Self::default() }
    }

    /// Creates a fingerprint that compares each event with an earlier recording.
    pub(crate) fn comparing(expected: Vec<u64>) -> Self {
        Self { expected: Some(expected), ..Self::default() }
    }

    /// Hashes one word of the current event.
    pub(crate) fn word(&mut self, word: u64) {
        self.hash = mix(self.hash, word);
    }

    /// Hashes bytes of the current event.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.hash = mix_bytes(self.hash, bytes);
    }

    /// Ends the current event.
    pub(crate) fn end_event(&mut self) {
        self.events += 1;
        if let Some(record) = &mut self.record {
            record.push(self.hash);
        }
        if let Some(expected) = &self.expected {
            let at = usize::try_from(self.events - 1).unwrap_or(usize::MAX);
            if self.differs_at.is_none() && expected.get(at) != Some(&self.hash) {
                self.differs_at = Some(self.events - 1);
            }
        }
    }

    pub(crate) fn events(&self) -> u64 {
        self.events
    }

    /// The hash of everything so far.
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    /// The first event, counted from 0, in which this run differs from the one it is compared with.
    pub(crate) fn differs_at(&self) -> Option<u64> {
        let shorter = self.expected.as_ref().is_some_and(|e| e.len() as u64 > self.events);
        self.differs_at.or_else(|| shorter.then_some(self.events))
    }

    /// The recorded hashes, one per event.
    pub(crate) fn into_record(self) -> Vec<u64> {
        self.record.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(words: &[u64], mut fingerprint: Fingerprint) -> Fingerprint {
        for word in words {
            fingerprint.word(*word);
            fingerprint.end_event();
        }
        fingerprint
    }

    #[test]
    fn reports_the_first_differing_event() {
        let record = run(&[1, 2, 3, 4], Fingerprint::recording()).into_record();
        let same = run(&[1, 2, 3, 4], Fingerprint::comparing(record.clone()));
        assert_eq!(same.differs_at(), None);
        let other = run(&[1, 2, 9, 4], Fingerprint::comparing(record.clone()));
        assert_eq!(other.differs_at(), Some(2));
        let longer = run(&[1, 2, 3, 4, 5], Fingerprint::comparing(record.clone()));
        assert_eq!(longer.differs_at(), Some(4));
        let shorter = run(&[1, 2, 3], Fingerprint::comparing(record));
        assert_eq!(shorter.differs_at(), Some(3));
    }

    #[test]
    fn bytes_of_any_length_change_the_hash() {
        let mut seen = std::collections::BTreeSet::new();
        for length in 0..40 {
            assert!(seen.insert(mix_bytes(0, &vec![0; length])), "{length} zero bytes collide");
        }
    }
}
