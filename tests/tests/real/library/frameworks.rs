//! Rails and Laravel, as Debian ships them. Each script compares a cluster with a file.

use super::Site;

#[test]
fn rails_migrates_and_queries_as_on_a_file() {
    Site::start(3).run("$SOURCES/rails/check.sh");
}

#[test]
fn laravel_migrates_and_queries_as_on_a_file() {
    Site::start(3).run("$SOURCES/laravel/check.sh");
}

#[test]
#[ignore = "downloads the programs, with pip, npm and micromamba"]
fn django_6_peewee_beets_synapse_and_node_install_and_give_the_results_of_a_file() {
    let script = format!("{}/programs.sh", super::SOURCES);
    // The lab has no way to the registries.
    assert!(std::process::Command::new(&script).arg("--install").status().unwrap().success());
    let site = Site::start(3);
    println!("{}", site.run(&format!("{script} {}", site.nodes[0].data_dir())));
}
