//! Tokens, passwords, keys and settings in files as editors and PowerShell save them.

use std::fs;
use std::path::Path;

use quorate_tests::{CheckOutput as _, Lab, SETTLE_TIMEOUT, eventually};

use crate::tls::{Authority, LOCAL_NAMES};

/// Each form has a byte order mark and CRLF.
const FORMS: [fn(&str) -> Vec<u8>; 2] = [
    |text| windows_text(text).into(),
    |text| windows_text(text).encode_utf16().flat_map(u16::to_le_bytes).collect(),
];

fn windows_text(text: &str) -> String {
    format!("\u{feff}{}", text.replace('\n', "\r\n"))
}

fn save_again(path: &str, form: fn(&str) -> Vec<u8>) {
    fs::write(path, form(&fs::read_to_string(path).expect("text"))).expect("a file");
}

#[test]
fn files_from_windows_mean_the_same() {
    for form in FORMS {
        let lab = Lab::loopback();
        let file = |name, text: &str| {
            let path = lab.file(name, text);
            save_again(&path, form);
            path
        };
        let [other, authority] = ["other", "ca"].map(|name| Authority::new(&lab, name));
        let pair = authority.sign(&lab, "node", &LOCAL_NAMES, 2099);
        for path in [&pair.certificate, &pair.key] {
            save_again(path, form);
        }
        // As `cat` joins two files that each have a mark.
        let bundle =
            [&other.file, &authority.file].map(|it| form(&fs::read_to_string(it).unwrap()));
        let ca = lab.path_string("bundle.pem");
        fs::write(&ca, bundle.concat()).unwrap();
        let config = file("config.json", "{\n\"maxSize\": 77\n}\n");
        let mut node = lab.node(1).with(["--tls-cert", &pair.certificate, "--tls-key", &pair.key]);
        node.start_with(&["--db-config", &config]);
        eventually("the node is up", SETTLE_TIMEOUT, || {
            node.run(&["status", "--wait"]).check(0, &[])
        });
        node.run_ok(&["db", "create", "demo", "--db-config", &config]);
        node.run(&["db", "config", "demo"]).assert(0, &["77"]);

        let token = file("token", &format!("{}\n", node.admin_token()));
        let (http, native) = (node.http().unwrap(), node.client().unwrap());
        for url in [format!("https://{http}"), format!("quorate://{native}")] {
            let flags = ["--url", &url, "--token-file", &token, "--tls-ca", &ca];
            let query = [&["sql", "demo", "SELECT 6 * 7"], &flags[..]].concat();
            lab.run(1, &query).assert(0, &["42"]);
        }

        node.run_ok(&["user", "add", "ada", "--role", "admin"]);
        let key = "-----BEGIN PUBLIC KEY-----\n\
                   MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=\n\
                   -----END PUBLIC KEY-----\n";
        node.run_ok(&["key", "add", "issuer", &file("issuer.pem", key)]);
        node.run(&["key", "list"]).assert(0, &["Gb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE"]);
    }
}

#[test]
fn backup_is_decrypted_with_a_key_file_from_windows() {
    let lab = Lab::loopback();
    let (keygen, key, store) =
        (Path::new("age-keygen"), lab.path_string("key"), lab.path_string("store"));
    lab.run_program(1, keygen, &["-o", &key]).assert(0, &[]);
    let public = lab.run_program(1, keygen, &["-y", &key]).assert(0, &[]);
    let mut nodes = lab.nodes_with(1, ["--backup-to", &store, "--backup-recipient", public.trim()]);
    lab.start(&mut nodes);
    nodes[0].run_ok(&["db", "create", "demo"]);
    nodes[0].run_ok(&["sql", "demo", "CREATE TABLE t AS SELECT 1"]);
    let text = fs::read_to_string(&key).unwrap().replace('\n', " \n");
    for form in FORMS {
        fs::write(&key, form(&text)).unwrap();
        eventually("the backup is verified", SETTLE_TIMEOUT, || {
            let verify = ["backups", "verify", "--from", &store, "--identity", &key];
            lab.run(1, &verify).check(0, &["demo/main"])
        });
    }
}

#[test]
fn invisible_character_in_a_token_is_named() {
    let lab = Lab::loopback();
    let nodes = lab.cluster(1);
    let token = lab.file("token", &format!("{}\u{200b}\n", nodes[0].admin_token()));
    nodes[0].run(&["status", "--token-file", &token]).assert(2, &["invisible character U+200B"]);
}

#[test]
fn cluster_password_keeps_its_invisible_characters_and_the_refusal_names_them() {
    let lab = Lab::loopback();
    let node = |number, text| {
        lab.node(number).with(["--password-file", &lab.file(&format!("password{number}"), text)])
    };
    let mut members = [node(1, "secret\n"), node(2, "secret\r\n")];
    lab.start(&mut members);
    for (number, text, cause) in
        [(3, "\u{feff}secret\n", "byte order mark"), (4, "secret \n", "space")]
    {
        let mut outsider = node(number, text);
        outsider.start();
        lab.wait_until(&outsider, "is refused", |view| !view.refused.is_empty());
        let (_, status) = outsider.run(&["status"]);
        let named = format!("password has an invisible {cause}");
        assert!(status.contains("REFUSED") && status.contains(&named), "{status}");
    }
    members[0].await_log("Invisible characters, such as a byte order mark", SETTLE_TIMEOUT);
}

#[test]
fn user_password_keeps_its_invisible_characters_and_the_refusal_names_them() {
    let lab = Lab::loopback();
    let node = &lab.cluster(1)[0];
    let add = ["user", "add", "ada", "--role", "admin", "--password-stdin"];
    let (code, _, errors) = node.run_with(&add, &[], "\u{feff}correct horse\r\n");
    (code, errors).assert(0, &["warning: the password has an invisible byte order mark"]);
    let status = |password| {
        node.run_with(&["status", "--user", "ada"], &[("QUORATE_PASSWORD", password)], "")
    };
    status("\u{feff}correct horse").assert(0, &[]);
    status("correct horse").assert(12, &["invisible characters, such as a byte order mark"]);
}
