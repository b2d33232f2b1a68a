//! TLS on the HTTP port and in the proxy, with generated certificates.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use quorate_tests::{HttpClient, Lab, Node, Proxy, eventually};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
use rustix::process::{Pid, Signal, kill_process};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A test certificate authority.
pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The path of the authority's certificate.
    pub(super) file: String,
}

/// The paths of a certificate and its private key.
pub(super) struct CertificateFiles {
    certificate: String,
    key: String,
}

impl Authority {
    pub(super) fn new(lab: &Lab, name: &str) -> Self {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(vec![]).expect("parameters");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        let own = params.self_signed(&key).expect("a certificate");
        let file = lab.file(&format!("{name}.pem"), &own.pem());
        Self { issuer: Issuer::new(params, key), file }
    }

    /// Issues a certificate for `names` that expires at the end of the year `expiry_year`.
    pub(super) fn sign(
        &self,
        lab: &Lab,
        file: &str,
        names: &[&str],
        expiry_year: i32,
    ) -> CertificateFiles {
        let key = KeyPair::generate().expect("a key");
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).expect("parameters");
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(expiry_year, 12, 31);
        let signed = params.signed_by(&key, &self.issuer).expect("a certificate");
        CertificateFiles {
            certificate: lab.file(&format!("{file}.crt"), &signed.pem()),
            key: lab.file(&format!("{file}.key"), &key.serialize_pem()),
        }
    }
}

pub(super) const LOCAL_NAMES: [&str; 2] = ["localhost", "127.0.0.1"];

/// Starts a node with this certificate and waits until it is up.
pub(super) fn start_tls_node(lab: &Lab, pair: &CertificateFiles) -> Node {
    let mut node = lab.node(1).with(["--tls-cert", &pair.certificate, "--tls-key", &pair.key]);
    node.start();
    eventually("the node is up", WAIT_TIMEOUT, || {
        match lab.run(1, &["status", "--data", &data(&node)]) {
            (0, output) if output.contains("coordinator") => Ok(()),
            (code, output) => Err(format!("{code}: {output}")),
        }
    });
    node
}

fn data(node: &Node) -> String {
    node.data.display().to_string()
}

fn address(node: &Node) -> String {
    let text = fs::read_to_string(node.data.join("node.json")).expect("node.json");
    let json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    json["http"].as_str().expect("an address").to_owned()
}

/// Runs `quorate status` against `url` with the node's admin token and extra `flags`.
fn status_at(lab: &Lab, node: &Node, url: &str, flags: &[&str]) -> (i32, String) {
    let at = data(node);
    lab.run(1, &[&["status", "--http", url, "--data", &at], flags].concat())
}

#[test]
fn all_commands_work_over_tls() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let pair = authority.sign(&lab, "n1", &LOCAL_NAMES, 2099);
    let node = start_tls_node(&lab, &pair);
    let (at, url) = (data(&node), format!("https://{}", address(&node)));
    let run = |args: &[&str]| {
        let (code, output) = lab.run(1, args);
        assert_eq!(code, 0, "{args:?}: {output}");
        output
    };
    // With `--data` alone, the node's own certificate is trusted. With `--http`, `--tls-ca` is
    // needed.
    run(&["db", "create", "demo", "--data", &at]);
    let ca = ["--http", &url, "--tls-ca", &authority.file, "--data", &at];
    run(&[&["sql", "demo", "CREATE TABLE t (id INTEGER PRIMARY KEY)"], &ca[..]].concat());
    run(&[&["sql", "demo", "INSERT INTO t VALUES (4711)"], &ca[..]].concat());
    let output = run(&[&["sql", "demo", "SELECT id FROM t", "--query"], &ca[..]].concat());
    assert!(output.contains("4711"), "{output}");
    // The shell also trusts the node's certificate through `--data`.
    let (code, output, errors) =
        lab.run_with(1, &["shell", "demo", "--data", &at], &[], "SELECT id FROM t;\n");
    assert!(code == 0 && output.contains("4711"), "{code} {output} {errors}");
    run(&["user", "add", "ada", "--role", "admin", "--data", &at]);
    let (code, token, errors) =
        lab.run_with(1, &["user", "token", "add", "ada", "--data", &at], &[], "");
    assert_eq!(code, 0, "{errors}");
    let flags = ["status", "--http", &url, "--tls-ca", &authority.file, "--data", "none"];
    let (code, output, errors) = lab.run_with(1, &flags, &[("QUORATE_TOKEN", token.trim())], "");
    assert_eq!(code, 0, "{output}{errors}");
    let (code, _, errors) = lab.run_with(1, &flags, &[], "");
    assert!(code == 12 && errors.contains("authentication required"), "{code} {errors}");
    let backup = lab.path("demo.sqlite").display().to_string();
    run(&[&["backup", "demo", &backup], &ca[..]].concat());
    run(&[&["stop"], &ca[..]].concat());
}

#[test]
fn tls_mismatches_give_specific_errors_and_the_node_keeps_serving() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let other = Authority::new(&lab, "other");
    let node = start_tls_node(&lab, &authority.sign(&lab, "n1", &["localhost"], 2099));
    let at = address(&node);
    let port = at.split(':').nth(1).expect("a port").to_owned();
    let by_name = format!("https://localhost:{port}");
    let ca = ["--tls-ca", authority.file.as_str()];
    let cases: [(&str, &str, &[&str], i32, &str); 6] = [
        (
            "plain HTTP to a TLS port",
            &format!("http://{at}"),
            &[],
            1,
            "this port requires TLS: use https://",
        ),
        ("unknown authority", &by_name, &[], 12, "pass the CA certificate with --tls-ca"),
        ("wrong authority", &by_name, &["--tls-ca", &other.file], 12, "is not trusted"),
        ("wrong host name", &format!("https://{at}"), &ca, 12, "is not valid for 127.0.0.1"),
        ("--tls-ca with an http URL", &format!("http://{at}"), &ca, 2, "use https://"),
        ("missing CA file", &by_name, &["--tls-ca", "nosuch.pem"], 2, "nosuch.pem"),
    ];
    for (case, url, flags, expected, part) in cases {
        let (code, output) = status_at(&lab, &node, url, flags);
        assert!(code == expected && output.contains(part), "{case}: {code} {output}");
    }
    let (code, output) = status_at(&lab, &node, &by_name, &ca);
    assert_eq!(code, 0, "{output}");
    let log = node.log();
    assert!(
        log.contains("rejected a plain HTTP request on the TLS port"),
        "the node must log the mismatch: {log}"
    );
    let mut plain = lab.named("plain", 1);
    plain.start();
    eventually("the node is up", WAIT_TIMEOUT, || plain.view());
    let (code, output) = status_at(&lab, &plain, &format!("https://{}", address(&plain)), &ca);
    assert!(code == 2 && output.contains("does not use TLS"), "{code} {output}");
    plain.view().expect("the node keeps serving");
    eventually("the node logs the mismatch", WAIT_TIMEOUT, || {
        let log = plain.log();
        if log.contains("to enable TLS, pass --tls-cert and --tls-key") { Ok(()) } else { Err(log) }
    });
}

#[test]
fn self_signed_certificate_is_trusted_unless_it_is_a_ca() {
    let lab = Lab::loopback();
    for (name, is_ca, expected, part) in [
        ("plain", IsCa::ExplicitNoCa, 0, "coordinator"),
        ("authority", IsCa::Ca(BasicConstraints::Unconstrained), 12, "basicConstraints=CA:FALSE"),
    ] {
        let key = KeyPair::generate().expect("a key");
        let mut params =
            CertificateParams::new(LOCAL_NAMES.map(str::to_owned)).expect("parameters");
        params.is_ca = is_ca;
        let own = params.self_signed(&key).expect("a certificate");
        let certificate = lab.file(&format!("{name}.crt"), &own.pem());
        let key = lab.file(&format!("{name}.key"), &key.serialize_pem());
        let mut node =
            start_tls_node(&lab, &CertificateFiles { certificate: certificate.clone(), key });
        let url = format!("https://{}", address(&node));
        let (code, output) = status_at(&lab, &node, &url, &["--tls-ca", &certificate]);
        assert!(code == expected && output.contains(part), "{name}: {code} {output}");
        node.kill();
    }
}

#[test]
fn expired_certificate_is_rejected() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let node = start_tls_node(&lab, &authority.sign(&lab, "n1", &LOCAL_NAMES, 2021));
    let url = format!("https://{}", address(&node));
    let (code, output) = status_at(&lab, &node, &url, &["--tls-ca", &authority.file]);
    assert!(code == 12 && output.contains("has expired"), "{code} {output}");
    assert!(output.contains("nothing was sent"), "{output}");
}

/// Checks that the certificate the node currently presents was issued by `authority`.
fn check_issuer(lab: &Lab, node: &Node, authority: &Authority) -> Result<(), String> {
    let url = format!("https://{}", address(node));
    match status_at(lab, node, &url, &["--tls-ca", &authority.file]) {
        (0, _) => Ok(()),
        (code, output) => Err(format!("{code}: {output}")),
    }
}

#[test]
fn certificate_is_reloaded_without_restart_and_an_invalid_one_is_ignored() {
    let lab = Lab::loopback();
    let authorities = ["first", "second", "third"].map(|name| Authority::new(&lab, name));
    let node = start_tls_node(&lab, &authorities[0].sign(&lab, "n1", &LOCAL_NAMES, 2099));
    check_issuer(&lab, &node, &authorities[0]).expect("the initial certificate");
    // Overwrite the certificate files. The node notices without a signal.
    let _ = authorities[1].sign(&lab, "n1", &LOCAL_NAMES, 2099);
    eventually("the node reloads the certificate", WAIT_TIMEOUT, || {
        check_issuer(&lab, &node, &authorities[1])
    });
    let pid = Pid::from_raw(i32::try_from(node.id()).expect("an id")).expect("an id");
    let pair = authorities[2].sign(&lab, "n1", &LOCAL_NAMES, 2099);
    kill_process(pid, Signal::HUP).expect("a signal");
    eventually("SIGHUP reloads the certificate immediately", Duration::from_secs(3), || {
        check_issuer(&lab, &node, &authorities[2])
    });
    for (file, content) in [(&pair.key, "no key"), (&pair.certificate, "")] {
        fs::write(file, content).expect("written");
        kill_process(pid, Signal::HUP).expect("a signal");
        eventually("the log names the file", WAIT_TIMEOUT, || {
            let (log, output) = (node.log(), format!("{file}: "));
            if log.contains(&output) { Ok(()) } else { Err(log) }
        });
        check_issuer(&lab, &node, &authorities[2]).expect("the previous certificate stays in use");
    }
}

#[test]
fn invalid_certificate_files_are_reported_before_startup() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let one = authority.sign(&lab, "one", &LOCAL_NAMES, 2099);
    let two = authority.sign(&lab, "two", &LOCAL_NAMES, 2099);
    let empty = lab.file("empty", "");
    let text =
        lab.file("text", "-----BEGIN CERTIFICATE-----\nnonsense!\n-----END CERTIFICATE-----\n");
    let nowhere = lab.path("nowhere").display().to_string();
    let fresh = lab.path("fresh").display().to_string();
    for (certificate, key, parts) in [
        (&nowhere, &one.key, ["--tls-cert", "No such file"]),
        (&one.certificate, &nowhere, ["--tls-key", "No such file"]),
        (&empty, &one.key, ["--tls-cert", "BEGIN CERTIFICATE"]),
        (&text, &one.key, ["--tls-cert", "not a PEM file"]),
        (&one.certificate, &one.certificate, ["--tls-key", "no private key"]),
        (&one.certificate, &two.key, ["--tls-key", "the key does not match the certificate"]),
    ] {
        let flags = ["start", "--data", &fresh, "--tls-cert", certificate, "--tls-key", key];
        let (code, output) = lab.run(1, &flags);
        let named = parts.iter().all(|part| output.contains(part));
        assert!(code == 2 && named, "{certificate} {key}: {code} {output}");
    }
    let (code, output) = lab.run(1, &["start", "--data", &fresh, "--tls-cert", &one.certificate]);
    assert!(code == 2 && output.contains("--tls-key"), "{output}");
    assert!(!lab.path("fresh").exists(), "no data directory may be created");
}

#[test]
fn stalled_handshake_times_out() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let node = start_tls_node(&lab, &authority.sign(&lab, "n1", &LOCAL_NAMES, 2099));
    // A TLS record header without the rest of the record.
    let partial_record = [0x16, 3, 1, 2, 0, 1];
    let begin = Instant::now();
    let mut stalled = node.connections(1, &partial_record).expect("a connection").remove(0);
    stalled.set_read_timeout(Some(WAIT_TIMEOUT)).expect("the timeout is set");
    let mut rest = Vec::new();
    let _ = stalled.read_to_end(&mut rest);
    let waited = begin.elapsed();
    assert!((5..20).contains(&waited.as_secs()), "{waited:?}");
    // Enough stalled connections to fill all handshake slots.
    let stalled_connections = node.connections(300, &partial_record).expect("connections");
    eventually("the node responds again", Duration::from_secs(60), || {
        match lab.run(1, &["status", "--data", &data(&node)]) {
            (0, _) => Ok(()),
            (code, output) => Err(format!("{code}: {output}")),
        }
    });
    drop(stalled_connections);
}

#[test]
fn garbage_on_the_tls_port_does_not_affect_the_node() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let node = start_tls_node(&lab, &authority.sign(&lab, "n1", &LOCAL_NAMES, 2099));
    let at = address(&node);
    let output = HttpClient::for_node(&node).inside(|| {
        let mut output = Vec::new();
        let mut junk = vec![vec![0x16; 100_000], vec![0; 100_000], vec![0x16, 3, 3, 0xff, 0xff]];
        junk.push(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n".to_vec());
        for bytes in junk {
            let mut stream = TcpStream::connect(&at).expect("connected");
            stream.set_read_timeout(Some(Duration::from_secs(15))).expect("the timeout is set");
            let _ = stream.write_all(&bytes);
            let mut response = Vec::new();
            let _ = stream.read_to_end(&mut response);
            output.push(String::from_utf8_lossy(&response).into_owned());
        }
        output
    });
    assert!(output[3].starts_with("HTTP/1.1 400"), "{output:?}");
    let (code, output) = lab.run(1, &["status", "--data", &data(&node)]);
    assert_eq!(code, 0, "{output}");
}

/// The client connects to one server by name and discovers the others through it.
#[test]
fn client_fails_over_to_servers_whose_certificates_have_only_their_names() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let mut nodes: Vec<Node> = (1..=3)
        .map(|number| {
            let name = format!("n{number}");
            let names = if number == 1 { vec!["localhost"] } else { vec![name.as_str()] };
            let pair = authority.sign(&lab, &name, &names, 2099);
            lab.node(number).with(["--tls-cert", &pair.certificate, "--tls-key", &pair.key])
        })
        .collect();
    nodes.iter_mut().for_each(Node::start);
    let at = data(&nodes[0]);
    eventually("the nodes form one cluster", WAIT_TIMEOUT, || {
        match lab.run(1, &["status", "--data", &at]) {
            (0, output) if output.contains("quorum 2 of 3") => Ok(()),
            (code, output) => Err(format!("{code}: {output}")),
        }
    });
    for args in [
        &["db", "create", "demo", "--data", &at][..],
        &["user", "add", "app", "--role", "admin", "--data", &at],
        &["sql", "demo", "CREATE TABLE t (id INTEGER PRIMARY KEY)", "--data", &at],
    ] {
        let (code, output) = lab.run(1, args);
        assert_eq!(code, 0, "{args:?}: {output}");
    }
    let (code, token, errors) =
        lab.run_with(1, &["user", "token", "add", "app", "--data", &at], &[], "");
    assert_eq!(code, 0, "{errors}");

    let client = nodes[0].client().expect("an address");
    let port = client.rsplit(':').next().expect("a port");
    let to = format!("quorate://localhost:{port}");
    let proxy = Proxy::start(&lab, "proxy", &["--to", &to, "--tls-ca", &authority.file]);
    let token = format!("Bearer {}", token.trim());
    let insert = r#"{"sql": "INSERT INTO t DEFAULT VALUES", "timeout_ms": 20000}"#;
    let write = |case: &str| {
        let response = proxy.send(&lab, "POST", "/db/demo/execute", &token, insert);
        let (code, output) = response.expect("a response");
        assert_eq!(code, 200, "{case}: {output}");
    };
    write("before the failure");
    nodes[0].kill();
    write("after failover");
}

#[test]
fn proxy_uses_tls_upstream_and_on_its_own_port() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let pair = authority.sign(&lab, "n1", &LOCAL_NAMES, 2100);
    let mut node = start_tls_node(&lab, &pair);
    let trust = ["--tls-ca", &authority.file];
    let run = |args: &[&str]| lab.run(1, args);
    let (code, output) =
        run(&[&["db", "create", "demo", "--data", &data(&node)], &trust[..]].concat());
    assert_eq!(code, 0, "{output}");
    let text = fs::read_to_string(node.data.join("node.json")).expect("node.json");
    let json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    let to = format!("quorate://{}", json["client"].as_str().expect("an address"));
    let token = fs::read_to_string(node.data.join("admin.token")).expect("a token");
    let token = token.trim();

    let own = ["--tls-cert", &pair.certificate, "--tls-key", &pair.key];
    let proxy = Proxy::start(&lab, "proxy", &[&["--to", &to], &trust[..], &own[..]].concat());
    let url = format!("https://{}", proxy.address);
    let sql = ["sql", "demo", "SELECT 41 + 1", "--http", &url, "--token", token];
    let (code, output) = run(&[&sql[..], &trust[..]].concat());
    assert!(code == 0 && output.contains("42"), "{code} {output}");

    let other = Authority::new(&lab, "other");
    let body = r#"{"sql": "SELECT 1", "timeout_ms": 5000}"#;
    for (name, flags) in [("plain", vec![]), ("stranger", vec!["--tls-ca", &other.file])] {
        let proxy = Proxy::start(&lab, name, &[&["--to", &to], &flags[..]].concat());
        let authorization = format!("Bearer {token}");
        let response = proxy.send(&lab, "POST", "/db/demo/query", &authorization, body);
        let (code, output) = response.expect("a response");
        assert!(code == 503 && output.contains("nothing-done"), "{name}: {code} {output}");
        assert!(flags.is_empty() || output.contains("TLS"), "{name}: {output}");
    }
    let (code, output) =
        run(&["proxy", "--to", &to, "--tls-ca", "/nowhere.pem", "--listen", "127.0.0.1:0"]);
    assert!(code == 2 && output.contains("/nowhere.pem"), "{code} {output}");

    // Renew both the authority and the node's certificate under the same file names.
    Authority::new(&lab, "ca").sign(&lab, "n1", &LOCAL_NAMES, 2100);
    node.kill();
    node.start();
    eventually("the proxy trusts the new certificate", WAIT_TIMEOUT, || {
        match lab.run(1, &[&sql[..], &trust[..]].concat()) {
            (0, output) if output.contains("42") => Ok(()),
            (code, output) => Err(format!("{code}: {output}")),
        }
    });
}
