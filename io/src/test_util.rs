//! Helpers shared by the tests of this crate.

#![cfg_attr(not(feature = "node"), allow(dead_code))]

use quorate_core::engine::Work;
use quorate_core::sql::{Position, Statement};
use quorate_core::{Index, Term};

/// The position with the given index in term 1.
pub(crate) fn at(index: u64) -> Position {
    Position { term: Term(1), index: Index(index) }
}

pub(crate) fn transaction(statements: &[&str]) -> Work {
    Work::new(statements.iter().map(|sql| Statement::new(*sql)).collect())
}

/// A small deterministic RNG (SplitMix64, Steele et al. 2014).
pub(crate) struct TestRng(pub(crate) u64);

impl TestRng {
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next_u64() % bound.max(1) as u64).expect("the value fits in a usize")
    }

    pub(crate) fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    pub(crate) fn pick<'a>(&mut self, options: &[&'a str]) -> &'a str {
        options[self.below(options.len())]
    }
}
