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
