//! Servers whose `--backup-recipient` differs, and changes of the cluster's keys.

use super::*;

/// Creates a key pair. Returns the file with the private key, and the public key.
fn keygen(lab: &Lab, name: &str) -> (String, String) {
    let (keygen, file) = (Path::new("age-keygen"), lab.path_string(name));
    lab.run_program(1, keygen, &["-o", &file]).assert(0, &[]);
    let public = lab.run_program(1, keygen, &["-y", &file]).assert(0, &[]);
    (file, public.trim().to_owned())
}

#[track_caller]
fn assert_all_encrypted(store: &Path) {
    for file in files_under(store) {
        let is_content = file.extension().is_some_and(|suffix| suffix == "zst" || suffix == "age");
        if is_content && let Ok(content) = fs::read(&file) {
            assert!(content.starts_with(b"age-") || content.starts_with(b"QRTAGE"), "{file:?}");
        }
    }
}

#[test]
fn every_server_and_a_rebuilt_cluster_encrypt_to_the_keys_of_the_cluster() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let [(key, public), (_, foreign), (new_key, new_public)] =
        ["key", "foreign", "new"].map(|name| keygen(&lab, name));
    let with_key = |name, key: &str| store.node(name).with(["--backup-recipient", key]);
    let nodes = [
        store.node("n1"),
        with_key("n2", &foreign),
        with_key("n3", &public),
        with_key("n4", &public),
    ];
    let nodes = with_database_on(&lab, nodes.into());
    for name in ["n1", "n2"] {
        let config = json!({ "clusters": { "*": { "servers": [name] } } }).to_string();
        nodes[0].run_ok(&["db", "create", name, "--db-config", &lab.file("config", &config)]);
        nodes[0].run_ok(&["sql", name, "CREATE TABLE notes AS SELECT 'a secret' AS text"]);
    }
    insert_all(&nodes[0], 0..3);
    await_current(&nodes[0]);
    assert_all_encrypted(&lab.path("store"));
    store.run(&["backups", "verify", "--identity", &key]).assert(0, &["n1/main", "n2/main"]);
    eventually("both servers are named", DEADLINE, || {
        nodes[2].run(&["status"]).check(0, &["BACKUP KEYS", "recipient of n1", "recipient of n2"])
    });
    nodes[0].await_log("--backup-recipient differs", DEADLINE);
    nodes[1].run(&["backups", "recipients"]).assert(0, &[&public]);

    // The new key alone restores the latest state, also of idle databases.
    nodes[0].run(&["backups", "recipients", "no-key"]).assert(2, &["expected public keys"]);
    nodes[0].run_ok(&["backups", "recipients", &new_public]);
    let mut new = [store.node("m1").with(["--group", "new"])];
    lab.start(&mut new);
    let data = new[0].data_dir();
    let restore = ["restore-cluster", "--data", &data, "--identity", &new_key];
    let restore = [&restore[..], &["--map", "n1=m1", "--map", "n2=m1"]].concat();
    eventually("the new key suffices", DEADLINE, || {
        store.run(&[&restore[..], &["--dry-run"]].concat()).check(0, &["databases:  3"])
    });
    drop(nodes);
    store.run(&[&restore[..], &["--yes"]].concat()).assert(0, &["new backup: encrypted\n"]);
    await_exact_ids(&new, &(0..3).collect());
    await_current(&new[0]);
    assert_all_encrypted(&lab.path("store"));
    new[0].run(&["backups", "recipients"]).assert(0, &[&new_public]);
}
