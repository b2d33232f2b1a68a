//! Checks that the deliberate bugs in `sim/mutation` have kept up with the sources.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Replaces `old`, which must occur once in `file`.
#[derive(Deserialize)]
struct Edit {
    file: PathBuf,
    old: String,
    new: String,
}

/// A table in one of the TOML files.
#[derive(Deserialize)]
#[serde(untagged)]
enum Entry {
    Several { edits: Vec<Edit> },
    One(Edit),
}

/// The edits of every mutant, from all entries with its name.
fn mutants() -> BTreeMap<String, Vec<Edit>> {
    let entries = fs::read_dir(Path::new(ROOT).join("sim/mutation")).expect("a directory");
    let mut paths = Vec::from_iter(entries.map(|entry| entry.expect("an entry").path()));
    paths.sort();
    let mut mutants = BTreeMap::<_, Vec<_>>::new();
    for path in paths.iter().filter(|path| path.extension() == Some("toml".as_ref())) {
        let text = fs::read_to_string(path).expect("the file can be read");
        let entries: BTreeMap<String, Entry> =
            toml::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        for (name, entry) in entries {
            mutants.entry(name).or_default().extend(match entry {
                Entry::Several { edits } => edits,
                Entry::One(edit) => vec![edit],
            });
        }
    }
    mutants
}

/// Applies the edits in memory. The error says why one does not apply.
fn apply(edits: &[Edit]) -> Result<(), String> {
    let mut files = BTreeMap::new();
    for Edit { file, old, new } in edits {
        let read = || fs::read_to_string(Path::new(ROOT).join(file));
        let text = files.remove(file).map_or_else(read, Ok);
        let text = text.map_err(|error| format!("{}: {error}", file.display()))?;
        let count = text.matches(old).count();
        if count != 1 {
            return Err(format!("`{old}` occurs {count} times in {}", file.display()));
        }
        files.insert(file, text.replace(old, new));
    }
    Ok(())
}

#[test]
fn every_mutant_applies_to_the_current_sources() {
    let mutants = mutants();
    assert!(!mutants.is_empty());
    let problems =
        Vec::from_iter(mutants.iter().filter_map(|(name, edits)| {
            apply(edits).err().map(|reason| format!("{name}: {reason}"))
        }));
    assert!(problems.is_empty(), "update these in sim/mutation:\n{}", problems.join("\n"));
}
