//! Tests common to both parsers: an exact message for each invalid file, size limits, and no panic
//! on any input.

mod addresses;
mod database;
mod hazelcast;
mod providers;
mod settings;

use proptest::prelude::*;

use super::{ConfigError, ConfigLimits, DatabaseConfig, Hazelcast, Settings, Variables};

/// Parses an invalid file, builds the settings, and returns the error message.
fn message(name: &str, bytes: &[u8]) -> String {
    let settings = if name.ends_with(".xml") {
        let parsed = Hazelcast::parse(name, bytes, &Variables::none());
        parsed.and_then(|(hazelcast, _)| Settings::new(Some(hazelcast), None))
    } else {
        let parsed = DatabaseConfig::parse(name, bytes);
        parsed.and_then(|(database, _)| Settings::new(None, Some(database)))
    };
    settings.expect_err(name).to_string()
}

#[test]
fn every_broken_file_yields_its_exact_message() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/src/testdata/broken");
    let files: Vec<_> = std::fs::read_dir(folder).unwrap().map(Result::unwrap).collect();
    assert_eq!(files.len(), BROKEN.len());
    for file in files {
        let name = file.file_name().into_string().unwrap();
        let found = message(&name, &std::fs::read(file.path()).unwrap());
        let expected = BROKEN.iter().find(|message| message.starts_with(&format!("{name}:")));
        assert_eq!(Some(&found.as_str()), expected);
    }
}

/// The message for each file in `testdata/broken`. It starts with the file's name.
const BROKEN: &[&str] = &[
    "mismatched-end.xml:3: XML syntax error: expected `</port>`, but `</prot>` was found",
    "cut-off.xml:3: XML syntax error: <network> is never closed: </network> is missing",
    "wrong-root.xml:2: orient-server: expected root element <hazelcast>, found <orient-server>",
    "duplicate-group.xml:4: hazelcast/group: duplicate of the entry on line 2; remove one of \
     them",
    "two-joiners.xml:5: hazelcast/network/join/tcp-ip: <multicast> and <tcp-ip> are both \
     enabled, but only one discovery method is allowed; set enabled=\"false\" on the other",
    "aws-zone.xml:5: hazelcast/network/join/aws: \"eu-west-1a\" is an availability zone, not a \
     region; use \"eu-west-1\"",
    "unknown-strategy.xml:3: hazelcast/network/join/discovery-strategies/discovery-strategy: \
     unsupported discovery method; use <multicast>, <tcp-ip>, <aws>, <kubernetes> or \
     --discover dns:NAME",
    "port.xml:5: hazelcast/network/port: invalid value \"24x4\"; expected a port from 1 to \
     65535",
    "port-count.xml:3: hazelcast/network/port/@port-count: invalid value \"0\"; expected a \
     whole number from 1 to 65535",
    "boolean.xml:4: hazelcast/network/join/multicast/@enabled: invalid value \"ture\"; \
     expected true, yes, on, false, no or off",
    "member-range.xml:5: hazelcast/network/join/tcp-ip/members: invalid value \
     \"192.168.1.9-2:2434\"; expected a host, host:port, or an IPv4 address with a range or * \
     in the last octet, such as 192.168.1.0-7:2434 or 192.168.1.* (ports 1 to 65535)",
    "too-many-members.xml:3: hazelcast/network/join/tcp-ip: invalid value \"4608 addresses \
     and ports\"; expected at most 4096; narrow the ranges or give each entry an explicit port",
    "multicast-group.xml:4: hazelcast/network/join/multicast/multicast-group: invalid value \
     \"192.168.1.1\"; expected an IPv4 multicast address, 224.0.0.0 to 239.255.255.255",
    "time-to-live.xml:4: hazelcast/network/join/multicast/multicast-time-to-live: invalid \
     value \"256\"; expected a whole number of hops from 0 to 255",
    "interface.xml:5: hazelcast/network/interfaces/interface: invalid value \"10.3.*.300\"; \
     expected an address whose parts are numbers, ranges or *, such as 10.3.10.7, 10.3.16.*, \
     10.3.10.4-18 or fe80::1-ff",
    "outbound-ports.xml:4: hazelcast/network/outbound-ports/ports: invalid value \
     \"35000-33000\"; expected comma-separated ports or port ranges from 1 to 65535, such as \
     33000-35000,37000, or * or 0 for any port",
    "doctype.xml:2: a DOCTYPE is not allowed in a configuration file; use literal text or \
     ${variable}",
    "entity.xml:3: the entity &passwd; in hazelcast/group/name is not allowed in a \
     configuration file; use literal text or ${variable}",
    "latin-1.xml:3: invalid UTF-8; save the file in UTF-8",
    "property.xml:3: hazelcast/properties/property[hazelcast.wait.seconds.before.join]: \
     invalid value \"5s\"; expected a whole number of seconds from 0 to 86400",
    "heartbeat-limit.xml:4: \
     hazelcast/properties/property[hazelcast.max.no.heartbeat.seconds]: the heartbeat timeout \
     (5 s) must be longer than the heartbeat interval (5 s); set it to 15 or more, or lower \
     hazelcast.heartbeat.interval.seconds",
    "trailing-comma.json:5: JSON syntax error: key must be a string (column 3)",
    "write-quorum.json:3: writeQuorum: invalid value \"most\"; expected a number from 1 to \
     64, \"majority\" or \"all\"",
    "role.json:4: servers.europe-1: invalid value \"slave\"; expected \"master\" or \
     \"replica\"",
    "strategy.json:3: newNodeStrategy: invalid value \"elastic\"; expected \"static\" or \
     \"dynamic\"",
    "server-name.json:6: clusters.*.servers[1]: invalid value \"node.example.org\"; expected \
     * or a server name (1 to 64 letters, digits, - or _)",
    "local-data-center.json:4: clusters.client.writeQuorum: invalid value \
     \"localDataCenter\"; expected a number from 1 to 64, \"majority\" or \"all\" \
     (\"localDataCenter\" is for the top level, and applies to all shards)",
    "duplicate-key.json:4: writeQuorum: duplicate of the entry on line 2; remove one of them",
    "auto-remove.json:2: autoRemoveOfflineServers: invalid value \"-2\"; expected -1 (never), \
     0 (immediately) or a whole number of milliseconds",
    "auto-deploy.json:2: autoDeploy: invalid value \"yes\"; expected true or false",
    "two-centers.json:4: dataCenters.austin.servers[1]: duplicate of the entry on line 3; \
     remove one of them",
];

const SEEDS: [&[u8]; 7] = [
    include_bytes!("../testdata/orientdb-2.2-hazelcast.xml"),
    include_bytes!("../testdata/orientdb-3.x-hazelcast.xml"),
    include_bytes!("../testdata/orientdb-manual-hazelcast.xml"),
    include_bytes!("../testdata/full-hazelcast.xml"),
    include_bytes!("../testdata/orientdb-2.2-db-config.json"),
    include_bytes!("../testdata/orientdb-1.7-db-config.json"),
    include_bytes!("../testdata/sharded-db-config.json"),
];

/// Tokens that the parsers recognize, so that generated input gets past the first checks.
#[rustfmt::skip]
const TOKENS: [&str; 24] = [
    "<hazelcast>", "</hazelcast>", "<network>", "<join>", "<tcp-ip enabled='true'>", "<members>",
    "</", "/>", "&amp;", "&x;", "<!DOCTYPE a>", "<![CDATA[", "]]>", "<!--", "-->", "${", "}",
    "0-255", "*", "[::1]:", "{\"clusters\":", "[\"<NEW_NODE>\"", "-1", "\u{e9}\0",
];

/// Parses `bytes` as both file types and builds the settings. Checks that nothing panics or hangs,
/// and that accepted input yields usable settings.
fn parse_without_panic(bytes: &[u8]) {
    let lookup = |name: &str| name.starts_with('a').then(|| name.repeat(3));
    let hazelcast = Hazelcast::parse("x.xml", bytes, &Variables::new(&lookup));
    let database = DatabaseConfig::parse("x.json", bytes);
    if let Ok((_, notes)) = &hazelcast {
        assert!(notes.len() <= ConfigLimits::NOTES);
    }
    let (hazelcast, database) = (hazelcast.ok(), database.ok());
    let settings = Settings::new(hazelcast.map(|parsed| parsed.0), database.map(|parsed| parsed.0));
    if let Ok((settings, _)) = settings {
        assert!(settings.members.is_none_or(|members| members.expand().is_ok()));
        assert!(settings.port.ports().next().is_some());
        assert!(settings.timings.election_min >= settings.timings.heartbeat * 3);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..512)) {
        parse_without_panic(&bytes);
    }

    #[test]
    fn random_token_sequences_never_panic(
        words in prop::collection::vec(prop::sample::select(&TOKENS[..]), 0..40),
    ) {
        parse_without_panic(words.concat().as_bytes());
    }

    #[test]
    fn mutated_valid_files_never_panic(
        seed in 0..SEEDS.len(),
        edits in prop::collection::vec(
            (any::<prop::sample::Index>(), 0..24_usize, prop::sample::select(&TOKENS[..]), any::<u8>()),
            1..8,
        ),
    ) {
        let mut bytes = SEEDS[seed].to_vec();
        for (at, remove, word, byte) in edits {
            let at = at.index(bytes.len() + 1);
            let end = (at + remove).min(bytes.len());
            match byte % 3 {
                0 => drop(bytes.splice(at..end, [byte])),
                1 => drop(bytes.splice(at..end, word.bytes())),
                _ => bytes.truncate(at),
            }
        }
        parse_without_panic(&bytes);
    }
}

fn parse(xml: &str) -> Result<Hazelcast, ConfigError> {
    Hazelcast::parse("x.xml", xml.as_bytes(), &Variables::none()).map(|parsed| parsed.0)
}

fn exceeds(xml: &str, limit: usize) -> bool {
    matches!(parse(xml), Err(ConfigError::LimitExceeded { max, .. }) if max == limit)
}

#[test]
fn oversized_file_is_rejected() {
    let folder = tempfile::tempdir().expect("a scratch directory");
    let path = folder.path().join("big.xml");
    let mut bytes = b"<hazelcast>".to_vec();
    bytes.resize(ConfigLimits::FILE_BYTES, b' ');
    bytes.extend_from_slice(b"</hazelcast>");
    std::fs::write(&path, &bytes).expect("written");
    let xml = Hazelcast::load(&path, &Variables::none());
    assert!(matches!(xml, Err(ConfigError::TooLarge { max: ConfigLimits::FILE_BYTES, .. })));
    let json = DatabaseConfig::load(&path);
    assert!(matches!(json, Err(ConfigError::TooLarge { max: ConfigLimits::FILE_BYTES, .. })));
}

#[test]
fn missing_file_error_names_the_path() {
    let path = std::path::Path::new("/nowhere/hazelcast.xml");
    let error = Hazelcast::load(path, &Variables::none()).expect_err("no such file");
    assert!(error.to_string().starts_with("/nowhere/hazelcast.xml: cannot be read: "), "{error}");
}

#[test]
fn excessive_nesting_is_rejected() {
    let deep = format!("<hazelcast>{}{}</hazelcast>", "<a>".repeat(40), "</a>".repeat(40));
    assert!(exceeds(&deep, ConfigLimits::DEPTH));
    let deep = format!("{{\"x\": {}{}}}", "[".repeat(100_000), "]".repeat(100_000));
    let parsed = DatabaseConfig::parse("x.json", deep.as_bytes());
    assert!(matches!(parsed, Err(ConfigError::LimitExceeded { .. } | ConfigError::Syntax { .. })));
}

#[test]
fn too_many_elements_or_attributes_are_rejected() {
    let many = format!("<hazelcast>{}</hazelcast>", "<a/>".repeat(ConfigLimits::ELEMENTS));
    assert!(exceeds(&many, ConfigLimits::ELEMENTS));
    let attributes: String = (0..=ConfigLimits::ATTRIBUTES).map(|n| format!(" a{n}=''")).collect();
    assert!(exceeds(&format!("<hazelcast><a{attributes}/></hazelcast>"), ConfigLimits::ATTRIBUTES));
}

#[test]
fn variable_expansion_is_limited() {
    let lookup = |_: &str| Some("x".repeat(1_000));
    let xml = format!("<hazelcast><group><name>{}</name></group></hazelcast>", "${a}".repeat(200));
    let parsed = Hazelcast::parse("x.xml", xml.as_bytes(), &Variables::new(&lookup));
    assert!(matches!(
        parsed,
        Err(ConfigError::LimitExceeded { max: ConfigLimits::TEXT_BYTES, .. })
    ));
}

#[test]
fn notes_are_limited_and_report_the_omitted_count() {
    let xml = format!("<hazelcast>{}</hazelcast>", "<map/>".repeat(1_000));
    let (_, notes) =
        Hazelcast::parse("x.xml", xml.as_bytes(), &Variables::none()).expect("accepted");
    assert_eq!(notes.len(), ConfigLimits::NOTES);
    let last = notes.last().expect("a note");
    assert_eq!(last.message, "745 more notes are not shown");
}

#[test]
fn notes_and_debug_output_never_contain_passwords() {
    let xml = br#"<hazelcast>
        <group><name>a</name><password>hush-1</password></group>
        <network><join><aws enabled="false"><secret-key>hush-2</secret-key></aws></join>
        <ssl enabled="false"><properties><property name="keyStorePassword">hush-3</property></properties></ssl>
        <symmetric-encryption enabled="true"><password>hush-4</password></symmetric-encryption>
        </network></hazelcast>"#;
    let (hazelcast, notes) = Hazelcast::parse("x.xml", xml, &Variables::none()).expect("accepted");
    let shown = notes.iter().map(ToString::to_string).collect::<String>();
    let all = format!("{hazelcast:?} {notes:?} {shown}");
    let (settings, notes) = Settings::new(Some(hazelcast), None).expect("settings");
    assert_eq!(settings.password.as_ref().unwrap().expose(), "hush-1");
    assert!(!format!("{all} {settings:?} {notes:?}").contains("hush-"));
}

#[test]
fn messages_escape_control_characters() {
    let escape = "\u{1b}[31m";
    let xml = format!(
        "<hazelcast><properties><property name='hazelcast.io.{escape}'>1</property></properties><network><port>{escape}</port></network></hazelcast>"
    );
    let error = parse(&xml).expect_err("not a valid port").to_string();
    assert!(!error.contains('\u{1b}'), "{error}");
    let xml = xml.replace(&format!("<port>{escape}"), "<port>");
    let (_, notes) = Hazelcast::parse("x.xml", xml.as_bytes(), &Variables::none()).expect("read");
    let json = "{\"\\u001b\\n\": 1, \"servers\": {\"\\n\": 1}}";
    let error = DatabaseConfig::parse("x.json", json.as_bytes()).expect_err("refused").to_string();
    let shown = notes.iter().map(ToString::to_string).collect::<String>();
    assert!(shown.contains("u{1b}"), "{shown}");
    assert!(!(shown + &error).chars().any(char::is_control), "{error}");
    let name = format!("<hazelcast><a{escape}/></hazelcast>");
    assert!(matches!(parse(&name), Err(ConfigError::Syntax { .. })));
    let name = format!("<hazelcast><group><name>a{escape}</name></group></hazelcast>");
    assert!(matches!(parse(&name), Err(ConfigError::Value { .. })));
}

#[test]
fn whitespace_between_elements_does_not_count_as_text() {
    let indent = " ".repeat(ConfigLimits::TEXT_BYTES / 2);
    let map = format!("\n{indent}<map/>");
    let xml =
        format!("<hazelcast>{}<group><name> &amp; &lt; </name></group></hazelcast>", map.repeat(9));
    assert_eq!(parse(&xml).expect("accepted").group.name, "& <");
}
