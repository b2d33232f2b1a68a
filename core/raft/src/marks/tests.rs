//! Checks that every mark has a scripted test.

use std::fs;
use std::path::Path;

use super::{Mark, take};

/// Collects the mark names in all `reaches!` invocations under a directory.
fn collect_declared_marks(directory: &Path, declared: &mut Vec<String>) {
    for entry in fs::read_dir(directory).expect("the source directory is readable").flatten() {
        let path = entry.path();
        if path.is_dir() {
            collect_declared_marks(&path, declared);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).expect("the source file is readable");
            for names in text.split("    reaches!(").skip(1).filter_map(|rest| rest.split_once(')'))
            {
                declared.extend(names.0.split(',').map(|name| name.trim().to_owned()));
            }
        }
    }
}

#[test]
fn every_mark_has_a_scripted_test() {
    let mut declared = Vec::new();
    collect_declared_marks(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), &mut declared);
    let missed: Vec<String> = Mark::ALL.iter().map(|(mark, _)| format!("{mark:?}")).collect();
    let missed: Vec<&String> = missed.iter().filter(|mark| !declared.contains(mark)).collect();
    assert!(missed.is_empty(), "no test declares that it reaches {missed:?}");
}

#[test]
fn names_are_unique_and_take_resets_counts() {
    let mut names: Vec<&str> = Mark::ALL.iter().map(|(_, name)| *name).collect();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), Mark::ALL.len());
    super::sometimes!(LogTruncated);
    super::sometimes!(names.is_empty(), MembershipTruncated);
    let reached = |(_, count): &(&str, u64)| *count > 0;
    assert_eq!(take().into_iter().filter(reached).collect::<Vec<_>>(), [("log-truncated", 1)]);
    assert_eq!(take().into_iter().filter(reached).count(), 0);
}
