//! Random changes to Quorate's part of the configuration: their invariants, and the results that
//! earlier releases have derived from them. If this release derived others, the servers of a
//! cluster would diverge during an upgrade.

use std::path::PathBuf;

use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

use super::*;
use quorate_raft::version::ClusterVersion;

/// A configuration, and commands with the checksum that each leads to.
type Log = (Configuration, Vec<(ConfigCommand, u32)>);

/// The limits that the rules enforce. The logs are too short to reach them.
const LIMITS: &[usize] = &[
    HostState::USERS_MAX,
    FeedSettings::TABLES_MAX,
    Grants::PATTERNS_MAX,
    BackupRecipients::KEYS_MAX,
    BackupRecipients::KEY_BYTES_MAX,
    SignedTokens::KEYS_MAX,
    SignedTokens::REVOCATIONS_MAX,
    PasswordHash::BYTES_MAX,
    User::TOKENS_MAX,
    AllowedOrigins::COUNT_MAX,
    AllowedOrigins::BYTES_MAX,
];

/// A change to a user. Tokens are identified by number.
#[derive(Clone, Debug)]
enum UserAction {
    Add(UserRole, bool),
    Drop,
    Role(UserRole),
    Password(bool),
    AddToken(u8),
    DropToken(u8),
}

fn any_user_action() -> impl Strategy<Value = UserAction> {
    let role = prop_oneof![
        2 => Just(UserRole::Admin),
        1 => Just(UserRole::Writer),
        1 => Just(UserRole::Reader),
    ];
    prop_oneof![
        3 => (role.clone(), any::<bool>()).prop_map(|(role, known)| UserAction::Add(role, known)),
        2 => Just(UserAction::Drop),
        2 => role.prop_map(UserAction::Role),
        1 => any::<bool>().prop_map(UserAction::Password),
        2 => (0_u8..3).prop_map(UserAction::AddToken),
        1 => (0_u8..3).prop_map(UserAction::DropToken),
    ]
}

fn user_change(action: &UserAction) -> UserChange {
    let password = |is_set: bool| is_set.then(|| PasswordHash("$argon2id$v=19$x".to_owned()));
    let name = |number: &u8| format!("t{number}");
    match action {
        UserAction::Add(role, is_set) => {
            UserChange::Add { grants: Grants::cluster(*role), password: password(*is_set) }
        }
        UserAction::Drop => UserChange::Drop,
        UserAction::Role(role) => UserChange::Grant { pattern: "*".to_owned(), role: *role },
        UserAction::Password(is_set) => UserChange::Password(password(*is_set)),
        UserAction::AddToken(n) => {
            let token =
                AccessToken { hash: TokenHash([*n; 32]), created: 1, expires: None, limit: None };
            UserChange::AddToken { name: name(n), token }
        }
        UserAction::DropToken(n) => UserChange::DropToken { name: name(n) },
    }
}

fn any_command() -> impl Strategy<Value = ConfigCommand> {
    let user = (0_u8..4, any_user_action()).prop_map(|(number, action)| HostCommand::User {
        name: format!("u{number}"),
        change: user_change(&action),
    });
    let origins = &["*", "https://a.example", "http://[::1]:80", "https://A", "http://a/", "a"];
    let origins = prop::sample::select(&origins[..])
        .prop_map(|it| HostCommand::SetAllowedOrigins(AllowedOrigins([it.to_owned()].into())));
    let signing = (0_u8..3, 0_u8..3).prop_map(|(kind, number)| {
        let name = format!("k{number}");
        HostCommand::Signing(match kind {
            0 => SigningChange::AddKey { name, key: PublicKey([number; 32]) },
            1 => SigningChange::DropKey { name },
            _ => SigningChange::Revoke { database: "demo".to_owned(), issued_by: number.into() },
        })
    });
    let database = any::<[bool; 3]>().prop_map(|[is_new, has_feed, has_quota]| {
        let mut rules = DatabaseRules::default();
        SqlSettings::edit(&mut rules.settings, |it| {
            it.change_feed = has_feed.then(FeedSettings::default);
            it.max_megabytes = has_quota.then_some(5);
        });
        if is_new { create(&rules) } else { configure(&rules) }
    });
    let own = prop_oneof![6 => user, 1 => origins, 2 => signing].prop_map(ConfigCommand::from);
    prop_oneof![9 => own, 1 => database]
}

proptest! {
    #[test]
    fn users_always_include_an_admin(commands in prop::collection::vec(any_command(), 0..60)) {
        let mut state = Some(cluster(&["n1"]));
        for command in commands {
            let before = state.clone();
            let result = apply(&mut state, &command);
            prop_assert_eq!(result == Ok(Applied::Changed), state != before);
            let users = &HostState::of(state.as_ref().unwrap()).users;
            let mut roles = users.values().map(|user| user.grants.cluster_role());
            prop_assert!(users.is_empty() || roles.any(|role| role == Some(UserRole::Admin)));
            for (name, user) in users {
                prop_assert!(check_user_name(name).is_ok() && user.tokens.len() <= User::TOKENS_MAX);
            }
        }
    }
}

/// The checksum after `command`, which may be rejected.
fn checksum_after(state: &mut Option<Configuration>, command: &ConfigCommand) -> u32 {
    _ = apply(state, command);
    crc32c::crc32c(&quorate_codec::encode(state))
}

fn generate(runner: &mut TestRunner) -> Log {
    let first = cluster(&["n1"]);
    let mut state = Some(first.clone());
    let commands = prop::collection::vec(any_command(), 80).new_tree(runner).unwrap().current();
    let steps = commands.into_iter().map(|it| (it.clone(), checksum_after(&mut state, &it)));
    (first, steps.collect())
}

#[test]
fn recorded_logs_lead_to_the_same_host_state() {
    for version in ClusterVersion::of_releases() {
        let directory = format!("{}/../../tests/fixtures/{version}", env!("CARGO_MANIFEST_DIR"));
        let path = PathBuf::from(&directory).join("host-logs.bin");
        if version == ClusterVersion::NEWEST
            && !path.exists()
            && std::env::var_os("QUORATE_RECORD").is_some()
        {
            let mut runner = TestRunner::deterministic();
            let logs = Vec::from_iter((0..10).map(|_| generate(&mut runner)));
            std::fs::create_dir_all(directory).unwrap();
            std::fs::write(&path, quorate_codec::encode(&(LIMITS, logs))).unwrap();
        }
        let (limits, logs): (Vec<usize>, Vec<Log>) =
            quorate_codec::decode(&std::fs::read(path).unwrap()).unwrap();
        assert!(LIMITS.starts_with(&limits), "version {version} has the limits {limits:?}");
        for (first, steps) in logs {
            let mut state = Some(first);
            for (command, checksum) in steps {
                let change = HostCommand::of(&command);
                assert_eq!(checksum_after(&mut state, &command), checksum, "{version}: {change:?}");
            }
        }
    }
}
