//! Commands that reach a node only through forwarded ports, as Docker publishes them.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::Scope;
use std::time::Duration;

use quorate_tests::{CheckOutput as _, Lab, Node, StopOnDrop, add_writer, with_database_on};

/// The host of the commands. Host 1 stands for the container.
const LAPTOP: usize = 2;

/// Forwards the connections of the address `from` on a host, as a NAT port mapping does, until `done`.
pub(super) fn forward<'s>(
    scope: &'s Scope<'s, '_>,
    (lab, host): (&'s Lab, usize),
    from: (&str, u16),
    to: (&'static str, u16),
    done: &'s AtomicBool,
) {
    let listener = lab.inside(host, || TcpListener::bind(from)).expect("a free port");
    listener.set_nonblocking(true).expect("a non-blocking socket");
    let serve = move || {
        while !done.load(Ordering::Relaxed) {
            let Ok((outer, _)) = listener.accept() else {
                std::thread::sleep(Duration::from_millis(10));
                continue;
            };
            let Ok(inner) = TcpStream::connect(to) else { continue };
            for streams in [[&outer, &inner], [&inner, &outer]] {
                let [mut from, mut to] = streams.map(|end| end.try_clone().expect("a descriptor"));
                std::thread::spawn(move || {
                    let _ = to.set_nodelay(true);
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Both);
                });
            }
        }
    };
    scope.spawn(move || lab.inside(host, serve));
}

/// Runs `check` with a writer's token, while the laptop publishes the `ports` of a node with `flags`.
fn with_published_ports(
    flags: &[&str],
    ports: &[(u16, u16)],
    check: impl FnOnce(&Lab, &Node, &str),
) {
    let (lab, done) = (&Lab::bridged(LAPTOP), &AtomicBool::new(false));
    let mut node = lab.node(1).with(["--http", ":2480", "--client", ":2424"]);
    node.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
    let nodes = with_database_on(lab, vec![node]);
    let token = add_writer(&nodes);
    std::thread::scope(|scope| {
        let _stop_forwarding = StopOnDrop(done);
        for (outer, inner) in ports {
            forward(scope, (lab, LAPTOP), ("127.0.0.1", *outer), ("10.77.0.1", *inner), done);
        }
        check(lab, &nodes[0], &token);
    });
}

/// Inserts a row with `shell` or `sql`, and returns the exit code and the output.
fn insert(lab: &Lab, command: &str, url: &str, token: &str, plaintext: &str) -> (i32, String) {
    let sql = "INSERT INTO t (id) VALUES (NULL) RETURNING 'inserted';";
    let mut args = vec![command, "demo", "--url", url, "--token", token];
    args.extend((command == "sql").then_some(sql));
    let variables = [("QUORATE_ALLOW_PLAINTEXT", plaintext)];
    let (code, output, errors) = lab.run_with(LAPTOP, &args, &variables, sql);
    (code, output + &errors)
}

#[test]
fn either_url_serves_every_command_without_leave_to_send_plain_text() {
    with_published_ports(&[], &[(2480, 2480), (2424, 2424)], |lab, _, token| {
        for url in ["http://127.0.0.1:2480", "quorate://127.0.0.1"] {
            for command in ["shell", "sql"] {
                insert(lab, command, url, token, "false").assert(0, &["inserted"]);
            }
        }
    });
}

#[test]
fn shifted_ports_are_found_if_the_listed_addresses_drop_packets() {
    let nowhere = ["--advertise-http", "10.77.0.99", "--advertise-client", "10.77.0.99"];
    with_published_ports(&nowhere, &[(12480, 2480), (12424, 2424)], |lab, _, token| {
        insert(lab, "shell", "http://localhost:12480", token, "true").assert(0, &["inserted"]);
        insert(lab, "sql", "quorate://localhost:12424", token, "true").assert(0, &["inserted"]);
    });
}

#[test]
fn another_program_on_the_guessed_port_gets_no_token() {
    with_published_ports(&[], &[(2480, 2480), (7424, 2424)], |lab, _, token| {
        for (command, url, guessed) in
            [("shell", "http://127.0.0.1:2480", 2424), ("sql", "quorate://127.0.0.1:7424", 7480)]
        {
            let listener = lab
                .inside(LAPTOP, || TcpListener::bind(("127.0.0.1", guessed)))
                .expect("a free port");
            listener.set_nonblocking(true).expect("a non-blocking socket");
            let mut received = Vec::new();
            std::thread::scope(|scope| {
                let command = scope.spawn(|| insert(lab, command, url, token, "false"));
                while !command.is_finished() {
                    let Ok((mut stream, _)) = listener.accept() else {
                        std::thread::sleep(Duration::from_millis(10));
                        continue;
                    };
                    let _ = stream.set_read_timeout(Some(Duration::from_secs(10)));
                    let mut request = [0; 4096];
                    let length = stream.read(&mut request).unwrap_or(0);
                    received.extend(&request[..length]);
                    let _ =
                        stream.write_all(b"HTTP/1.1 401 Unauthorized\r\ncontent-length: 0\r\n\r\n");
                }
                command.join().expect("the command has run").assert(3, &[&format!(":{guessed}: ")]);
            });
            let received = String::from_utf8_lossy(&received);
            assert!(!received.is_empty() && !received.contains(token), "{command}: {received}");
        }
    });
}

/// Prints a signed token for `demo`, and writes its key to `public.pem`.
const SIGN: &str = r#"
encode() { basenc --base64url -w0 | tr -d =; }
openssl genpkey -algorithm ed25519 -out private.pem && openssl pkey -in private.pem -pubout -out public.pem
printf %s.%s $(printf '{"alg":"Ed25519"}' | encode) $(printf '{"id":"demo","exp":4102444800}' | encode) | tee claims
echo .$(openssl pkeyutl -sign -rawin -inkey private.pem -in claims | encode)"#;

#[test]
fn a_port_of_another_cluster_is_not_used_and_the_advice_works() {
    with_published_ports(&[], &[(2480, 2480), (7424, 2424)], |lab, node, _| {
        // It has the ports that the commands guess, and accepts the same token.
        let other =
            lab.named("other", LAPTOP).with(["--group=other", "--http=7480", "--client=2424"]);
        let other = with_database_on(lab, vec![other]);
        add_writer(&other);
        let script = format!("cd {} && {SIGN}", lab.path_string(""));
        let token = lab.run_program(1, "bash".as_ref(), &["-ec", &script]).assert(0, &[]);
        let token = token.trim();
        for node in [node, &other[0]] {
            node.run_ok(&["key", "add", "app", &lab.path_string("public.pem")]);
        }
        let advice = [
            "127.0.0.1:2424: belongs to another",
            "10.77.0.1:2424: not tried",
            "--url quorate://HOST:PORT",
        ];
        insert(lab, "shell", "http://127.0.0.1:2480", token, "false").assert(3, &advice);
        let advice = ["127.0.0.1:7480: belongs to another", "--url http[s]://HOST:PORT"];
        insert(lab, "sql", "quorate://127.0.0.1:7424", token, "false").assert(3, &advice);
        insert(lab, "shell", "quorate://127.0.0.1:7424", token, "false").assert(0, &[]);
        insert(lab, "sql", "http://127.0.0.1:2480", token, "false").assert(0, &[]);
        assert_eq!(quorate_tests::ids(node), Ok([1, 2].into()));
    });
}
