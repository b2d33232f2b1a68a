//! The README's quick start, run as written.

use std::fs;
use std::path::Path;

use quorate_tests::{Lab, quorate};

/// Turns the code blocks of the quick start into one shell script.
fn quick_start() -> String {
    let (_, rest) =
        include_str!("../../../README.md").split_once("## Quick start").expect("a quick start");
    let (section, _) = rest.split_once("\n## ").expect("a following section");
    let mut blocks = section.split("```").skip(1).step_by(2);
    // The binary under test stands in for the installed one.
    assert_eq!(blocks.next(), Some("sh\npackaging/install.sh\n"));
    let commands = blocks.map(|block| match block.split_once('\n').expect("a language") {
        ("sh", commands) => commands.to_owned(),
        ("js", code) => format!("cat > app.mjs <<'END'\n{code}END\n"),
        (language, _) => panic!("unexpected code block: {language}"),
    });
    commands.collect()
}

/// The first example of the HTTP guide, which continues the quick start.
fn http_example() -> &'static str {
    let guide = include_str!("../../../docs/guide/http-api.md");
    guide.split("```").nth(1).and_then(|block| block.strip_prefix("sh\n")).expect("an example")
}

#[test]
fn the_quick_start_works_as_written() {
    let lab = Lab::bridged(1);
    std::os::unix::fs::symlink(quorate(), lab.path("quorate")).unwrap();
    // Pin the version that `npm install` selects.
    fs::write(lab.path("package.json"), include_str!("hrana/package.json")).unwrap();
    fs::write(lab.path("package-lock.json"), include_str!("hrana/package-lock.json")).unwrap();
    // Only npm leaves the namespace. On a busy machine it can finish before the proxy listens.
    let prelude = r#"
        set -euxo pipefail
        PATH=$PWD:$PATH
        trap 'kill -9 $(jobs -p) || true; tail -n 30 ./*.log' EXIT
        npm() {
            nsenter --net=/proc/$PPID/ns/net npm --no-audit "$@"
            timeout 60 bash -c 'until : < /dev/tcp/127.0.0.1/8081; do sleep 0.1; done'
        }
    "#;
    let commands = quick_start();
    let (commands, end) = commands.rsplit_once("kill ").expect("a final kill");
    let (example, running) = (http_example(), "running=$(jobs -pr)");
    let script = format!(
        "{prelude}\n{commands}{example}{running}\nkill {end}for job in $running; do wait $job; done"
    );
    let mut shell = lab.program_command(1, Path::new("bash"));
    let output = shell.args(["-c", &script]).current_dir(lab.path("")).output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|s| String::from_utf8_lossy(s));
    assert!(output.status.success(), "{stdout}\n{stderr}");
    assert!(stdout.contains("\nAda, Grace, Edsger\n"), "{stdout}");
    assert!(stdout.contains(r#""last_insert_rowid":4"#), "{stdout}");
}
