//! Tests of `hazelcast.xml`: OrientDB's own files, every setting, every default and edge cases.

use std::net::Ipv4Addr;
use std::time::Duration;

use quorate_configuration::AutoRemove;

use super::super::hazelcast::{Hazelcast, Multicast, SymmetricEncryption, TcpIp};
use super::super::{Level, Member, Note, Port, PublicAddress, Variables};

fn read(xml: &str) -> (Hazelcast, Vec<Note>) {
    Hazelcast::parse("x.xml", xml.as_bytes(), &Variables::none()).expect("accepted")
}

fn in_network(inner: &str) -> String {
    format!("<hazelcast><group/><network>{inner}</network></hazelcast>")
}

fn messages(notes: &[Note]) -> Vec<String> {
    notes.iter().map(ToString::to_string).collect()
}

fn members(texts: &[&str]) -> Vec<Member> {
    texts.iter().map(|text| Member::parse(text).expect("a member")).collect()
}

#[test]
fn orientdb_22_default_file_loads_unchanged() {
    let xml = include_str!("../testdata/orientdb-2.2-hazelcast.xml");
    let (config, notes) = read(xml);
    assert_eq!(config.group.name, "orientdb");
    assert_eq!(config.group.password.as_ref().unwrap().expose(), "orientdb");
    assert_eq!(config.network.port, Port { first: 2434, auto_increment: true, count: 100 });
    let multicast = &config.network.join.multicast;
    assert!(multicast.enabled);
    assert_eq!((multicast.group, multicast.port), (Ipv4Addr::new(235, 1, 1, 1), 2434));
    assert!(!config.network.join.tcp_ip.enabled);
    assert!(!config.network.encryption.enabled);
    assert_eq!(config.properties.wait_before_join.as_ref().map(|setting| setting.value), Some(5));
    assert_eq!(config.properties.heartbeat_interval.as_ref().map(|setting| setting.value), Some(5));
    assert_eq!(config.properties.max_no_heartbeat.as_ref().map(|setting| setting.value), Some(30));
    assert_eq!(
        config.properties.merge_next_run_delay.as_ref().map(|setting| setting.value),
        Some(15)
    );
    assert!(notes.iter().all(|note| note.level == Level::Info), "{notes:#?}");
    let path = "hazelcast/properties/property[hazelcast.rest.enabled]";
    assert!(messages(&notes).contains(&format!("x.xml:15: {path}: ignored: not used by Quorate")));
    let executor = "x.xml:35: hazelcast/executor-service: ignored: not used by Quorate";
    assert_eq!(messages(&notes).last().map(String::as_str), Some(executor));
}

#[test]
fn orientdb_3_default_file_loads_unchanged() {
    let (config, notes) = read(include_str!("../testdata/orientdb-3.x-hazelcast.xml"));
    assert!(config.network.join.multicast.enabled);
    assert!(config.network.join.providers.is_empty());
    let disabled = "x.xml:17: hazelcast/network/join/kubernetes: ignored: not enabled";
    assert!(messages(&notes).contains(&disabled.to_owned()), "{notes:#?}");
}

#[test]
fn examples_from_the_manual_load_unchanged() {
    let (config, notes) = read(include_str!("../testdata/orientdb-manual-hazelcast.xml"));
    let join = &config.network.join;
    assert!(join.multicast.enabled && !join.tcp_ip.enabled);
    assert_eq!(join.tcp_ip.members, members(&["127.0.0.1"]));
    assert!(join.providers.is_empty());
    assert_eq!(config.network.encryption, SymmetricEncryption::default());
    assert!(config.network.outbound_ports.is_empty());
    assert!(notes.iter().all(|note| note.level == Level::Info), "{notes:#?}");
}

#[test]
fn all_settings_are_parsed_with_a_namespace_prefix() {
    let (config, notes) = read(include_str!("../testdata/full-hazelcast.xml"));
    assert_eq!(config.group.name, "shop");
    assert_eq!(config.group.password.as_ref().unwrap().expose(), "<p&w>");
    let network = &config.network;
    assert_eq!(network.port, Port { first: 7000, auto_increment: false, count: 20 });
    assert_eq!(network.outbound_ports, [(33000, 35000), (37000, 37002), (38000, 38002)]);
    assert!(!network.reuse_address);
    let public = PublicAddress { host: "db.example.org".to_owned(), port: Some(7777) };
    assert_eq!(network.public_address, Some(public));
    assert!(network.interfaces.enabled);
    assert_eq!(network.interfaces.patterns.0.len(), 3);
    let multicast = &network.join.multicast;
    assert!(!multicast.enabled && multicast.loopback);
    assert_eq!((multicast.group, multicast.port), (Ipv4Addr::new(224, 5, 6, 7), 5555));
    assert_eq!(multicast.time_to_live, 7);
    assert_eq!(multicast.timeout, Some(Duration::from_secs(9)));
    assert_eq!(multicast.trusted.0.len(), 2);
    let tcp_ip = &network.join.tcp_ip;
    assert!(tcp_ip.enabled);
    assert_eq!(tcp_ip.connection_timeout, Duration::from_secs(11));
    let listed = "seed.example.org:7001 node-a node_b:7002 10.3.16.8 192.168.1.0-7:2434 192.168.2.* [fe80::1]:7003";
    assert_eq!(tcp_ip.members, members(&listed.split(' ').collect::<Vec<_>>()));
    assert!(network.join.providers.is_empty());
    let encryption = &network.encryption;
    assert!(encryption.enabled);
    assert_eq!((encryption.algorithm.as_str(), encryption.salt.as_str()), ("Blowfish", "sea"));
    assert_eq!(encryption.password.expose(), "passphrase");
    assert_eq!(encryption.iteration_count, 4096);
    let p = &config.properties;
    let values = [
        &p.wait_before_join,
        &p.max_wait_before_join,
        &p.max_join,
        &p.heartbeat_interval,
        &p.max_no_heartbeat,
        &p.merge_first_run_delay,
        &p.merge_next_run_delay,
        &p.initial_min_cluster_size,
        &p.tcp_join_port_try_count,
    ];
    let values = values.map(|setting| setting.as_ref().map(|setting| setting.value));
    assert_eq!(values, [3, 21, 301, 10, 60, 31, 32, 3, 2].map(Some));
    assert_eq!(p.auto_remove.as_ref().map(|setting| setting.value), Some(AutoRemove::Never));
    assert!(!messages(&notes).concat().contains("not used by Quorate"), "{notes:#?}");
}

#[test]
fn empty_file_uses_defaults_and_multicast() {
    let (config, notes) = read("<hazelcast/>");
    assert_eq!(config.group.name, "quorate");
    assert_eq!(config.network.port, Port { first: 2434, auto_increment: true, count: 100 });
    assert!(config.network.outbound_ports.is_empty());
    assert!(config.network.reuse_address);
    assert_eq!(config.network.public_address, None);
    assert!(!config.network.interfaces.enabled);
    let multicast = Multicast::default();
    let group = Ipv4Addr::new(235, 1, 1, 1);
    let expected = Multicast { enabled: true, group, port: 2434, ..multicast.clone() };
    assert_eq!(config.network.join.multicast, expected);
    assert_eq!((multicast.group, multicast.port), (Ipv4Addr::new(224, 2, 2, 3), 54327));
    assert_eq!((multicast.time_to_live, multicast.loopback), (32, false));
    let tcp_ip = TcpIp::default();
    assert_eq!(config.network.join.tcp_ip, tcp_ip);
    assert_eq!(tcp_ip.connection_timeout, Duration::from_secs(5));
    let encryption = &config.network.encryption;
    assert_eq!((encryption.enabled, encryption.iteration_count), (false, 19));
    assert!(notes.iter().all(|note| note.level == Level::Info), "{notes:#?}");
}

#[test]
fn empty_block_without_the_enabled_attribute_is_disabled() {
    let inner = "<join><tcp-ip/><aws/></join><interfaces/><symmetric-encryption/>";
    let (config, _) = read(&in_network(inner));
    let network = &config.network;
    assert!(network.join.providers.is_empty() && !network.join.tcp_ip.enabled);
    assert!(!network.interfaces.enabled && !network.encryption.enabled);
}

#[test]
fn element_names_ignore_prefix_and_case() {
    let xml = "<a:Hazelcast xmlns:a='x'><b:GROUP xmlns:b='y'><Name>shop</Name></b:GROUP>\
               </a:Hazelcast>";
    assert_eq!(read(xml).0.group.name, "shop");
}

#[test]
fn text_may_contain_comments_cdata_and_entities() {
    let xml = "<hazelcast><group><name>a<!-- x -->b&amp;&#x41;<![CDATA[<c>]]></name></group>\
               </hazelcast>";
    assert_eq!(read(xml).0.group.name, "ab&A<c>");
}

#[test]
fn variables_expand_once() {
    let xml = "<hazelcast>\n<group><name>${name}</name></group>\n<network>\n\
               <port auto-increment=\"${auto}\">24${port}</port>\n\
               <join><multicast enabled=\"true\"/></join></network></hazelcast>";
    let lookup = |name: &str| match name {
        "name" => Some("${port}".to_owned()),
        "auto" => Some("false".to_owned()),
        "port" => Some("34".to_owned()),
        _ => None,
    };
    let (config, notes) =
        Hazelcast::parse("x.xml", xml.as_bytes(), &Variables::new(&lookup)).expect("accepted");
    assert_eq!(config.group.name, "${port}");
    assert_eq!(config.network.port, Port { first: 2434, auto_increment: false, count: 100 });
    assert!(notes.is_empty(), "{notes:#?}");
}

#[test]
fn unterminated_variable_is_kept_with_a_warning() {
    let (config, notes) = read("<hazelcast><group><name>a${b</name></group><network/></hazelcast>");
    assert_eq!(config.group.name, "a${b");
    assert_eq!(notes[0].level, Level::Warning);
}

#[test]
fn legacy_time_to_live_element_is_accepted() {
    let inner = "<join><multicast enabled='true'>\
                 <multicast-time-to-live-seconds>9</multicast-time-to-live-seconds>\
                 </multicast></join>";
    assert_eq!(read(&in_network(inner)).0.network.join.multicast.time_to_live, 9);
}

#[test]
fn property_may_be_written_as_an_element() {
    let xml = "<hazelcast><properties>\
               <hazelcast.max.no.heartbeat.seconds>40</hazelcast.max.no.heartbeat.seconds>\
               </properties></hazelcast>";
    let limit = read(xml).0.properties.max_no_heartbeat;
    assert_eq!(limit.map(|setting| setting.value), Some(40));
}

#[test]
fn invalid_value_in_disabled_block_is_a_warning() {
    let inner = "<join><multicast enabled='true'/>\n<tcp-ip enabled='false'>\n\
                 <member>not a.host.300</member></tcp-ip></join>";
    let (config, notes) = read(&in_network(inner));
    assert!(config.network.join.multicast.enabled);
    let warning = notes.iter().find(|note| note.level == Level::Warning).expect("a warning");
    assert_eq!(warning.location.line, 3);
    let expected = "invalid value \"a.host.300\" in a disabled block";
    assert!(warning.message.starts_with(expected), "{warning}");
}

#[test]
fn settings_that_would_have_no_effect_are_refused() {
    let password = |text: &str| format!("<group><password>{text}</password></group>");
    let network = |inner: &str| format!("<network>{inner}</network>");
    let join = |inner: &str| network(&format!("<join>{inner}</join>"));
    let property = |name: &str| format!("<property name='hazelcast.{name}'>9</property>");
    let properties = |inner: &str| format!("<properties>{inner}</properties>");
    let interface = "<interface>10.0.0.*</interface>";
    for (content, expected) in [
        (password("${group.password}"), "group/password: ${group.password} is undefined"),
        (password("$ENC{c2FsdA==:531:aHVzaA==}"), "group/password: encrypted values"),
        (password(""), "group/password: invalid value"),
        ("<group><pasword>a</pasword></group>".into(), "group/pasword: unsupported element"),
        ("<advanced-network enabled='true'/>".into(), "advanced-network: unsupported element"),
        ("<import resource='a.xml'/>".into(), "import: unsupported element"),
        ("<security enabled='true'/>".into(), "security: unsupported element"),
        ("<cluster-name>a</cluster-name><group><name>b</name></group>".into(), "name: differs"),
        (network("<ssl enabled='true'/>"), "ssl: unsupported element"),
        (network("<port>1</port><port>2</port>"), "port: duplicate of"),
        (network(&format!("<interfaces>{interface}</interfaces>")), "attribute \"enabled\""),
        (network("<interfaces enable='true'/>"), "@enable: unsupported attribute"),
        (join("<tcpip enabled='true'/>"), "tcpip: unsupported element"),
        (join("<multicast enabled='false'/><multicast enabled='true'/>"), "duplicate of"),
        (join("<aws enabled='true'><tagkey>a</tagkey></aws>"), "not a supported setting"),
        (join("<tcp-ip enabled='true'><required-member>a</required-member></tcp-ip>"), "--expect"),
        (properties(&property("socket.bind.any")), "unsupported property"),
        (properties(&property("initial.min.clustersize")), "unsupported property"),
        (properties(&property("max.join.seconds").repeat(2)), "duplicate of"),
    ] {
        let xml = format!("<hazelcast>{content}</hazelcast>");
        let error = Hazelcast::parse("x.xml", xml.as_bytes(), &Variables::none()).expect_err(&xml);
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn disabled_blocks_may_hold_anything() {
    let xml = "<hazelcast><advanced-network enabled='false'><join>${a}</join></advanced-network>\
               <network><join><tcp-ip enabled='false'><x>$ENC{b}</x></tcp-ip></join></network>\
               </hazelcast>";
    let (config, notes) = read(xml);
    assert_eq!(config, read("<hazelcast/>").0);
    assert_eq!(messages(&notes).concat().matches("ignored: not enabled").count(), 2, "{notes:#?}");
}

#[test]
fn repeatable_elements_may_repeat() {
    let xml = "<hazelcast><map/><map/><queue/><queue/><executor-service/><executor-service/>\
               <semaphore/><semaphore/></hazelcast>";
    assert_eq!(read(xml).0, read("<hazelcast/>").0);
}

#[test]
fn member_lists_are_merged_and_deduplicated() {
    let inner = "<join><tcp-ip enabled='yes'><member>a</member><members>b, a;c:2434\n d</members>\
                 <member-list><member>e</member></member-list><interface>b</interface>\
                 <required-member></required-member></tcp-ip></join>";
    let tcp_ip = read(&in_network(inner)).0.network.join.tcp_ip;
    assert_eq!(tcp_ip.members, members(&["a", "b", "c:2434", "d", "e"]));
}

#[test]
fn wildcard_outbound_port_removes_the_restriction() {
    for text in ["0", "*", "33000-35000, *"] {
        let inner =
            format!("<outbound-ports><ports>1-9</ports><ports>{text}</ports></outbound-ports>");
        assert!(read(&in_network(&inner)).0.network.outbound_ports.is_empty(), "{text}");
    }
}

#[test]
fn byte_order_mark_does_not_affect_line_numbers() {
    let xml = "\u{feff}<hazelcast>\r\n<network>\r\n<port>x</port></network></hazelcast>";
    let error = Hazelcast::parse("x.xml", xml.as_bytes(), &Variables::none()).expect_err("refused");
    assert!(error.to_string().starts_with("x.xml:3: hazelcast/network/port: "), "{error}");
}

#[test]
fn other_encoding_is_rejected_only_for_non_ascii_text() {
    let xml = |name: &str| {
        format!(
            "<?xml version='1.0' encoding='ISO-8859-1'?><hazelcast><group><name>{name}</name>\
             </group></hazelcast>"
        )
    };
    assert_eq!(read(&xml("cafe")).0.group.name, "cafe");
    let text = xml("café");
    assert!(Hazelcast::parse("x.xml", text.as_bytes(), &Variables::none()).is_err());
}

#[test]
fn utf16_file_is_read_like_a_utf8_file() {
    let xml = "\u{feff}<?xml version='1.0' encoding='UTF-16'?>\r\n\
               <hazelcast><group><name>café</name></group></hazelcast>";
    let bytes = Vec::from_iter(xml.encode_utf16().flat_map(u16::to_le_bytes));
    assert_eq!(Hazelcast::parse("x.xml", &bytes, &Variables::none()).unwrap().0.group.name, "café");
}

#[test]
fn cluster_name_sets_the_group() {
    let read_with = |group: &str| {
        read(&format!("<hazelcast><cluster-name>shop</cluster-name>{group}</hazelcast>"))
    };
    assert_eq!(read_with("").0.group.name, "shop");
    let group = read_with("<group><password>p</password></group>").0.group;
    assert_eq!((group.name.as_str(), group.password.as_ref().unwrap().expose()), ("shop", "p"));
}

#[test]
fn encryption_with_default_password_is_a_warning() {
    for inner in ["", "<password/>", "<password>thepass</password>"] {
        let block = format!(
            "<join><multicast enabled='on'/></join>\
             <symmetric-encryption enabled='true'>{inner}</symmetric-encryption>"
        );
        let (config, notes) = read(&in_network(&block));
        assert!(config.network.encryption.enabled);
        assert!(notes.iter().any(|note| note.level == Level::Warning), "{inner}: {notes:#?}");
    }
}

#[test]
fn duplicate_unique_element_is_an_error() {
    #[rustfmt::skip]
    let unique = [
        "group", "network", "properties", "instance-name", "license-key", "management-center",
        "partition-group", "listeners", "serialization", "services", "security",
        "member-attributes", "native-memory", "lite-member",
    ];
    for name in unique {
        let xml = format!("<hazelcast><{name}/>\n<map/>\n<{name}/></hazelcast>");
        let error = Hazelcast::parse("x.xml", xml.as_bytes(), &Variables::none());
        let expected = format!(
            "x.xml:3: hazelcast/{name}: duplicate of the entry on line 1; remove one of them"
        );
        assert_eq!(error.expect_err(name).to_string(), expected);
    }
}
