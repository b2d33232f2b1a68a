//! Fuzzes the reader of SQL scripts and dumps.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, bytes).unwrap();
    quorate::check_script(file.path());
});
