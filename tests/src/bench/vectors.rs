//! `bench vectors`: a search through a node's HTTP port, compared with sqlite-vec on a local file.

use std::time::Instant;

use quorate_tests::Lab;
use quorate_tests::drivers::{Language, script};
use serde_json::{Value, json};

use crate::cluster::Quorate;
use crate::report::{header, ms, row};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Number of vectors
    #[arg(long, default_value_t = 30_000)]
    rows: u32,
    /// Length of each vector
    #[arg(long, default_value_t = 768)]
    dimensions: u32,
    /// Searches for each metric, which alternate between the two systems
    #[arg(long, default_value_t = 15)]
    searches: u32,
}

pub(crate) fn run(options: &Options) {
    // The lab has no access to a registry.
    let (python, script) = script(Language::Python, "vector_scan.py");
    let venv = python.ancestors().nth(2).expect("a virtual environment").to_string_lossy();
    // Other builds of Python often cannot load extensions.
    let python = std::path::Path::new("/usr/bin/python3");
    crate::in_lab(|lab| {
        let local = |args: &[&str]| {
            let (script, file) = (script.to_string_lossy(), lab.path_string("vec.sqlite"));
            let (code, output) =
                lab.run_program(1, python, &[&[&*script, &*venv, &*file], args].concat());
            assert_eq!(code, 0, "{output}");
            output
        };
        compare(lab, options, local);
    });
}

fn compare(lab: &Lab, options: &Options, local: impl Fn(&[&str]) -> String) {
    let plain = lab.path_string("plain.sqlite");
    local(&["create", &plain, &options.rows.to_string(), &options.dimensions.to_string()]);
    let cluster = Quorate::start_with(lab, lab.nodes(1));
    let node = &cluster.nodes[0];
    node.run_ok(&["restore", "bench", &plain, "--yes"]);
    header();
    for metric in ["cosine", "l2"] {
        let index =
            format!("CREATE INDEX {metric} ON docs(libsql_vector_idx(e, 'metric={metric}'))");
        node.run_ok(&["sql", "bench", &index]);
        let search = |id: u32| {
            let output = local(&["search", metric, &id.to_string()]);
            let (theirs, expected): (f64, Value) = serde_json::from_str(&output).expect(&output);
            let sql = format!(
                "SELECT id FROM vector_top_k('{metric}', (SELECT e FROM docs WHERE id = {id}), 10) \
                 ORDER BY id"
            );
            let started = Instant::now();
            let found = node.query("bench", &sql).expect("the search succeeds");
            let ours = ms(started.elapsed());
            assert_eq!(json!(found), expected, "both find the same rows");
            (ours, theirs)
        };
        let times: Vec<_> = (1..=options.searches).map(search).collect();
        row(&format!("{metric}: Quorate"), times.iter().map(|time| time.0), "ms", "");
        row(&format!("{metric}: sqlite-vec"), times.iter().map(|time| time.1), "ms", "");
        let shares = times.iter().map(|(ours, theirs)| 100.0 * ours / theirs);
        row(&format!("{metric}: share of sqlite-vec's time"), shares, "%", "at most 100");
    }
}
