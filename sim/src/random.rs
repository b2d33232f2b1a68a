//! Independent random number streams, one for each part of the simulation.
//!
//! Changing one part, such as the workload, therefore does not affect what the others draw. All
//! draws use integer arithmetic, because floating point results can differ between platforms.

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};

use crate::hash::mix;

/// The part of the simulation that a random stream belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u64)]
pub enum RngStream {
    /// The plan: hosts, rates and timings.
    Plan = 1,
    /// Delays, losses, resets.
    Network = 2,
    /// Sync latencies and what survives a crash.
    Disks = 3,
    /// Clock offsets and drifts.
    Clocks = 4,
    /// Operator requests.
    Workload = 5,
    /// The kinds and times of faults.
    Faults = 6,
    /// The ids and RNG seeds of the nodes.
    Nodes = 7,
    /// The plan for databases, engines and direct clients.
    Databases = 8,
    /// Delays and failures of engines.
    Engines = 9,
    /// The operations of direct clients.
    Clients = 10,
    /// Session use and retries of direct clients.
    Sessions = 11,
    /// Failover clients: their plan, operations, connections and faults.
    Failover = 12,
    /// Join options, and the events that make clusters with conflicting databases merge.
    Merges = 20,
}

/// A seeded random number generator that keeps a hash of all its draws.
#[derive(Debug)]
pub struct SimRng {
    rng: ChaCha8Rng,
    hash: u64,
}

/// The denominator of probabilities, which are in parts per million.
pub const MILLION: u32 = 1_000_000;

impl SimRng {
    /// Creates the generator for one stream of `seed`.
    #[must_use]
    pub fn new(seed: u64, stream: RngStream) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(stream as u64);
        Self { rng, hash: stream as u64 }
    }

    /// The next 64 bits.
    pub fn bits(&mut self) -> u64 {
        let drawn = self.rng.next_u64();
        self.hash = mix(self.hash, drawn);
        drawn
    }

    /// The next 128 bits.
    pub fn wide(&mut self) -> u128 {
        (u128::from(self.bits()) << 64) | u128::from(self.bits())
    }

    /// Uniform below `bound`; 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        let wide = u128::from(self.bits()) * u128::from(bound);
        u64::try_from(wide >> 64).unwrap_or(0)
    }

    /// Uniform from `low` to `high`, both included.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low).saturating_add(1))
    }

    /// Uniform index below `len`.
    pub fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).unwrap_or(0)
    }

    /// Returns true with a probability of `ppm` per million. Probabilities of 0 and 1 consume no
    /// randomness.
    pub fn chance(&mut self, ppm: u32) -> bool {
        match ppm {
            0 => false,
            MILLION.. => true,
            _ => self.below(u64::from(MILLION)) < u64::from(ppm),
        }
    }

    /// Returns true with a probability of one in `n`.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// Picks one of `choices` uniformly.
    ///
    /// # Panics
    /// Panics if `choices` is empty.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.index(choices.len())]
    }

    /// Picks an index with probability proportional to its weight, or 0 if all weights are 0.
    pub fn weighted(&mut self, weights: &[u32]) -> usize {
        let total: u64 = weights.iter().map(|w| u64::from(*w)).sum();
        let mut drawn = self.below(total);
        for (index, weight) in weights.iter().enumerate() {
            if drawn < u64::from(*weight) {
                return index;
            }
            drawn -= u64::from(*weight);
        }
        0
    }

    /// Draws a long-tailed duration around `mean`: uniform below 1.5 times `mean`, plus up to 8
    /// times `mean` in one of 16 draws.
    pub fn long_tailed(&mut self, mean: u64) -> u64 {
        let base = self.below(mean.saturating_mul(3) / 2);
        if self.one_in(16) { base.saturating_add(self.below(mean.saturating_mul(8))) } else { base }
    }

    /// The hash of all draws so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_of_one_seed_differ_and_repeat() {
        let draw = |seed, stream| {
            let mut generator = SimRng::new(seed, stream);
            [generator.bits(), generator.bits(), generator.bits()]
        };
        assert_eq!(draw(7, RngStream::Network), draw(7, RngStream::Network));
        assert_ne!(draw(7, RngStream::Network), draw(7, RngStream::Disks));
        assert_ne!(draw(7, RngStream::Network), draw(8, RngStream::Network));
    }

    #[test]
    fn draws_stay_within_their_bounds() {
        let mut generator = SimRng::new(1, RngStream::Plan);
        for _ in 0..10_000 {
            assert!((3..=9).contains(&generator.between(3, 9)));
            assert!(generator.index(5) < 5);
            assert!(generator.weighted(&[0, 2, 0, 3]) % 2 == 1);
        }
        assert!(!generator.chance(0));
        assert!(generator.chance(MILLION));
    }
}
