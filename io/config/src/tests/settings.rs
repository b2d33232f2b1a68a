//! Tests of how the two files are merged into `Settings`.

use std::net::Ipv4Addr;
use std::time::Duration;

use quorate_cluster::Timings;
use quorate_configuration::{AutoRemove, Defaults};

use super::super::{DatabaseConfig, Hazelcast, Level, Note, Settings, Variables};

fn settings_from_xml(xml: &str) -> (Settings, Vec<Note>) {
    let config = Hazelcast::parse("x.xml", xml.as_bytes(), &Variables::none()).expect("accepted").0;
    Settings::new(Some(config), None).expect("settings")
}

/// Loads a file that contains only these properties. Names omit the `hazelcast.` prefix.
fn with_properties(properties: &[(&str, u32)]) -> (Settings, Vec<Note>) {
    let elements: String = properties
        .iter()
        .map(|(name, value)| format!("\n<property name='hazelcast.{name}'>{value}</property>"))
        .collect();
    settings_from_xml(&format!("<hazelcast><properties>{elements}</properties></hazelcast>"))
}

const INTERVAL: &str = "heartbeat.interval.seconds";
const LIMIT: &str = "max.no.heartbeat.seconds";
const WAIT: &str = "wait.seconds.before.join";
const MAX_WAIT: &str = "max.wait.seconds.before.join";

fn warnings(notes: &[Note]) -> usize {
    notes.iter().filter(|note| note.level == Level::Warning).count()
}

#[test]
fn defaults_are_quorate_timings_and_orientdb_network() {
    let (settings, notes) = Settings::new(None, None).expect("settings");
    assert_eq!(settings.timings, Timings::default());
    assert_eq!(settings.group, "quorate");
    assert_eq!(settings.password, None);
    assert_eq!(settings.port.first, 2434);
    let multicast = settings.multicast.expect("on");
    assert_eq!((multicast.group, multicast.port), (Ipv4Addr::new(235, 1, 1, 1), 2434));
    assert_eq!((multicast.time_to_live, multicast.loopback), (32, false));
    assert!(settings.members.is_none() && settings.encryption.is_none());
    assert_eq!(settings.defaults, Defaults::default());
    assert!(notes.is_empty());
}

#[test]
fn orientdb_default_file_keeps_fast_elections() {
    let (settings, notes) =
        settings_from_xml(include_str!("../testdata/orientdb-2.2-hazelcast.xml"));
    let expected = Timings {
        max_no_heartbeat: Duration::from_secs(30),
        bootstrap_wait: Duration::from_secs(5),
        defer_wait: Duration::from_secs(6),
        ..Timings::default()
    };
    assert_eq!(settings.timings, expected);
    assert_eq!(warnings(&notes), 0, "{notes:#?}");
}

#[test]
fn all_file_values_reach_the_settings() {
    let (settings, _) = settings_from_xml(include_str!("../testdata/full-hazelcast.xml"));
    assert_eq!(
        (settings.group.as_str(), settings.password.as_ref().unwrap().expose()),
        ("shop", "<p&w>")
    );
    assert!(settings.multicast.is_none());
    let members = settings.members.expect("on");
    assert_eq!((members.list.len(), members.port_tries), (7, 2));
    let encryption = settings.encryption.expect("on");
    assert_eq!((encryption.algorithm.as_str(), encryption.salt.as_str()), ("Blowfish", "sea"));
    assert_eq!(encryption.iteration_count, 4096);
    assert_eq!(settings.connect_timeout, Duration::from_secs(11));
    assert_eq!(settings.defaults.expect, 3);
    assert_eq!(settings.defaults.auto_remove, AutoRemove::Never);
    assert_eq!(settings.timings.heartbeat, Duration::from_millis(200));
    assert_eq!(settings.timings.max_no_heartbeat, Duration::from_secs(60));
    assert_eq!(settings.timings.bootstrap_wait, Duration::from_secs(3));
}

#[test]
fn election_timeout_scales_with_the_heartbeat() {
    for (interval, heartbeat_ms) in [(1, 100), (5, 100), (10, 200), (50, 1_000), (3_600, 1_000)] {
        let (settings, _) = with_properties(&[(INTERVAL, interval), (LIMIT, interval * 6)]);
        let timings = settings.timings;
        assert_eq!(timings.heartbeat, Duration::from_millis(heartbeat_ms), "{interval}");
        assert_eq!(timings.election_min, timings.heartbeat * 3);
        assert_eq!(timings.election_max, timings.heartbeat * 6);
        assert!(timings.heartbeat <= Duration::from_secs(u64::from(interval)));
    }
}

#[test]
fn timeout_below_three_intervals_is_kept_with_a_warning() {
    let (settings, notes) = with_properties(&[(INTERVAL, 5), (LIMIT, 14)]);
    assert_eq!(settings.timings.max_no_heartbeat, Duration::from_secs(14));
    let messages: Vec<String> = notes.iter().map(ToString::to_string).collect();
    let expected = "x.xml:3: hazelcast/properties/property[hazelcast.max.no.heartbeat.seconds]: shorter than \
         three heartbeat intervals, so a brief pause may remove healthy servers; use 15 or more";
    assert!(messages.contains(&expected.to_owned()), "{messages:#?}");
    assert_eq!(warnings(&with_properties(&[(INTERVAL, 5), (LIMIT, 15)]).1), 0);
}

#[test]
fn heartbeat_timeout_near_the_election_timeout_is_a_warning() {
    assert_eq!(warnings(&with_properties(&[(LIMIT, 1)]).1), 1);
    assert_eq!(warnings(&with_properties(&[(LIMIT, 2)]).1), 0);
}

#[test]
fn heartbeat_timeout_defaults_to_six_intervals() {
    let limit = |interval| with_properties(&[(INTERVAL, interval)]).0.timings.max_no_heartbeat;
    assert_eq!(limit(5), Duration::from_secs(30));
    assert_eq!(limit(20), Duration::from_secs(120));
    assert_eq!(limit(1), Duration::from_secs(6));
}

#[test]
fn zero_wait_is_raised_to_two_announcement_intervals() {
    let (settings, notes) = with_properties(&[(WAIT, 0)]);
    assert_eq!(settings.timings.bootstrap_wait, settings.timings.announce_seeking * 2);
    assert_eq!(warnings(&notes), 1);
}

#[test]
fn defer_wait_exceeds_the_bootstrap_wait() {
    let (settings, _) = with_properties(&[(WAIT, 7)]);
    assert_eq!(settings.timings.bootstrap_wait, Duration::from_secs(7));
    assert!(settings.timings.defer_wait > settings.timings.bootstrap_wait);
}

#[test]
fn max_wait_limits_the_sum_of_both_waits() {
    let (settings, notes) = with_properties(&[(WAIT, 5), (MAX_WAIT, 8)]);
    assert_eq!(settings.timings.bootstrap_wait, Duration::from_secs(5));
    assert_eq!(settings.timings.defer_wait, Duration::from_secs(3));
    assert_eq!(warnings(&notes), 0);
    let (settings, notes) = with_properties(&[(WAIT, 5), (MAX_WAIT, 2)]);
    assert_eq!(settings.timings.bootstrap_wait, Duration::from_secs(5));
    assert_eq!(warnings(&notes), 1);
}

#[test]
fn multicast_timeout_applies_without_the_wait_property() {
    let xml = |enabled: bool, properties: &str| {
        format!(
            "<hazelcast><network><join><multicast enabled='{enabled}'>\
             <multicast-timeout-seconds>4</multicast-timeout-seconds></multicast></join></network>\
             <properties>{properties}</properties></hazelcast>"
        )
    };
    let wait_of = |xml: &str| settings_from_xml(xml).0.timings.bootstrap_wait;
    assert_eq!(wait_of(&xml(true, "")), Duration::from_secs(4));
    assert_eq!(wait_of(&xml(false, "")), Timings::default().bootstrap_wait);
    let wait = "<property name='hazelcast.wait.seconds.before.join'>6</property>";
    assert_eq!(wait_of(&xml(true, wait)), Duration::from_secs(6));
}

#[test]
fn json_auto_remove_overrides_the_property_with_a_warning() {
    let xml = b"<hazelcast><properties>\
        <property name='distributed.autoRemoveOfflineServers'>100</property></properties>\
        </hazelcast>";
    let hazelcast = Hazelcast::parse("x.xml", xml, &Variables::none()).expect("accepted").0;
    let (settings, notes) = Settings::new(Some(hazelcast.clone()), None).expect("settings");
    assert_eq!(settings.defaults.auto_remove, AutoRemove::AfterMs(100));
    assert_eq!(warnings(&notes), 0);
    let json = DatabaseConfig::parse("x.json", br#"{"autoRemoveOfflineServers": -1}"#);
    let json = json.expect("accepted").0;
    let (settings, notes) = Settings::new(Some(hazelcast), Some(json)).expect("settings");
    assert_eq!(settings.defaults.auto_remove, AutoRemove::Never);
    assert_eq!(warnings(&notes), 1);
}
