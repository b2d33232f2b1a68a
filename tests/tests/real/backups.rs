//! Interrupted and concurrent backups. The test plays the server, so that it can stall in the
//! middle of a download.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use quorate_tests::{Lab, eventually};

/// Starts `quorate backup` on `host`, downloading from the listener `from`.
fn backup(lab: &Lab, host: usize, from: &TcpListener, file: &Path) -> Child {
    let port = from.local_addr().expect("an address").port();
    let address = if host == 1 { "127.0.0.1" } else { "10.77.0.1" };
    let mut command = lab.command(host, &["backup", "demo/main", "--token", "secret", "--http"]);
    command.arg(format!("http://{address}:{port}")).arg(file);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    command.spawn().expect("quorate runs")
}

/// Accepts the next request and sends the first half of an eight-byte body.
fn half(from: &TcpListener) -> TcpStream {
    let (mut stream, _) = from.accept().expect("a connection");
    let asked = BufReader::new(stream.try_clone().expect("a second handle"));
    let head = asked.lines().take_while(|line| line.as_ref().is_ok_and(|line| !line.is_empty()));
    assert!(head.count() > 1, "a request");
    let answer = "HTTP/1.1 200 OK\r\nx-quorate-lsn: 7\r\ncontent-length: 8\r\n\r\nhalf";
    stream.write_all(answer.as_bytes()).expect("sent");
    stream
}

/// Waits for the command to exit. Returns its exit code and standard error.
fn end(mut backup: Child, limit: Duration) -> (i32, String) {
    let ended = eventually("the backup exits", limit, || {
        backup.try_wait().expect("wait").ok_or_else(|| "still running".to_owned())
    });
    let mut said = String::new();
    let _ = backup.stderr.take().expect("a pipe").read_to_string(&mut said);
    (ended.code().unwrap_or(-1), said)
}

fn files(dir: &Path) -> Vec<String> {
    let all = fs::read_dir(dir).expect("a directory");
    let mut all: Vec<String> =
        all.map(|file| file.expect("listed").file_name().to_string_lossy().into_owned()).collect();
    all.sort();
    all
}

#[test]
fn backup_fails_when_the_server_becomes_unreachable() {
    let lab = Lab::wired(2);
    let dir = lab.path("backups");
    fs::create_dir(&dir).expect("a directory");
    let from = lab.inside(1, || TcpListener::bind("10.77.0.1:0").expect("a port"));
    let begun = backup(&lab, 2, &from, &dir.join("demo.sqlite"));
    let _open = half(&from);
    eventually("the first half is on disk", Duration::from_secs(20), || {
        let all = files(&dir);
        let held = all.first().map(|file| fs::read(dir.join(file)).expect("the file is readable"));
        if held.as_deref() == Some(b"half") { Ok(()) } else { Err(format!("{all:?}")) }
    });
    lab.unplug(1);
    let (code, said) = end(begun, Duration::from_secs(120));
    assert!(code == 1 && said.contains("after 4 of 8 bytes"), "{code} {said}");
    assert_eq!(files(&dir), [""; 0]);
}

#[test]
fn concurrent_backups_do_not_interfere() {
    let lab = Lab::loopback();
    let dir = lab.path("backups");
    fs::create_dir(&dir).expect("a directory");
    // A leftover from a killed backup.
    fs::write(dir.join("demo.unfinished"), "old").expect("a file");
    let from = lab.inside(1, || TcpListener::bind("127.0.0.1:0").expect("a port"));
    let soon = Duration::from_secs(20);
    let start = |name: &str| {
        let child = backup(&lab, 1, &from, &dir.join(name));
        (child, half(&from))
    };
    let (first, mut rest_of_first) = start("demo.sqlite");
    let (other, mut rest_of_other) = start("demo.db");
    let (same, mut rest_of_same) = start("demo.sqlite");
    rest_of_other.write_all(b"four").expect("sent");
    assert_eq!(end(other, soon).0, 0);
    rest_of_first.write_all(b"last").expect("sent");
    assert_eq!(end(first, soon).0, 0);
    rest_of_same.write_all(b"late").expect("sent");
    let (code, said) = end(same, soon);
    assert!(code == 2 && said.contains("already exists"), "{code} {said}");
    assert_eq!(files(&dir), ["demo.db", "demo.sqlite", "demo.unfinished"]);
    assert_eq!(fs::read(dir.join("demo.sqlite")).expect("the backup exists"), b"halflast");
}
