//! TLS on the HTTP port and in the proxy, with generated certificates.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use quorate_tests::{CheckOutput as _, HttpClient, Lab, Node, Proxy, eventually};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A test certificate authority.
pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The path of the authority's certificate.
    pub(super) file: String,
}

/// The paths of a certificate and its private key.
pub(super) struct CertificateFiles {
    pub(super) certificate: String,
    pub(super) key: String,
}

impl Authority {
    pub(super) fn new(lab: &Lab, name: &str) -> Self {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(vec![]).expect("parameters");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        let certificate = params.self_signed(&key).expect("a certificate");
        let file = lab.file(&format!("{name}.pem"), &certificate.pem());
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
    eventually("the node is up", WAIT_TIMEOUT, || node.run(&["status"]).check(0, &["coordinator"]));
    node
}

fn address(node: &Node) -> String {
    node.http().expect("an address")
}

/// Runs `quorate status` against `url` with the node's admin token and extra `flags`.
fn status_at(node: &Node, url: &str, flags: &[&str]) -> (i32, String) {
    node.run(&[&["status", "--url", url], flags].concat())
}

#[test]
fn all_commands_work_over_tls() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let pair = authority.sign(&lab, "n1", &LOCAL_NAMES, 2099);
    let node = start_tls_node(&lab, &pair);
    let url = format!("https://{}", address(&node));
    // With `--data` alone, the node's own certificate is trusted. With `--url`, `--tls-ca` is
    // needed.
    node.run_ok(&["db", "create", "demo"]);
    let ca = ["--url", &url, "--tls-ca", &authority.file];
    node.run_ok(&[&["sql", "demo", "CREATE TABLE t (id INTEGER PRIMARY KEY)"], &ca[..]].concat());
    node.run_ok(&[&["sql", "demo", "INSERT INTO t VALUES (4711)"], &ca[..]].concat());
    let output = node.run_ok(&[&["sql", "demo", "SELECT id FROM t", "--query"], &ca[..]].concat());
    assert!(output.contains("4711"), "{output}");
    // The shell also trusts the node's certificate through `--data`.
    let (code, output, errors) = node.run_with(&["shell", "demo"], &[], "SELECT id FROM t;\n");
    assert!(code == 0 && output.contains("4711"), "{code} {output} {errors}");
    let get = "import ssl, sys, urllib.request as r; tls = ssl.create_default_context(cafile=sys.argv[2]); \
               print(r.build_opener(r.ProxyHandler({}), r.HTTPSHandler(context=tls)).open(sys.argv[1]).read())";
    lab.run_program(
        1,
        "python3".as_ref(),
        &["-c", get, &format!("{url}/metrics"), &authority.file],
    )
    .assert(0, &["quorate_tls_certificate_expiry_timestamp_seconds 4102358400"]);
    node.run_ok(&["user", "add", "ada", "--role", "admin"]);
    let token = node.run_ok(&["user", "token", "add", "ada"]);
    let flags = ["status", "--url", &url, "--tls-ca", &authority.file, "--data", "none"];
    lab.run_with(1, &flags, &[("QUORATE_TOKEN", token.trim())], "").assert(0, &[]);
    lab.run_with(1, &flags, &[], "").assert(12, &["authentication required"]);
    let backup = lab.path_string("demo.sqlite");
    node.run_ok(&[&["backup", "demo", &backup], &ca[..]].concat());
    node.run_ok(&[&["stop"], &ca[..]].concat());
}

#[test]
fn tls_mismatches_give_specific_errors_and_the_node_keeps_serving() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let other = Authority::new(&lab, "other");
    let node = start_tls_node(&lab, &authority.sign(&lab, "n1", &["localhost"], 2099));
    let addr = address(&node);
    let port = addr.split(':').nth(1).expect("a port").to_owned();
    let by_name = format!("https://localhost:{port}");
    let ca = ["--tls-ca", authority.file.as_str()];
    let cases: [(&str, &str, &[&str], i32, &str); 6] = [
        (
            "plain HTTP to a TLS port",
            &format!("http://{addr}"),
            &[],
            1,
            "this port requires TLS: use https://",
        ),
        ("unknown authority", &by_name, &[], 12, "pass the CA certificate with --tls-ca"),
        ("wrong authority", &by_name, &["--tls-ca", &other.file], 12, "is not trusted"),
        ("wrong host name", &format!("https://{addr}"), &ca, 12, "is not valid for 127.0.0.1"),
        ("--tls-ca with an http URL", &format!("http://{addr}"), &ca, 2, "use https://"),
        ("missing CA file", &by_name, &["--tls-ca", "nosuch.pem"], 2, "nosuch.pem"),
    ];
    for (case, url, flags, expected, part) in cases {
        let (code, output) = status_at(&node, url, flags);
        assert!(code == expected && output.contains(part), "{case}: {code} {output}");
    }
    status_at(&node, &by_name, &ca).assert(0, &[]);
    node.await_log("rejected a plain HTTP request on the TLS port", WAIT_TIMEOUT);
    let mut plain = lab.named("plain", 1);
    plain.start();
    eventually("the node is up", WAIT_TIMEOUT, || plain.view());
    status_at(&plain, &format!("https://{}", address(&plain)), &ca)
        .assert(2, &["does not use TLS"]);
    plain.view().expect("the node keeps serving");
    plain.await_log("to enable TLS, pass --tls-cert and --tls-key", WAIT_TIMEOUT);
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
        let signed = params.self_signed(&key).expect("a certificate");
        let certificate = lab.file(&format!("{name}.crt"), &signed.pem());
        let key = lab.file(&format!("{name}.key"), &key.serialize_pem());
        let mut node =
            start_tls_node(&lab, &CertificateFiles { certificate: certificate.clone(), key });
        let url = format!("https://{}", address(&node));
        status_at(&node, &url, &["--tls-ca", &certificate]).assert(expected, &[part]);
        node.kill();
    }
}

#[test]
fn expired_certificate_is_rejected() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let node = start_tls_node(&lab, &authority.sign(&lab, "n1", &LOCAL_NAMES, 2021));
    let url = format!("https://{}", address(&node));
    status_at(&node, &url, &["--tls-ca", &authority.file])
        .assert(12, &["has expired", "nothing was sent"]);
}

/// Checks that the certificate the node currently presents was issued by `authority`.
#[test]
fn expiry_of_a_certificate_or_a_token_is_a_condition_until_it_is_renewed() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let pair = authority.sign(&lab, "n1", &LOCAL_NAMES, 2021);
    let node = start_tls_node(&lab, &pair);
    let await_status = |expected: &[&str], absent: &str| {
        eventually("the conditions are listed", WAIT_TIMEOUT, || {
            let status = node.run(&["status", "--json"]).check(0, expected)?;
            if status.contains(absent) { Err(status) } else { Ok(()) }
        });
    };
    await_status(&["certificate_expired", "2021-12-31T00:00:00Z", &pair.certificate], "token_");
    node.await_log("certificate_expired", WAIT_TIMEOUT);
    authority.sign(&lab, "n1", &LOCAL_NAMES, 2099);

    node.run_ok(&["user", "add", "app", "--role", "admin"]);
    node.run_ok(&["user", "token", "add", "app", "--name", "yearly", "--expires", "52w"]);
    node.run_ok(&["user", "token", "add", "app", "--name", "daily", "--expires", "1d"]);
    await_status(&["token_temporary", "quorate user token drop app daily"], "certificate_expired");
    // This one comes within two weeks of its end after a second.
    node.run_ok(&["user", "token", "add", "app", "--name", "ci", "--expires", "1209601s"]);
    await_status(&["token_expiring", "quorate user token drop app ci"], "yearly");
    node.run_ok(&["user", "token", "drop", "app", "ci"]);
    await_status(&[], "token_expiring");
}

fn check_issuer(node: &Node, authority: &Authority) -> Result<String, String> {
    let url = format!("https://{}", address(node));
    status_at(node, &url, &["--tls-ca", &authority.file]).check(0, &[])
}

#[test]
fn certificate_is_reloaded_without_restart_and_an_invalid_one_is_ignored() {
    let lab = Lab::loopback();
    let authorities = ["first", "second", "third"].map(|name| Authority::new(&lab, name));
    let node = start_tls_node(&lab, &authorities[0].sign(&lab, "n1", &LOCAL_NAMES, 2099));
    check_issuer(&node, &authorities[0]).expect("the initial certificate");
    // Overwrite the certificate files. The node notices without a signal.
    let _ = authorities[1].sign(&lab, "n1", &LOCAL_NAMES, 2099);
    eventually("the node reloads the certificate", WAIT_TIMEOUT, || {
        check_issuer(&node, &authorities[1])
    });
    let pair = authorities[2].sign(&lab, "n1", &LOCAL_NAMES, 2099);
    eventually("the node reloads it again", WAIT_TIMEOUT, || check_issuer(&node, &authorities[2]));
    for (file, content) in [(&pair.key, "no key"), (&pair.certificate, "")] {
        fs::write(file, content).expect("written");
        node.send_sighup();
        node.await_log(&format!("{file}: "), WAIT_TIMEOUT);
        check_issuer(&node, &authorities[2]).expect("the previous certificate stays in use");
    }
    // The files are unchanged, so only the signal causes this reload.
    let reloads = || node.log().matches("TLS reload failed").count();
    let before = reloads();
    node.send_sighup();
    eventually("SIGHUP reloads the certificate", WAIT_TIMEOUT, || {
        (reloads() > before).then_some(()).ok_or_else(|| node.log())
    });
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
    let nowhere = lab.path_string("nowhere");
    let fresh = lab.path_string("fresh");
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
    lab.run(1, &["start", "--data", &fresh, "--tls-cert", &one.certificate])
        .assert(2, &["--tls-key"]);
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
        node.run(&["status"]).check(0, &[])
    });
    drop(stalled_connections);
}

#[test]
fn garbage_on_the_tls_port_does_not_affect_the_node() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let node = start_tls_node(&lab, &authority.sign(&lab, "n1", &LOCAL_NAMES, 2099));
    let addr = address(&node);
    let output = HttpClient::for_node(&node).inside(|| {
        let mut output = Vec::new();
        let mut junk = vec![vec![0x16; 100_000], vec![0; 100_000], vec![0x16, 3, 3, 0xff, 0xff]];
        junk.push(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n".to_vec());
        for bytes in junk {
            let mut stream = TcpStream::connect(&addr).expect("connected");
            stream.set_read_timeout(Some(Duration::from_secs(15))).expect("the timeout is set");
            let _ = stream.write_all(&bytes);
            let mut response = Vec::new();
            let _ = stream.read_to_end(&mut response);
            output.push(String::from_utf8_lossy(&response).into_owned());
        }
        output
    });
    assert!(output[3].starts_with("HTTP/1.1 400"), "{output:?}");
    node.run_ok(&["status"]);
}

/// Clients know only `localhost`, where the first node is. No certificate has an address, and none of
/// the other names resolves.
fn check_clients_and_failover(names: impl Fn(usize) -> Vec<String>) {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let mut nodes: Vec<Node> = (1..=3)
        .map(|number| {
            let names = names(number);
            let names = Vec::from_iter(names.iter().map(String::as_str));
            let pair = authority.sign(&lab, &format!("n{number}"), &names, 2099);
            lab.node(number).with(["--tls-cert", &pair.certificate, "--tls-key", &pair.key])
        })
        .collect();
    nodes.iter_mut().for_each(Node::start);
    eventually("the nodes form one cluster", WAIT_TIMEOUT, || {
        nodes[0].run(&["status"]).check(0, &["quorum 2 of 3"])
    });
    nodes[0].run_ok(&["db", "create", "demo"]);
    nodes[0].run_ok(&["user", "add", "app", "--role", "admin"]);
    nodes[0].run_ok(&["sql", "demo", "CREATE TABLE t (id INTEGER PRIMARY KEY)"]);
    let token = nodes[0].run_ok(&["user", "token", "add", "app"]);

    let by_name = |address: Result<String, String>| {
        address.expect("an address").replace("127.0.0.1", "localhost")
    };
    let to = format!("quorate://{}", by_name(nodes[0].client()));
    // Each of these commands needs the other kind of port for one of the URLs.
    for url in [&to, &format!("https://{}", by_name(nodes[0].http()))] {
        let flags = ["--url", url, "--tls-ca", &authority.file, "--token", token.trim()];
        lab.run(1, &[&["db", "list"], &flags[..]].concat()).assert(0, &["demo"]);
        let shell = [&["shell", "demo"], &flags[..]].concat();
        let (code, output, errors) = lab.run_with(1, &shell, &[], "SELECT 4700 + 11;");
        assert!(code == 0 && output.contains("4711"), "{code} {output} {errors}");
    }

    let proxy = Proxy::start(&lab, "proxy", &["--url", &to, "--tls-ca", &authority.file]);
    let token = format!("Bearer {}", token.trim());
    let insert = r#"{"sql": "INSERT INTO t DEFAULT VALUES", "timeout_ms": 20000}"#;
    let write =
        || proxy.send(&lab, "POST", "/db/demo/execute", &token, insert).expect("a response");
    write().assert(200, &[]);
    nodes[0].kill();
    write().assert(200, &[]);
}

#[test]
fn clients_fail_over_to_servers_whose_certificates_have_only_their_full_host_names() {
    check_clients_and_failover(|number| {
        let known = (number == 1).then(|| "localhost".to_owned());
        known.into_iter().chain([format!("host-{number}.quorate.invalid")]).collect()
    });
}

#[test]
fn clients_fail_over_to_servers_that_share_the_certificate_of_a_service() {
    check_clients_and_failover(|_| vec!["localhost".into(), "*.peers.quorate.invalid".into()]);
}

#[test]
fn proxy_uses_tls_upstream_and_on_its_own_port() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let pair = authority.sign(&lab, "n1", &LOCAL_NAMES, 2100);
    let mut node = start_tls_node(&lab, &pair);
    let trust = ["--tls-ca", &authority.file];
    node.run_ok(&["db", "create", "demo", "--tls-ca", &authority.file]);
    let to = format!("quorate://{}", node.client().expect("an address"));
    let token = node.admin_token();

    let cert_flags = ["--tls-cert", &pair.certificate, "--tls-key", &pair.key];
    let proxy =
        Proxy::start(&lab, "proxy", &[&["--url", &to], &trust[..], &cert_flags[..]].concat());
    let url = format!("https://{}", proxy.address);
    let sql = ["sql", "demo", "SELECT 41 + 1", "--url", &url, "--token", &token];
    lab.run(1, &[&sql[..], &trust[..]].concat()).assert(0, &["42"]);

    let other = Authority::new(&lab, "other");
    let body = r#"{"sql": "SELECT 1", "timeout_ms": 5000}"#;
    for (name, flags) in [("plain", vec![]), ("stranger", vec!["--tls-ca", &other.file])] {
        let proxy = Proxy::start(&lab, name, &[&["--url", &to], &flags[..]].concat());
        let authorization = format!("Bearer {token}");
        let response = proxy.send(&lab, "POST", "/db/demo/query", &authorization, body);
        let output = response.expect("a response").assert(503, &["nothing-done"]);
        assert!(flags.is_empty() || output.contains("TLS"), "{name}: {output}");
    }
    let (code, output) =
        lab.run(1, &["proxy", "--url", &to, "--tls-ca", "/nowhere.pem", "--listen", "127.0.0.1:0"]);
    assert!(code == 2 && output.contains("/nowhere.pem"), "{code} {output}");

    // Renew both the authority and the node's certificate under the same file names.
    Authority::new(&lab, "ca").sign(&lab, "n1", &LOCAL_NAMES, 2100);
    node.restart();
    eventually("the proxy trusts the new certificate", WAIT_TIMEOUT, || {
        lab.run(1, &[&sql[..], &trust[..]].concat()).check(0, &["42"])
    });
}
