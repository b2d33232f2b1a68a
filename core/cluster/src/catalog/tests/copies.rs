//! Copy status transitions and who may make them.

use super::*;

use CopyStatus::{Backup, NotAvailable, Offline, Online, Synchronizing};

const ALL: [CopyStatus; 5] = [NotAvailable, Synchronizing, Online, Backup, Offline];

fn demo() -> Configuration {
    after(&cluster(&["a", "b", "c"]), &create(&DatabaseRules::default()))
}

fn status(config: &Configuration, number: u128) -> CopyStatus {
    shard(config, "main").shard.copies[&node(number)]
}

fn offline(config: &Configuration, number: u128, offline: bool) -> ConfigCommand {
    let log = shard(config, "main").shard.log;
    ConfigCommand::SetOffline { log, node: node(number), offline }
}

#[test]
fn only_listed_status_transitions_are_allowed() {
    let legal: Vec<(CopyStatus, CopyStatus)> = ALL
        .into_iter()
        .flat_map(|from| ALL.into_iter().map(move |to| (from, to)))
        .filter(|(from, to)| from.may_become(*to))
        .collect();
    let expected = [
        (NotAvailable, Synchronizing),
        (NotAvailable, Online),
        (Synchronizing, NotAvailable),
        (Synchronizing, Online),
        (Online, NotAvailable),
        (Online, Synchronizing),
        (Online, Backup),
        (Backup, NotAvailable),
        (Backup, Online),
    ];
    assert_eq!(legal, expected);
}

#[test]
fn leader_brings_a_copy_online_and_invalid_transitions_are_rejected() {
    let config = after(&demo(), &join(4, "d"));
    assert_eq!(status(&config, 4), NotAvailable);
    let refused = refused(&config, &set_copy(&config, "main", 4, Backup));
    let expected = Rejection::InvalidCopyTransition {
        server: "d".to_owned(),
        database: "demo".to_owned(),
        shard: "main".to_owned(),
        from: NotAvailable,
        to: Backup,
    };
    assert_eq!(refused, expected);
    let message = "the copy of 'main' of 'demo' on 'd' is NOT_AVAILABLE and cannot become BACKUP";
    assert_eq!(refused.to_string(), message);
    let config = after(&config, &set_copy(&config, "main", 4, Synchronizing));
    let config = after(&config, &set_copy(&config, "main", 4, Online));
    assert_eq!(status(&config, 4), Online);
    assert_eq!(config.version, shard(&config, "main").shard.revised);
    assert_unchanged(&config, &set_copy(&config, "main", 4, Online));
}

#[test]
fn online_request_from_before_the_server_went_away_is_rejected() {
    let config = after(&demo(), &join(4, "d"));
    let grant = set_copy(&config, "main", 4, Online);
    let returned = after(&after(&config, &set_copy(&config, "main", 4, Synchronizing)), &away(4));
    let returned = after(&returned, &online(4));
    assert_eq!(status(&returned, 4), NotAvailable);
    let refused = refused(&returned, &grant);
    assert!(matches!(refused, Rejection::StaleCopyStatus { .. }), "{refused}");
    assert_eq!(status(&caught_up(&returned, "main"), 4), Online, "a new request succeeds");
}

#[test]
fn copy_on_an_away_server_cannot_come_online() {
    let config = after(&demo(), &away(2));
    let expected = Rejection::ServerAway { server: "b".to_owned() };
    assert_eq!(refused(&config, &set_copy(&config, "main", 2, Online)), expected);
    let returned = after(&config, &online(2));
    assert_eq!(status(&returned, 2), NotAvailable, "only the leader brings a copy online");
}

#[test]
fn only_an_operator_changes_offline_and_it_survives_restarts() {
    let config = after(&demo(), &offline(&demo(), 2, true));
    assert_eq!(status(&config, 2), Offline);
    for to in [NotAvailable, Synchronizing, Online, Backup] {
        let command = set_copy(&config, "main", 2, to);
        assert!(matches!(refused(&config, &command), Rejection::InvalidCopyTransition { .. }));
    }
    let returned = after(&after(&config, &away(2)), &online(2));
    assert_eq!(status(&returned, 2), Offline);
    let reenabled = after(&returned, &offline(&returned, 2, false));
    assert_eq!(status(&reenabled, 2), NotAvailable);
    assert_unchanged(&reenabled, &offline(&reenabled, 2, false));
    let to_offline = set_copy(&demo(), "main", 1, Offline);
    assert!(matches!(refused(&demo(), &to_offline), Rejection::InvalidCopyTransition { .. }));
}

#[test]
fn last_online_master_copy_is_detected() {
    let is_last =
        |config: &Configuration, number| shard(config, "main").is_last_online_master(node(number));
    let mut config = caught_up(&demo(), "main");
    for number in [1, 2] {
        assert!(!is_last(&config, number), "others are online");
        config = after(&config, &offline(&config, number, true));
        assert!(!is_last(&config, number), "the copy itself is offline");
    }
    assert!(is_last(&config, 3));
    let replica = after(&caught_up(&demo(), "main"), &role(3, Role::Replica));
    let alone = after(&replica, &offline(&replica, 1, true));
    assert!(is_last(&alone, 2), "a replica cannot own");
}

#[test]
fn operator_cannot_remove_the_only_copy_with_data() {
    let remove = |number| {
        let change = OperatorChange::Remove;
        ConfigCommand::Operator { node: node(number), name: None, change }
    };
    let is_rejected = |config: &Configuration, command: &ConfigCommand| {
        matches!(config.check_last_copy(command), Err(Rejection::LastCopy { .. }))
    };
    let config = caught_up(&demo(), "main");
    let config = after(&config, &log_initialized(&config, "main", &[1]));
    let config = after(&config, &offline(&config, 1, true));
    assert!(!is_rejected(&config, &remove(1)), "two other servers have a copy");
    // Both other copies fail.
    let config = after(&config, &set_copy(&config, "main", 2, NotAvailable));
    assert!(is_rejected(&config, &offline(&config, 3, true)));
    let config = after(&config, &set_copy(&config, "main", 3, NotAvailable));
    assert!(is_rejected(&config, &remove(1)));
    assert!(!is_rejected(&config, &remove(2)));
    assert!(!is_rejected(&config, &offline(&config, 1, false)));
    // A copy whose server is stopping or has just returned is not recorded as complete.
    let reenabled = after(&config, &offline(&config, 1, false));
    assert!(is_rejected(&after(&reenabled, &away(1)), &remove(1)));
}

#[test]
fn unknown_copy_and_unknown_log_are_rejected() {
    let config = after(&demo(), &join(4, "d"));
    let stranger = ConfigCommand::SetCopies(vec![CopyUpdate {
        log: shard(&config, "main").shard.log,
        node: node(9),
        status: Online,
        observed_version: config.version,
    }]);
    assert!(matches!(refused(&config, &stranger), Rejection::NoCopy { .. }));
    let log = crate::ids::LogId(77);
    let unknown = ConfigCommand::SetOffline { log, node: node(1), offline: true };
    assert_eq!(refused(&config, &unknown), Rejection::UnknownLog { log });
}
