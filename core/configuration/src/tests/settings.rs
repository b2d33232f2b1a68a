//! The SQL settings of a database, and values that this release cannot read.

use super::*;
use quorate_raft::version::ClusterVersion;

fn rules_with(change: impl FnOnce(&mut SqlSettings)) -> DatabaseRules {
    let mut rules = DatabaseRules::default();
    SqlSettings::edit(&mut rules.settings, change);
    rules
}

#[test]
fn feed_has_a_new_version_only_when_its_own_settings_change() {
    let version = |config: &Configuration| {
        DatabaseRecord::of(&config.databases["demo"]).map(|record| record.feed_version)
    };
    let quota = rules_with(|it| it.max_megabytes = Some(5));
    let feed = rules_with(|it| it.change_feed = Some(FeedSettings::default()));
    let mut both = feed.clone();
    SqlSettings::edit(&mut both.settings, |it| it.max_megabytes = Some(5));

    let off = after(&cluster(&["a"]), &create(&quota));
    assert_eq!(version(&off), None);
    let on = after(&off, &configure(&feed));
    assert_eq!(version(&on), Some(on.version));
    let limited = after(&on, &configure(&both));
    assert_eq!(version(&limited), Some(on.version));
    assert_unchanged(&limited, &configure(&both));
    let off_again = after(&limited, &configure(&quota));
    assert_eq!(version(&off_again), Some(off_again.version));

    let created = after(&cluster(&["a"]), &create(&feed));
    assert_eq!(version(&created), Some(created.version));
}

#[test]
fn unreadable_values_never_enter_a_configuration() {
    let (config, unknown) = (cluster(&["a"]), || HostValue::new(&u64::MAX));
    let mut rules = DatabaseRules::default();
    rules.settings.host_settings = Some(unknown());
    let (host_command, needs) = (unknown(), ClusterVersion::FIRST);
    for command in
        [create(&rules), ConfigCommand::Host { host_command, needs, is_repeatable: true }]
    {
        assert_eq!(apply(&mut Some(config.clone()), &command), Err(Rejection::Unreadable));
    }
    assert!(QuorateRules.can_read(&config));
    assert!(!QuorateRules.can_read(&Configuration { host_state: Some(unknown()), ..config }));
}
