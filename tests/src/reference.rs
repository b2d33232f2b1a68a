//! Keeps the generated parts of the manual equal to the code.

use std::fs;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference");
const START: &str = "<!-- generated: start -->\n";
const END: &str = "<!-- generated: end -->\n";

/// Checks that the marked part of `page` in `docs/reference` is `text`. With `QUORATE_RECORD` in the
/// environment, writes it there instead.
///
/// # Panics
/// If the page differs, or has no marked part.
pub fn check_reference(page: &str, text: &str) {
    let path = format!("{DIRECTORY}/{page}");
    let old = fs::read_to_string(&path).expect("the page");
    let (head, rest) = old.split_once(START).expect("the first mark");
    let (_, tail) = rest.split_once(END).expect("the second mark");
    let new = format!("{head}{START}\n{}\n\n{END}{tail}", text.trim());
    if std::env::var_os("QUORATE_RECORD").is_some() {
        return fs::write(&path, new).expect("the page is writable");
    }
    let difference = old.lines().zip(new.lines()).find(|(old, new)| old != new);
    assert!(
        old == new,
        "{page} is outdated; run `QUORATE_RECORD=1 cargo test reference`: {difference:#?}"
    );
}

/// A table in Markdown.
pub fn markdown_table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let line = |cells: [String; N]| {
        format!("| {} |\n", cells.map(|it| it.replace('|', "\\|")).join(" | "))
    };
    let rule = format!("{}|\n", "|---".repeat(N));
    [line(header.map(str::to_owned)), rule].into_iter().chain(rows.into_iter().map(line)).collect()
}
