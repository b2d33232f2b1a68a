//! Supplies a step with the time and random bytes, and records what it has used.

use std::sync::Arc;

use super::SqlLimits;
use quorate_raft::ids::ClusterSecret;
use quorate_sql::{Inputs, Statements, random_stream};

/// The inputs of one execution of a step: those of an earlier execution for as long as they last,
/// and then new ones.
pub struct InputSource {
    earlier: Option<Arc<Inputs>>,
    used: Inputs,
    random: Option<blake3::OutputReader>,
    secret: ClusterSecret,
}

impl InputSource {
    /// A source that begins with the `earlier` inputs.
    #[must_use]
    pub fn new(earlier: Option<Arc<Inputs>>, limits: &SqlLimits) -> Self {
        Self { earlier, used: Inputs::default(), random: None, secret: limits.secret }
    }

    /// The time of the next statement that asks for it. `now` reads the clock.
    pub fn time(&mut self, now: impl FnOnce() -> i64) -> i64 {
        let earlier = self.earlier.as_ref().and_then(|it| it.times.get(self.used.times.len()));
        let time = earlier.copied().unwrap_or_else(now);
        self.used.times.push(time);
        time
    }

    /// Fills `out` with the next random bytes. `nonce` returns a value that is never used again.
    pub fn fill_random(&mut self, out: &mut [u8], nonce: impl FnOnce() -> [u8; 16]) {
        let stream = self.random.get_or_insert_with(|| {
            let nonce = self.earlier.as_ref().and_then(|it| it.nonce).unwrap_or_else(nonce);
            self.used.nonce = Some(nonce);
            random_stream(self.secret, nonce)
        });
        stream.fill(out);
    }

    /// The inputs that `step` has used, if any.
    #[must_use]
    pub fn finish(self, step: &Statements) -> Option<Arc<Inputs>> {
        let mut used = Some(self.used).filter(|used| !used.is_empty())?;
        used.sign(self.secret, step);
        Some(Arc::new(used))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_execution_gets_the_inputs_of_the_first_and_then_new_ones() {
        let run = |earlier, clock: u8| {
            let mut source = InputSource::new(earlier, &SqlLimits::default());
            let mut random = [0; 40];
            source.fill_random(&mut random, || [clock; 16]);
            let times = Vec::from_iter((0..clock).map(|_| source.time(|| clock.into())));
            (random, times, source.finish(&Statements::default()))
        };
        let (drawn, _, inputs) = run(None, 1);
        let (repeated, times, _) = run(inputs, 2);
        assert_eq!((repeated, times), (drawn, vec![1, 2]));
        let (random, times, _) = run(None, 2);
        assert!(random != drawn && times == [2, 2]);
    }
}
