//! Runs the engine conformance suite on SQLite files, and checks that SQLite gives the same results
//! as the simulator's in-memory engine.

use quorate_engine::conformance::{self, EngineHarness, InMemory};

use super::*;

/// Creates copies as files in a temporary directory.
struct FileBench {
    dir: TempDir,
    created: usize,
}

impl FileBench {
    fn new() -> Self {
        Self { dir: TempDir::new().unwrap(), created: 0 }
    }
}

impl EngineHarness for FileBench {
    type Copy = SqliteEngine;

    fn fresh(&mut self) -> SqliteEngine {
        self.created += 1;
        SqliteEngine::create(&self.dir.path().join(format!("{}.db", self.created))).unwrap()
    }

    fn restart(&mut self, copy: SqliteEngine) -> SqliteEngine {
        let path = copy.path().to_owned();
        drop(copy);
        SqliteEngine::open(&path).unwrap()
    }

    fn query(&mut self, copy: &mut SqliteEngine, transaction: &Work) -> (Position, Outcome) {
        copy.reader().unwrap().query(transaction, &SqlLimits::default()).unwrap()
    }
}

#[test]
fn sqlite_engine_passes_the_conformance_suite() {
    for (name, case) in conformance::cases() {
        println!("{name}");
        case(&mut FileBench::new());
    }
}

#[test]
fn sqlite_engine_matches_the_in_memory_engine() {
    for seed in 0..40 {
        let files = conformance::transcript(&mut FileBench::new(), seed, 40);
        let memory = conformance::transcript(&mut InMemory, seed, 40);
        for (step, (on_file, in_memory)) in files.iter().zip(&memory).enumerate() {
            assert_eq!(on_file, in_memory, "seed {seed}, step {step}");
        }
    }
}
