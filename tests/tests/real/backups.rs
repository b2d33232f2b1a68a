//! Interrupted and concurrent backups. The test plays the server, so that it can stall in the
//! middle of a download.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use quorate_tests::{CheckOutput as _, Lab, Process, create_copy, eventually, list_dir};

/// Starts `quorate backup` on `host`, downloading from `listener`.
fn start_backup(lab: &Lab, host: usize, listener: &TcpListener, file: &Path) -> Process {
    let port = listener.local_addr().expect("an address").port();
    let address = if host == 1 { "127.0.0.1" } else { "10.77.0.1" };
    let mut command = lab.command(host, &["backup", "demo/main", "--token", "secret", "--url"]);
    command.arg(format!("http://{address}:{port}")).arg(file);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    Process::spawn(&mut command)
}

/// Accepts the next request and sends the first half of `body`.
fn serve_first_half(listener: &TcpListener, body: &[u8]) -> TcpStream {
    let (mut stream, _) = listener.accept().expect("a connection");
    let request = BufReader::new(stream.try_clone().expect("a second handle"));
    let head = request.lines().take_while(|line| line.as_ref().is_ok_and(|line| !line.is_empty()));
    assert!(head.count() > 1, "a request");
    let length = body.len();
    let head = format!("HTTP/1.1 200 OK\r\nx-quorate-lsn: 7\r\ncontent-length: {length}\r\n\r\n");
    stream.write_all(&[head.as_bytes(), &body[..length / 2]].concat()).expect("sent");
    stream
}

/// Waits for the command to exit. Returns its exit code and standard error.
fn await_exit(mut backup: Process, limit: Duration) -> (i32, String) {
    let status = backup.await_exit(limit);
    let mut output = String::new();
    let _ = backup.child.stderr.take().expect("a pipe").read_to_string(&mut output);
    (status.code().unwrap_or(-1), output)
}

#[test]
fn backup_fails_when_the_server_becomes_unreachable() {
    let lab = Lab::bridged(2);
    let dir = lab.path("backups");
    fs::create_dir(&dir).expect("a directory");
    let listener = lab.inside(1, || TcpListener::bind("10.77.0.1:0").expect("a port"));
    let child = start_backup(&lab, 2, &listener, &dir.join("demo.sqlite"));
    let _open = serve_first_half(&listener, b"halflost");
    eventually("the first half is on disk", Duration::from_secs(20), || {
        let files = list_dir(&dir);
        let content = files.first().map(|file| fs::read(file).expect("the file is readable"));
        if content.as_deref() == Some(b"half") { Ok(()) } else { Err(format!("{files:?}")) }
    });
    lab.unplug(1);
    await_exit(child, Duration::from_secs(120)).assert(1, &["after 4 of 8 bytes"]);
    assert_eq!(fs::read_dir(&dir).expect("a directory").count(), 0);
}

#[test]
fn concurrent_backups_do_not_interfere() {
    let lab = Lab::loopback();
    let dir = lab.path("backups");
    fs::create_dir(&dir).expect("a directory");
    // A leftover from a killed backup.
    fs::write(dir.join("demo.unfinished"), "old").expect("a file");
    let listener = lab.inside(1, || TcpListener::bind("127.0.0.1:0").expect("a port"));
    let timeout = Duration::from_secs(20);
    // Each download is a different database. Returns it, and a function that sends its second half.
    let start = |name: &str, table: &str| {
        let source = lab.path(table);
        create_copy(&source, &format!("CREATE TABLE {table} (a); INSERT INTO {table} VALUES (1)"));
        let body = fs::read(source).expect("the file is readable");
        let child = start_backup(&lab, 1, &listener, &dir.join(name));
        let (mut stream, rest) =
            (serve_first_half(&listener, &body), body[body.len() / 2..].to_vec());
        (child, body, move || stream.write_all(&rest).expect("sent"))
    };
    let (first, first_body, mut finish_first) = start("demo.sqlite", "one");
    let (other, _, mut finish_other) = start("demo.db", "two");
    let (same, _, mut finish_same) = start("demo.sqlite", "three");
    finish_other();
    assert_eq!(await_exit(other, timeout).0, 0);
    finish_first();
    assert_eq!(await_exit(first, timeout).0, 0);
    finish_same();
    await_exit(same, timeout).assert(2, &["already exists"]);
    assert_eq!(
        list_dir(&dir),
        ["demo.db", "demo.sqlite", "demo.unfinished"].map(|name| dir.join(name))
    );
    assert_eq!(fs::read(dir.join("demo.sqlite")).expect("the backup exists"), first_body);
}
