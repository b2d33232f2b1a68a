//! Tests of address patterns, interfaces, ports and the member list.

use std::net::{IpAddr, SocketAddr};

use proptest::prelude::*;

use super::super::{
    AddressPattern, ConfigLimits, Interfaces, Member, Members, Patterns, Port, PublicAddress,
    parse_outbound_ports,
};

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn socket(text: &str) -> SocketAddr {
    text.parse().expect("a socket address")
}

fn patterns(texts: &[&str]) -> Patterns {
    let parse = |text: &&str| AddressPattern::parse(text).expect("a pattern");
    Patterns(texts.iter().map(parse).collect())
}

fn list(port: Port, entries: &[&str]) -> Members {
    let parse = |text: &&str| Member::parse(text).expect("a member");
    Members {
        list: entries.iter().map(parse).collect(),
        port,
        port_tries: Members::PORT_TRIES,
        interfaces: Interfaces::default(),
    }
}

#[test]
fn patterns_match_expected_addresses() {
    let cases = [
        ("10.3.16.*", "10.3.16.0", true),
        ("10.3.16.*", "10.3.16.255", true),
        ("10.3.16.*", "10.3.17.1", false),
        ("10.3.10.4-18", "10.3.10.4", true),
        ("10.3.10.4-18", "10.3.10.18", true),
        ("10.3.10.4-18", "10.3.10.3", false),
        ("10.3.10.4-18", "10.3.10.19", false),
        ("10.3.*.4-18", "10.3.200.5", true),
        ("*.*.*.*", "1.2.3.4", true),
        ("10.*.1-2.3", "10.200.2.3", true),
        ("127.0.0.1", "::1", false),
        ("fe80:0:0:0:*:*:*:*", "fe80::a:b:c:d", true),
        ("10.3.10.7", "::ffff:10.3.10.7", true),
        ("::ffff:10.3.10.7", "10.3.10.7", true),
        ("10.3.10.*", "fe80::1", false),
        ("fe80:0:0:0:45c5:47ee:fe15:493a-5555", "fe80::45c5:47ee:fe15:5555", true),
        ("fe80:0:0:0:45c5:47ee:fe15:493a-5555", "fe80::45c5:47ee:fe15:5556", false),
        ("fe80::*", "fe80::abcd", true),
        ("fe80::*", "fe80::1:abcd", false),
        ("FE80::1-FF%eth0", "fe80::a0", true),
        ("::1", "::1", true),
        ("::", "::", true),
    ];
    for (pattern, address, expected) in cases {
        let parsed = AddressPattern::parse(pattern).expect(pattern);
        assert_eq!(parsed.matches(ip(address)), expected, "{pattern} {address}");
    }
}

#[test]
fn invalid_patterns_are_rejected() {
    #[rustfmt::skip]
    let wrong = [
        "", "10.3.16", "10.3.16.1.2", "10.3.16.256", "10.3.16.5-4", "10.3.9-4.1", "1.2.3.-",
        "10.3.16.-4", "10.3.16.4-", "10.3.16.+4", "10.3.16.1-2-3", "10.3..1", "a.b.c.d", "fe80:::1",
        "fe80::1::2", "fe80", "1:2:3:4:5:6:7", "1:2:3:4:5:6:7:8:9", "fe80::12345", "fe80::5-4",
        "1:2:3:4:5:6:7::8", "::ffff:10.3.10.300", "fe80::10.3.10.3", "10.3.16.**", " 10.3.16.1",
    ];
    for text in wrong {
        assert_eq!(AddressPattern::parse(text), None, "{text:?}");
    }
}

#[test]
fn empty_trust_list_accepts_all_addresses() {
    assert!(Patterns::default().allows(ip("8.8.8.8")));
    let listed = patterns(&["192.168.1.*", "10.0.0.1-9"]);
    assert!(listed.allows(ip("192.168.1.200")) && listed.allows(ip("10.0.0.9")));
    assert!(!listed.allows(ip("10.0.0.10")) && !listed.allows(ip("::1")));
}

#[test]
fn interfaces_select_listed_addresses_or_fail_with_details() {
    let local = [ip("127.0.0.1"), ip("10.3.16.8"), ip("192.168.7.7")];
    let mut interfaces = Interfaces { enabled: false, patterns: patterns(&["10.3.16.*"]) };
    assert_eq!(interfaces.select(&local).expect("a disabled list allows all addresses"), local);
    interfaces.enabled = true;
    assert_eq!(interfaces.select(&local).expect("one is listed"), [ip("10.3.16.8")]);
    interfaces.patterns = patterns(&["10.9.9.1-7", "fe80::*"]);
    let error = interfaces.select(&local).expect_err("none is listed");
    assert_eq!(
        error.to_string(),
        "no local address (127.0.0.1, 10.3.16.8, 192.168.7.7) matches <interfaces> (10.9.9.1-7, \
         fe80:0:0:0:0:0:0:*); add one of them to the list, or set enabled=\"false\""
    );
}

#[test]
fn port_range_stops_at_65535() {
    let ports = |first, auto_increment, count| {
        Port { first, auto_increment, count }.ports().collect::<Vec<_>>()
    };
    assert_eq!(ports(2434, true, 3), [2434, 2435, 2436]);
    assert_eq!(ports(2434, false, 3), [2434]);
    assert_eq!(ports(65534, true, 100), [65534, 65535]);
}

#[test]
fn outbound_ports_accept_ranges_and_lists() {
    assert_eq!(parse_outbound_ports("33000-35000"), Some(vec![(33000, 35000)]));
    assert_eq!(parse_outbound_ports("37000,37001"), Some(vec![(37000, 37001)]));
    assert_eq!(parse_outbound_ports("9, 5-7; 1-6 20"), Some(vec![(1, 7), (9, 9), (20, 20)]));
    assert_eq!(parse_outbound_ports("*"), Some(vec![]));
    for wrong in ["a", "1-", "-1", "7-6", "65536", "1-2-3", "+5"] {
        assert_eq!(parse_outbound_ports(wrong), None, "{wrong}");
    }
}

#[test]
fn member_parsing_accepts_valid_and_rejects_invalid_entries() {
    #[rustfmt::skip]
    let good = [
        "node-a", "node_b:2434", "a.b.example.org", "a.b.example.org.", "1a", "10.0.0.1",
        "10.0.0.1:1", "10.0.0.*", "10.0.0.0-7:65535", "::1", "fe80::1%eth0", "[::1]", "[::1]:9",
    ];
    for text in good {
        assert!(Member::parse(text).is_some(), "{text}");
    }
    #[rustfmt::skip]
    let wrong = [
        "", ":2434", "a:", "a:0", "a:65536", "a:x", "a:+1", "a b", "-a", "a-", "a..b", "10.0.0",
        "10.0.0.300", "10.0.*.1", "10.0.0-3.1", "10.0.0.9-2", "fe80::1-9", "fe80::*", "[::1",
        "[::1]9", "[::1]:", "[10.0.0.1]:9", "${host}", "a/24", "10.0.0.0/24", "ä",
    ];
    for text in wrong {
        assert_eq!(Member::parse(text), None, "{text}");
    }
    let long = "a".repeat(64);
    assert_eq!(Member::parse(&long), None);
    assert_eq!(Member::parse(&vec!["a".repeat(63); 4].join(".")), None);
}

#[test]
fn entry_without_port_expands_to_three_ports() {
    let expanded = list(Port::default(), &["10.0.0.1", "10.0.0.2:7", "name", "name:8"]).expand();
    let expanded = expanded.expect("within the bound");
    let expected = ["10.0.0.1:2434", "10.0.0.1:2435", "10.0.0.1:2436", "10.0.0.2:7"];
    assert_eq!(expanded.addresses, expected.map(socket));
    let hosts = [("name".to_owned(), vec![2434, 2435, 2436]), ("name".to_owned(), vec![8])];
    assert_eq!(expanded.hosts, hosts);
}

#[test]
fn entry_expands_to_one_port_without_auto_increment() {
    let port = Port { auto_increment: false, ..Port::default() };
    let expanded = list(port, &["10.0.0.1"]).expand().expect("within the bound");
    assert_eq!(expanded.addresses, [socket("10.0.0.1:2434")]);
    let port = Port { count: 2, ..Port::default() };
    let expanded = list(port, &["10.0.0.1"]).expand().expect("within the bound");
    assert_eq!(expanded.addresses.len(), 2);
}

#[test]
fn ranges_and_wildcards_expand_in_order_without_duplicates() {
    let entries = ["192.168.1.0-7:2434", "192.168.1.6-9:2434", "192.168.2.*:1", "[fe80::1]:2"];
    let expanded = list(Port::default(), &entries).expand().expect("within the bound");
    assert_eq!(expanded.addresses.len(), 10 + 256 + 1);
    assert_eq!(expanded.addresses[9], socket("192.168.1.9:2434"));
    assert_eq!(expanded.addresses[10], socket("192.168.2.0:1"));
    assert_eq!(expanded.addresses[265], socket("192.168.2.255:1"));
    assert_eq!(expanded.addresses[266], socket("[fe80::1]:2"));
}

#[test]
fn oversized_list_is_rejected_before_expansion() {
    let wide: Vec<String> = (0..17).map(|n| format!("10.0.{n}.*:1")).collect();
    let wide: Vec<&str> = wide.iter().map(String::as_str).collect();
    assert!(list(Port::default(), &wide[..16]).expand().is_ok());
    let error = list(Port::default(), &wide).expand().expect_err("4352 addresses");
    assert_eq!((error.count, error.max), (17 * 256, ConfigLimits::CANDIDATES));
}

#[tokio::test]
async fn public_address_defaults_to_the_listening_port() {
    let resolve = async |text: &str| {
        let public = PublicAddress::parse(text).expect("an address");
        public.resolve(2437).await.expect("resolved")
    };
    assert_eq!(resolve("127.0.0.9").await, socket("127.0.0.9:2437"));
    assert_eq!(resolve("[::1]:7000").await, socket("[::1]:7000"));
    let named = resolve("localhost:7001").await;
    assert!(named.ip().is_loopback() && named.port() == 7001, "{named}");
    for wrong in ["", "a:0", "10.0.0.*", "10.0.0.256", "a b", "${host}"] {
        assert_eq!(PublicAddress::parse(wrong), None, "{wrong}");
    }
}

proptest! {
    #[test]
    fn parser_never_panics(text in ".{0,60}") {
        let _ = AddressPattern::parse(&text);
    }

    #[test]
    fn pattern_round_trips_through_display(
        parts in prop::array::uniform4((any::<u8>(), any::<u8>())),
        groups in prop::array::uniform8((any::<u16>(), any::<u16>())),
        probe in any::<[u8; 4]>(),
        probe6 in any::<[u16; 8]>(),
    ) {
        let v4 = parts.map(|(a, b)| format!("{}-{}", a.min(b), a.max(b))).join(".");
        let v6 = groups.map(|(a, b)| format!("{:x}-{:x}", a.min(b), a.max(b))).join(":");
        for text in [v4, v6] {
            let pattern = AddressPattern::parse(&text).expect("a pattern");
            let again = AddressPattern::parse(&pattern.to_string()).expect("the displayed pattern parses");
            prop_assert_eq!(&pattern, &again);
            prop_assert_eq!(pattern.matches(IpAddr::from(probe)), again.matches(IpAddr::from(probe)));
            prop_assert_eq!(pattern.matches(IpAddr::from(probe6)), again.matches(IpAddr::from(probe6)));
        }
    }

    #[test]
    fn single_address_matches_and_expands_to_itself(bytes in any::<[u8; 16]>()) {
        let v6 = std::net::Ipv6Addr::from(bytes);
        prop_assume!(v6.to_ipv4_mapped().is_none() && !v6.to_string().contains('.'));
        let v4 = IpAddr::from([bytes[0], bytes[1], bytes[2], bytes[3]]);
        for address in [IpAddr::V6(v6), v4] {
            let pattern = AddressPattern::parse(&address.to_string()).expect("an address");
            prop_assert!(pattern.matches(address));
            prop_assert_eq!(pattern.addresses().collect::<Vec<_>>(), vec![address]);
        }
    }
}
