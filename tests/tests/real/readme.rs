//! The README and the tutorial, run as written. Each command must succeed, and print what the page shows.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use quorate_tests::{Lab, quorate};

/// `expect COMMAND PATTERN...` runs a command, and finds each pattern in a line of its output. A status is
/// repeated until it matches, because a reader types more slowly than a script.
const PRELUDE: &str = r#"
    set -euxo pipefail
    export PATH=$PWD:$PATH no_proxy='*'
    trap 'kill -9 $(jobs -p) || true; tail -n 30 ./*.log >&2' ERR
    matches() { for pattern; do grep -Eq -- "$pattern" output || return; done; }
    expect() {
        for _ in $(seq 300); do
            eval "$1" > output
            if matches "${@:2}"; then return; fi
            [[ $1 = 'quorate status'* ]] || break
            sleep 0.2
        done
        cat output
        false
    }
    await_port() { timeout 60 bash -c "until : < /dev/tcp/127.0.0.1/$1; do sleep 0.1; done" 2> /dev/null; }
    # Only npm leaves the namespace. On a busy machine, it or Java can start before the proxy listens.
    npm() { nsenter --net=/proc/$PPID/ns/net npm --no-audit "$@" && await_port 8081; }
    java() { await_port 5432 && command java "$@"; }
"#;

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// A pattern for a line that a page shows. `…` stands for any text. Spacing, and the numbers of log entries and
/// bytes, may differ.
fn pattern(line: &str) -> String {
    let varying = regex_lite::Regex::new(r#"(version |entry |"lsn":)\d+|\d+( bytes)"#).unwrap();
    let line = varying.replace_all(line.trim(), "${1}…${2}");
    let words = line.split_whitespace().map(|word| regex_lite::escape(word).replace('…', ".*"));
    // `grep -E` warns of an escape that it does not need.
    format!("^ *{} *$", Vec::from_iter(words).join(" +").replace(r"\-", "-"))
}

/// Turns the code blocks of `page` into a shell script. A block of source code becomes the file `source`.
fn script(page: &str, source: &str) -> String {
    let mut script = String::new();
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n').expect("a language") {
            ("sh", commands) => script += commands,
            ("js" | "java", code) => writeln!(script, "cat > {source} <<'END'\n{code}END").unwrap(),
            ("console", session) => {
                for step in format!("\n{session}").split("\n$ ").skip(1) {
                    let mut lines = step.lines();
                    let command = lines.next().expect("a command");
                    // Which node owns a shard, and when it was last checked, depends on timing.
                    let shown = lines.filter(|it| {
                        !it.is_empty() && !it.starts_with("main ") && !it.starts_with("last scrub")
                    });
                    match Vec::from_iter(shown.map(|line| quoted(&pattern(line)))).join(" ") {
                        none if none.is_empty() => writeln!(script, "{command}"),
                        patterns => writeln!(script, "expect {} {patterns}", quoted(command)),
                    }
                    .unwrap();
                }
            }
            (language, _) => panic!("unexpected code block: {language}"),
        }
    }
    script
}

/// The text of `page` from `start` up to `end`.
fn part<'a>(page: &'a str, start: &str, end: &str) -> &'a str {
    let rest = &page[page.find(start).expect(start)..];
    &rest[..rest.find(end).expect(end)]
}

/// Runs `commands`, of which the last stops the background jobs.
fn run(lab: &Lab, commands: &str) {
    std::os::unix::fs::symlink(quorate(), lab.path("quorate")).unwrap();
    let (commands, end) = commands.rsplit_once("kill ").expect("a final kill");
    // The shell still lists the job that the page has killed, until it has reported that.
    let script = format!(
        "{PRELUDE}\n{commands}jobs\nrunning=$(jobs -pr)\nkill {end}for job in $running; do wait $job; done"
    );
    let mut shell = lab.program_command(1, Path::new("bash"));
    let output = shell.args(["-Ec", &script]).current_dir(lab.path("")).output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|s| String::from_utf8_lossy(s));
    assert!(output.status.success(), "{stdout}\n{stderr}");
}

#[test]
fn the_readme_works_as_written() {
    let lab = Lab::bridged(1);
    // Pin the version that `npm install` selects.
    fs::write(lab.path("package.json"), include_str!("hrana/package.json")).unwrap();
    fs::write(lab.path("package-lock.json"), include_str!("hrana/package-lock.json")).unwrap();
    // The binary under test stands in for the installed one.
    run(
        &lab,
        &script(
            part(include_str!("../../../README.md"), "In an empty directory", "## Features"),
            "app.mjs",
        ),
    );
}

#[test]
fn the_tutorial_and_the_pages_that_continue_it_work_as_written() {
    let tutorial = include_str!("../../../docs/tutorial.md");
    let (steps, end) = tutorial.split_once("## Clean up").expect("a last section");
    let http = part(include_str!("../../../docs/guide/http-api.md"), "# HTTP API", "## Several");
    let java = include_str!("../../../docs/guide/java.md");
    run(
        &Lab::bridged(1),
        &script(
            &[steps, http, "```sh\nunset QUORATE_TOKEN\n```", java, end].concat(),
            "Hello.java",
        ),
    );
}
