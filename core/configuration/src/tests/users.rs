//! User management, and redaction of credential hashes.

use super::*;
use crate::UserRole::{Admin, Reader, Writer};

fn user(name: &str, change: UserChange) -> ConfigCommand {
    HostCommand::User { name: name.to_owned(), change }.into()
}

fn add(name: &str, role: UserRole) -> ConfigCommand {
    user(name, UserChange::Add { grants: Grants::cluster(role), password: None })
}

fn hash(text: &str) -> Option<PasswordHash> {
    Some(PasswordHash(format!("$argon2id$v=19$m=19456,t=2,p=1${text}")))
}

fn set_role(role: UserRole) -> UserChange {
    UserChange::Grant { pattern: "*".to_owned(), role }
}

fn token(number: u8) -> AccessToken {
    AccessToken {
        hash: TokenHash([number; 32]),
        created: 1_700_000_000,
        expires: None,
        limit: None,
    }
}

fn add_token(name: &str, token_name: &str, number: u8) -> ConfigCommand {
    user(name, UserChange::AddToken { name: token_name.to_owned(), token: token(number) })
}

fn drop_token(name: &str, token_name: &str) -> ConfigCommand {
    user(name, UserChange::DropToken { name: token_name.to_owned() })
}

/// An admin `ada`, a writer `bob`, a reader `eve`.
fn three_users() -> Configuration {
    let mut config = cluster(&["n1"]);
    for (name, role) in [("ada", Admin), ("bob", Writer), ("eve", Reader)] {
        config = after(&config, &add(name, role));
    }
    config
}

#[test]
fn roles_are_ordered_by_privilege() {
    assert!(Reader < Writer && Writer < Admin);
}

#[test]
fn the_first_user_is_an_admin() {
    let config = cluster(&["n1"]);
    assert!(HostState::of(&config).users.is_empty());
    for role in [Reader, Writer] {
        let expected = HostRejection::FirstUser { name: "ada".to_owned() };
        assert_eq!(refused(&config, &add("ada", role)), expected);
    }
    assert_eq!(
        HostState::of(&after(&config, &add("ada", Admin))).users["ada"].grants,
        Grants::cluster(Admin)
    );
}

#[test]
fn user_names_are_unique_and_validated() {
    let config = three_users();
    let expected = HostRejection::UserExists { name: "bob".to_owned() };
    assert_eq!(refused(&config, &add("bob", Writer)), expected);
    for name in ["a", "ada.l@example.com", "0-_", &"x".repeat(64)] {
        assert_eq!(check_user_name(name), Ok(()), "{name}");
    }
    for name in ["", ".", "..", "-a", "a:b", "a b", "a/b", "a\n", "é", &"x".repeat(65)] {
        let wrong = refused(&config, &add(name, Reader));
        assert!(matches!(wrong, HostRejection::BadUserName { .. }), "{name}: {wrong}");
        let wrong = refused(&config, &add_token("bob", name, 1));
        assert!(matches!(wrong, HostRejection::BadUserName { .. }), "{name}: {wrong}");
    }
}

#[test]
fn last_admin_cannot_be_removed_while_other_users_exist() {
    let config = three_users();
    let expected = HostRejection::LastAdmin { name: "ada".to_owned() };
    assert_eq!(refused(&config, &user("ada", UserChange::Drop)), expected);
    for role in [Reader, Writer] {
        assert_eq!(refused(&config, &user("ada", set_role(role))), expected);
    }
    let two = after(&config, &user("eve", set_role(Admin)));
    let dropped = after(&two, &user("ada", UserChange::Drop));
    assert_eq!(HostState::of(&dropped).users.keys().collect::<Vec<_>>(), ["bob", "eve"]);
    let expected = HostRejection::LastAdmin { name: "eve".to_owned() };
    assert_eq!(refused(&dropped, &user("eve", set_role(Writer))), expected);
}

#[test]
fn only_remaining_user_can_be_dropped() {
    let mut config = three_users();
    for name in ["bob", "eve", "ada"] {
        config = after(&config, &user(name, UserChange::Drop));
    }
    assert!(HostState::of(&config).users.is_empty());
    let alone = after(&config, &add("ada", Admin));
    let expected = HostRejection::LastAdmin { name: "ada".to_owned() };
    assert_eq!(refused(&alone, &user("ada", set_role(Reader))), expected);
}

#[test]
fn changes_to_an_unknown_user_are_rejected() {
    let config = three_users();
    let changes = [
        UserChange::Drop,
        set_role(Reader),
        UserChange::Password(None),
        UserChange::AddToken { name: "t".to_owned(), token: token(1) },
        UserChange::DropToken { name: "t".to_owned() },
    ];
    for change in changes {
        let expected = HostRejection::UnknownUser { name: "zoe".to_owned() };
        assert_eq!(refused(&config, &user("zoe", change)), expected);
    }
}

#[test]
fn password_must_be_an_argon2id_hash() {
    let config = three_users();
    let set = |text: Option<PasswordHash>| user("bob", UserChange::Password(text));
    let with = after(&config, &set(hash("one")));
    assert_eq!(HostState::of(&with).users["bob"].password, hash("one"));
    assert_eq!(HostState::of(&after(&with, &set(None))).users["bob"].password, None);
    let wrong = ["secret", "$2b$12$abc", "$argon2i$v=19$x", "$argon2id$ x", "$argon2id$\n"];
    let long = format!("$argon2id${}", "x".repeat(PasswordHash::BYTES_MAX));
    for text in wrong.into_iter().chain([long.as_str()]) {
        let malformed = Some(PasswordHash(text.to_owned()));
        let expected = HostRejection::BadPasswordHash { name: "bob".to_owned() };
        assert_eq!(refused(&config, &set(malformed.clone())), expected);
        let add = UserChange::Add { grants: Grants::cluster(Reader), password: malformed };
        assert!(matches!(
            refused(&config, &user("zoe", add)),
            HostRejection::BadPasswordHash { .. }
        ));
    }
}

#[test]
fn tokens_are_added_and_dropped_by_name() {
    let config = after(&three_users(), &add_token("bob", "ci", 1));
    assert_eq!(HostState::of(&config).users["bob"].tokens["ci"], token(1));
    let names = || ("bob".to_owned(), "ci".to_owned());
    let (user, token) = names();
    let expected = HostRejection::TokenExists { user, token };
    assert_eq!(refused(&config, &add_token("bob", "ci", 2)), expected);
    let config = after(&config, &drop_token("bob", "ci"));
    assert!(HostState::of(&config).users["bob"].tokens.is_empty());
    let (user, token) = names();
    let expected = HostRejection::UnknownToken { user, token };
    assert_eq!(refused(&config, &drop_token("bob", "ci")), expected);
}

#[test]
fn changing_a_user_leaves_the_others_unchanged() {
    let before = three_users();
    let changed = after(&before, &user("bob", set_role(Reader)));
    let changed = after(&changed, &add_token("bob", "ci", 1));
    for name in ["ada", "eve"] {
        assert_eq!(HostState::of(&changed).users[name], HostState::of(&before).users[name]);
    }
    assert_eq!(
        HostState::of(&before).users["bob"].grants,
        Grants::cluster(Writer),
        "an earlier version is not modified"
    );
    assert_unchanged(&changed, &user("bob", set_role(Reader)));
}

#[test]
fn user_and_token_counts_are_limited() {
    let mut state = Some(cluster(&["n1"]));
    apply(&mut state, &add("u0", Admin)).unwrap();
    edit(state.as_mut().unwrap(), |state| {
        let user = state.users["u0"].clone();
        state.users.extend((2..HostState::USERS_MAX).map(|n| (format!("u{n}"), user.clone())));
    });
    apply(&mut state, &add("u1", Admin)).unwrap();
    let full = state.unwrap();
    let max = HostState::USERS_MAX;
    assert_eq!(refused(&full, &add("more", Reader)), HostRejection::TooManyUsers { max });
    let mut state = Some(full);
    for number in 0..User::TOKENS_MAX {
        apply(&mut state, &add_token("u0", &format!("t{number}"), 1)).unwrap();
    }
    let full = state.unwrap();
    let expected = HostRejection::TooManyTokens { user: "u0".to_owned(), max: User::TOKENS_MAX };
    assert_eq!(refused(&full, &add_token("u0", "more", 1)), expected);
}

#[test]
fn maximum_users_with_three_tokens_take_under_a_quarter_of_the_config() {
    let long = |number: usize| format!("{number:0>64}");
    let mut config = cluster(&["n1"]);
    let before = quorate_codec::encoded_len(&config);
    let password = hash(&"x".repeat(60));
    let tokens = (0..3).map(|n| (long(n), token(1)));
    let user = User {
        grants: Grants::from_iter([(long(0), Writer)]),
        password,
        tokens: tokens.collect(),
        added: quorate_raft::ids::ConfigVersion(1 << 20),
    };
    edit(&mut config, |state| {
        state.users = (0..HostState::USERS_MAX).map(|n| (long(n), user.clone().into())).collect()
    });
    let bytes = quorate_codec::encoded_len(&config) - before;
    println!("all users: {bytes} bytes");
    // The configuration may take three quarters of a packet.
    assert!(bytes < quorate_cluster::wire::PACKET_BYTES_MAX * 3 / 4 / 4, "{bytes}");
}

#[test]
fn no_hash_is_ever_printed() {
    let secret = hash("do-not-print");
    let add = UserChange::Add { grants: Grants::cluster(Admin), password: secret.clone() };
    let config = after(&cluster(&["n1"]), &user("ada", add.clone()));
    let config = after(&config, &add_token("ada", "ci", 0xab));
    let commands = [user("ada", add), add_token("ada", "ci", 0xab)];
    let wrong = PasswordHash("do-not-print".to_owned());
    let wrong = user("ada", UserChange::Password(Some(wrong)));
    let rejection = refused(&config, &wrong);
    let decoded = (HostState::of(&config), commands.each_ref().map(HostCommand::of));
    for printed in [
        format!("{config:?} {commands:?}"),
        format!("{decoded:?}"),
        format!("{rejection:?} {rejection}"),
    ] {
        assert!(!printed.contains("do-not-print") && !printed.contains("argon2"), "{printed}");
        assert!(!printed.contains("171"), "{printed}");
    }
}

#[test]
fn users_survive_recovery_and_serialization() {
    let config = after(&three_users(), &add_token("bob", "ci", 1));
    let (cluster, survivors) = (ClusterId(9), [NodeId(1)].into());
    let recovered = after(&config, &ConfigCommand::Recover { cluster, survivors });
    assert_eq!(HostState::of(&recovered).users, HostState::of(&config).users);
    let bytes = quorate_codec::encode(&config);
    assert_eq!(quorate_codec::decode::<Configuration>(&bytes).unwrap(), config);
}
