//! The Debian package and shell completions. `tests/install/run.sh` installs the real artifacts.

use std::fs;
use std::path::Path;

use quorate_tests::{Lab, quorate};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Runs a bash script in the lab's directory and returns its standard output.
fn bash(lab: &Lab, script: &str) -> String {
    let mut shell = lab.program_command(1, Path::new("bash"));
    shell.args(["-euxo", "pipefail", "-c", script]).current_dir(lab.path(""));
    let output =
        shell.env("REPO", REPOSITORY).env("BINARY", quorate()).output().expect("bash runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("UTF-8 output")
}

#[test]
fn the_debian_package_contains_a_working_binary_unit_and_completions() {
    let lab = Lab::loopback();
    let output = bash(
        &lab,
        r#"
        install -Ds "$BINARY" prefix/bin/quorate
        package=$("$REPO/packaging/debian/build.sh" prefix .)
        dpkg-deb --extract "$package" root
        dpkg-deb --info "$package" conffiles | grep /etc/quorate.env
        test "$(stat -c %a root/etc/quorate.env)" = 600
        root/usr/bin/quorate --version
        source root/usr/share/bash-completion/completions/quorate
        COMP_WORDS=(quorate db cr) COMP_CWORD=2
        _quorate quorate cr db
        echo "completion: ${COMPREPLY[*]}"
        "#,
    );
    assert!(output.ends_with("completion: create\n"), "{output}");
    let unit = fs::read_to_string(lab.path("root/lib/systemd/system/quorate.service")).unwrap();
    assert!(unit.contains("\nExecStart=/usr/bin/quorate start"), "{unit}");
    assert!(unit.contains("\nEnvironment=QUORATE_PASSWORD_FILE=/etc/quorate.password"), "{unit}");
}
