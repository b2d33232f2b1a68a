//! The deliberate bugs in `sim/mutation`, and copies of the workspace that contain one.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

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

/// The edits from all entries of one name.
pub(crate) struct Mutant {
    edits: Vec<Edit>,
    /// When the last file with such an entry was changed.
    modified: SystemTime,
}

impl Mutant {
    /// Every mutant by name.
    pub(crate) fn all() -> BTreeMap<String, Self> {
        let mut mutants = BTreeMap::new();
        let paths = children(&Path::new(ROOT).join("sim/mutation"));
        for path in paths.iter().filter(|path| path.extension() == Some("toml".as_ref())) {
            let text = fs::read_to_string(path).expect("the file can be read");
            let entries: BTreeMap<String, Entry> =
                toml::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            let modified = modified(path);
            for (name, entry) in entries {
                let mutant = mutants.entry(name).or_insert(Self { edits: Vec::new(), modified });
                mutant.modified = mutant.modified.max(modified);
                match entry {
                    Entry::Several { edits } => mutant.edits.extend(edits),
                    Entry::One(edit) => mutant.edits.push(edit),
                }
            }
        }
        mutants
    }

    /// The new text of each changed file, or the reason why an edit does not apply.
    fn changed_files(&self) -> Result<BTreeMap<&Path, String>, String> {
        let mut files = BTreeMap::new();
        for Edit { file, old, new } in &self.edits {
            let read = || fs::read_to_string(Path::new(ROOT).join(file));
            let text = files.remove(file.as_path()).map_or_else(read, Ok);
            let text = text.map_err(|error| format!("{}: {error}", file.display()))?;
            let count = text.matches(old).count();
            if count != 1 {
                return Err(format!("`{old}` occurs {count} times in {}", file.display()));
            }
            files.insert(file.as_path(), text.replace(old, new));
        }
        Ok(files)
    }

    /// Replaces `directory` with a mutated copy of the workspace. Modification times are kept, so
    /// that Cargo can reuse its build of an earlier copy.
    pub(crate) fn write_workspace(&self, directory: &Path) {
        if directory.exists() {
            fs::remove_dir_all(directory).expect("the earlier copy can be removed");
        }
        copy_sources(Path::new(ROOT), directory);
        for (file, text) in self.changed_files().expect("the mutant applies") {
            let path = directory.join(file);
            let time = modified(&path).max(self.modified);
            write(&path, text.as_bytes(), time);
        }
    }
}

fn copy_sources(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for path in children(from) {
        let name = path.file_name().expect("a name");
        if name == ".git" || name == "target" || path.join("CACHEDIR.TAG").exists() {
            continue;
        }
        if path.is_dir() {
            copy_sources(&path, &to.join(name));
        } else if path.is_file() {
            write(&to.join(name), &fs::read(&path).expect("the file can be read"), modified(&path));
        }
    }
}

fn children(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).expect("the directory can be listed");
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

fn modified(path: &Path) -> SystemTime {
    fs::metadata(path).and_then(|metadata| metadata.modified()).expect("a modification time")
}

fn write(path: &Path, content: &[u8], modified: SystemTime) {
    fs::write(path, content).expect("the file is written");
    fs::File::open(path).and_then(|file| file.set_modified(modified)).expect("the time is set");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mutant_applies_to_the_current_sources() {
        let mutants = Mutant::all();
        assert!(!mutants.is_empty());
        let problem = |(name, mutant): (&String, &Mutant)| {
            mutant.changed_files().err().map(|reason| format!("{name}: {reason}"))
        };
        let problems: Vec<String> = mutants.iter().filter_map(problem).collect();
        assert!(problems.is_empty(), "update these in sim/mutation:\n{}", problems.join("\n"));
    }
}
