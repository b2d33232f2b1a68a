//! Fuzzes the parser of `hazelcast.xml`, with its variables, addresses and patterns.
#![no_main]

use libfuzzer_sys::fuzz_target;
use quorate_config::{Hazelcast, Variables};

fuzz_target!(|bytes: &[u8]| {
    let lookup = |name: &str| (name.len() % 2 == 0).then(|| format!("${{{name}}}"));
    match Hazelcast::parse("hazelcast.xml", bytes, &Variables::new(&lookup)) {
        Ok((_, notes)) => notes.iter().for_each(|note| assert_printable(&note.to_string())),
        Err(error) => assert_printable(&error.to_string()),
    }
});

/// A message must not pass the file's escape sequences on to a terminal.
fn assert_printable(message: &str) {
    assert!(!message.contains(|c: char| c.is_control() && c != '\n'), "{message:?}");
}
