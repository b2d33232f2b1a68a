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
    /// The delays, losses and connection resets of the network.
    Network = 2,
    /// Sync latencies and what survives a crash.
    Disks = 3,
    /// Clock offsets and drifts.
    Clocks = 4,
    /// The kinds and times of operator requests.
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
    /// The plan for continuous backup, and the delays and failures of its store.
    Backup = 30,
    /// The plan for small session tables and memory budgets.
    Overload = 45,
    /// Which limits are small.
    Knobs = 57,
    /// The plan for clients that contend for one table.
    Contention = 58,
    /// The size of the disks, and what other programs take of them.
    Space = 61,
    /// The plan for the change feed.
    Feed = 62,
    /// The plan of the dense profile.
    Dense = 63,
    /// Zones and numbers of copies.
    Placement = 70,
    /// The plan of the repair profile.
    Repair = 64,
    /// The plan of the liveness profile.
    Liveness = 65,
}

/// A seeded random number generator that keeps a hash of all its draws.
#[derive(Debug)]
pub struct SimRng {
    rng: ChaCha8Rng,
    hash: u64,
}

/// The denominator of probabilities, which are in parts per million.
pub(crate) const MILLION: u32 = 1_000_000;

impl SimRng {
    /// Creates the generator for one stream of `seed`.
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
    pub fn bits128(&mut self) -> u128 {
        (u128::from(self.bits()) << 64) | u128::from(self.bits())
    }

    /// A seed for the generator of a node or client.
    pub fn seed(&mut self) -> [u8; 32] {
        let mut seed = [0; 32];
        seed.chunks_mut(8).for_each(|word| word.copy_from_slice(&self.bits().to_le_bytes()));
        seed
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

    /// Like [`Self::below`], for SQL integers.
    pub fn integer(&mut self, bound: i64) -> i64 {
        self.below(bound.unsigned_abs()).cast_signed()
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

    /// Keeps each of `items` with a probability of one half, and preserves their order.
    pub(crate) fn subset<T>(&mut self, items: impl IntoIterator<Item = T>) -> Vec<T> {
        let mut kept = Vec::new();
        for item in items {
            if self.one_in(2) {
                kept.push(item);
            }
        }
        kept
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

    /// A hash of all values drawn so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }
}

/// The streams that a world draws from while it runs.
#[derive(Debug)]
pub struct RngStreams {
    /// For latencies and faults of disks.
    pub disk: SimRng,
    /// For offsets, drift and jumps of clocks.
    pub clock: SimRng,
    /// For the ids and seeds of nodes.
    pub node: SimRng,
    /// For choices that a fault makes when it strikes.
    pub fault: SimRng,
    /// For latencies and faults of engines.
    pub engine: SimRng,
    /// For the requests of direct clients.
    pub client: SimRng,
    /// For the clients' sessions.
    pub session: SimRng,
}

impl RngStreams {
    /// The streams of the run with this seed.
    pub fn new(seed: u64) -> Self {
        Self {
            disk: SimRng::new(seed, RngStream::Disks),
            clock: SimRng::new(seed, RngStream::Clocks),
            node: SimRng::new(seed, RngStream::Nodes),
            // The schedule has already used the fault stream of `seed`.
            fault: SimRng::new(seed ^ 0x5eed, RngStream::Faults),
            engine: SimRng::new(seed, RngStream::Engines),
            client: SimRng::new(seed, RngStream::Clients),
            session: SimRng::new(seed, RngStream::Sessions),
        }
    }

    /// The combined hash of all draws so far.
    pub fn hash(&self) -> u64 {
        let Self { disk, clock, node, fault, engine, client, session } = self;
        let all = [disk, clock, node, fault, engine, client, session];
        all.iter().fold(0, |sum, rng| sum.wrapping_add(rng.hash()))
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
