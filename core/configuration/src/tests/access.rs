//! Grants, the limits of tokens, and signed tokens.

use super::*;
use crate::UserRole::{Admin, Reader, Writer};

const KEY: PublicKey = PublicKey([7; 32]);

fn grants<const N: usize>(roles: [(&str, UserRole); N]) -> Grants {
    roles.into_iter().map(|(pattern, role)| (pattern.to_owned(), role)).collect()
}

fn user(name: &str, change: UserChange) -> ConfigCommand {
    HostCommand::User { name: name.to_owned(), change }.into()
}

fn add_key(name: &str, key: PublicKey) -> ConfigCommand {
    HostCommand::Signing(SigningChange::AddKey { name: name.to_owned(), key }).into()
}

fn revoke(database: &str, issued_by: u64) -> ConfigCommand {
    HostCommand::Signing(SigningChange::Revoke { database: database.to_owned(), issued_by }).into()
}

/// A cluster with the admin `ada` and the key `app`.
fn with_key() -> Configuration {
    let admin = UserChange::Add { grants: Grants::cluster(Admin), password: None };
    after(&after(&cluster(&["n1"]), &user("ada", admin)), &add_key("app", KEY))
}

/// The role on `database` of a token for `shop` and `blog`.
fn signed_role(config: &Configuration, issued: u64, database: &str) -> Option<UserRole> {
    let grants = grants([("shop", Writer), ("blog", Reader)]);
    let name = "jwt:test".to_owned();
    let caller = Caller::Signed { name, key: KEY, grants, issued, expires: u64::MAX };
    caller.rights(config)?.role_on(database)
}

#[test]
fn highest_matching_pattern_gives_the_role() {
    let grants = grants([("tenant_*", Reader), ("tenant_a", Writer), ("shop", Admin)]);
    let names = ["tenant_a", "tenant_ab", "tenant_", "tenant", "shop", "shop2", "Shop", "*", ""];
    let expected = [Some(Writer), Some(Reader), Some(Reader), None, Some(Admin)];
    assert_eq!(names.map(|name| grants.role_on(name))[..5], expected);
    assert!(names[5..].iter().all(|name| grants.role_on(name).is_none()));
    assert_eq!(grants.cluster_role(), None);
}

#[test]
fn malformed_or_excessive_grants_are_refused() {
    let config = with_key();
    for pattern in ["", "**", "*a", "a*b", "a/b", "a b"] {
        let grant = UserChange::Grant { pattern: pattern.to_owned(), role: Reader };
        let expected = HostRejection::BadPattern { pattern: pattern.to_owned() };
        assert_eq!(refused(&config, &user("ada", grant)), expected);
    }
    let max = Grants::PATTERNS_MAX;
    let grants = (0..=max).map(|number| (format!("db{number}"), Reader)).collect();
    let add = user("bob", UserChange::Add { grants, password: None });
    assert_eq!(refused(&config, &add), HostRejection::TooManyGrants { max });
    let revoke = |pattern: &str| user("ada", UserChange::Revoke { pattern: pattern.to_owned() });
    assert!(matches!(refused(&config, &revoke("shop")), HostRejection::UnknownGrant { .. }));
    assert!(matches!(refused(&config, &revoke("*")), HostRejection::LastAdmin { .. }));
}

#[test]
fn token_has_the_lesser_of_its_own_role_and_that_of_its_user() {
    let own = grants([("*", Reader), ("shop", Writer), ("blog", Writer)]);
    let config = after(&with_key(), &user("bob", UserChange::Add { grants: own, password: None }));
    let limit = Some(grants([("shop", Admin), ("blog", Reader), ("news", Writer)]));
    let (hash, token) = (TokenHash([1; 32]), "t".to_owned());
    let stored = AccessToken { hash, created: 0, expires: None, limit };
    let add = UserChange::AddToken { name: token.clone(), token: stored };
    let config = after(&config, &user("bob", add));
    let caller = Caller::Token { user: "bob".to_owned(), token, hash, added: Default::default() };
    let rights = caller.rights(&config).unwrap();
    let roles = ["shop", "blog", "news", "other"].map(|name| rights.role_on(name));
    assert_eq!(roles, [Some(Writer), Some(Reader), Some(Reader), None]);
    assert_eq!(rights.cluster_role(), None);
}

#[test]
fn signed_token_ends_with_its_key_or_with_a_revocation() {
    let config = with_key();
    assert_eq!(signed_role(&config, 0, "shop"), Some(Writer));
    assert_eq!(signed_role(&config, 0, "other"), None);
    let revoked = after(&config, &revoke("shop", 100));
    assert_unchanged(&revoked, &revoke("shop", 50));
    let roles = [0, 100, 101].map(|issued| signed_role(&revoked, issued, "shop"));
    assert_eq!(roles, [None, None, Some(Writer)]);
    assert_eq!(signed_role(&revoked, 100, "blog"), Some(Reader));
    let drop = HostCommand::Signing(SigningChange::DropKey { name: "app".to_owned() }).into();
    assert_eq!(signed_role(&after(&config, &drop), 200, "shop"), None);
}

#[test]
fn key_needs_a_user_and_is_added_once() {
    assert_eq!(refused(&cluster(&["n1"]), &add_key("app", KEY)), HostRejection::KeyWithoutUsers);
    let exists = HostRejection::KeyExists { name: "app".to_owned() };
    assert_eq!(refused(&with_key(), &add_key("again", KEY)), exists);
    assert_eq!(refused(&with_key(), &add_key("app", PublicKey([8; 32]))), exists);
}

/// `config` after so many revocations for dropped databases that the older ones are evicted.
fn with_many_revocations(config: &Configuration, issued_by: u64) -> Configuration {
    let mut changed = config.clone();
    edit(&mut changed, |state| {
        for number in 0..SignedTokens::REVOCATIONS_MAX {
            let revoke = SigningChange::Revoke { database: format!("db{number}"), issued_by };
            std::sync::Arc::make_mut(&mut state.signed_tokens).apply(&revoke, config).unwrap();
        }
    });
    changed
}

#[test]
fn evicted_revocation_applies_to_later_databases_only() {
    let create = |name, id| create_default_database(name, DatabaseId(id));
    let config = after(&after(&with_key(), &create("blog", 1)), &revoke("shop", 100));
    let config = after(&with_many_revocations(&config, 200), &create("shop", 2));
    let roles = [100, 101].map(|issued| signed_role(&config, issued, "shop"));
    assert_eq!(roles, [None, Some(Writer)]);
    assert_eq!(signed_role(&config, 0, "blog"), Some(Reader));
}

const SOURCE: ClusterId = ClusterId(7);

/// A cluster with the key `app` and the database `shop`.
fn with_shop() -> Configuration {
    after(&with_key(), &create_default_database("shop", DatabaseId(1)))
}

/// What `source` asks another cluster to reserve for its database `shop`.
fn reservation_of(source: &Configuration) -> Box<ImportReservation> {
    let shop = &source.databases["shop"];
    let logs = shop.shards.iter().map(|(name, shard)| (name.clone(), shard.log)).collect();
    let (name, rules) = ("shop".to_owned(), DatabaseRules::of(shop));
    Box::new(ImportReservation {
        importer: NodeId(70),
        name: "guest".to_owned(),
        attempt: (1, 1),
        databases: vec![ImportedDatabase { name, source_id: shop.id, id: shop.id, rules, logs }],
        restrictions: QuorateRules.restrictions(source),
    })
}

fn reserve_for(source: &Configuration) -> ConfigCommand {
    ConfigCommand::Reserve { cluster: SOURCE, reservation: reservation_of(source) }
}

#[test]
fn import_keeps_the_later_revocation_of_both_clusters_and_brings_no_key() {
    let source = after(&after(&with_shop(), &revoke("shop", 100)), &revoke("blog", 100));
    let reserve = reserve_for(&after(&source, &add_key("other", PublicKey([8; 32]))));
    let target = after(&after(&with_key(), &revoke("blog", 200)), &reserve);
    assert_eq!([100, 101].map(|it| signed_role(&target, it, "shop")), [None, Some(Writer)]);
    assert_eq!([200, 201].map(|it| signed_role(&target, it, "blog")), [None, Some(Reader)]);
    assert_eq!(Vec::from_iter(HostState::of(&target).signed_tokens.keys()), [("app", KEY)]);
    assert_unchanged(&target, &reserve);
}

#[test]
fn evicted_revocations_of_both_clusters_survive_an_import() {
    let target = with_many_revocations(&after(&with_key(), &revoke("shop", 100)), 200);
    let target = after(&target, &reserve_for(&with_shop()));
    assert_eq!([100, 101].map(|it| signed_role(&target, it, "shop")), [None, Some(Writer)]);

    let source = with_many_revocations(&after(&with_shop(), &revoke("blog", 100)), 200);
    let target = after(&with_key(), &reserve_for(&source));
    let target = after(&target, &create_default_database("blog", DatabaseId(2)));
    assert_eq!([100, 201].map(|it| signed_role(&target, it, "blog")), [None, Some(Reader)]);
}

#[test]
fn revocation_of_a_reserved_database_is_not_evicted() {
    let target = after(&with_key(), &reserve_for(&after(&with_shop(), &revoke("shop", 100))));
    assert_eq!(signed_role(&with_many_revocations(&target, 200), 100, "shop"), None);
}

#[test]
fn dissolution_is_rejected_after_a_revocation_that_the_target_lacks() {
    let source = after(&with_shop(), &revoke("shop", 100));
    let ImportReservation { databases, restrictions, .. } = *reservation_of(&source);
    let (into, addresses, archived) = (ClusterId(8), Vec::new(), BTreeSet::new());
    let dissolve =
        ConfigCommand::DissolveImporting { into, addresses, databases, restrictions, archived };
    assert!(after(&source, &dissolve).dissolved_into.is_some());
    let mut revoked = Some(after(&source, &revoke("shop", 200)));
    assert_eq!(apply(&mut revoked, &dissolve), Err(Rejection::ImportMismatch));
}

fn restoration(source: u128, step: RestorationStep) -> ConfigCommand {
    HostCommand::Restoration(Restoration { source: ClusterId(source), at: None }, step).into()
}

#[test]
fn restoration_begins_only_without_databases_and_finishes_once() {
    let (begin, fill) = (restoration(7, RestorationStep::Begin), create(&DatabaseRules::default()));
    let finish = restoration(7, RestorationStep::Finish(Credentials::default()));
    let used = after(&cluster(&["n1"]), &fill);
    assert_eq!(refused(&used, &begin), HostRejection::RestorationNeedsEmptyCluster);

    let begun = after(&after(&cluster(&["n1"]), &begin), &fill);
    assert_unchanged(&begun, &begin);
    let other = restoration(8, RestorationStep::Begin);
    assert_eq!(refused(&begun, &other), HostRejection::OtherRestoration);
    assert_eq!(
        refused(&after(&begun, &finish), &finish),
        HostRejection::RestorationNeedsEmptyCluster
    );
}

#[test]
fn restoration_brings_back_users_keys_and_revocations() {
    let reader = || UserChange::Add { grants: grants([("shop", Reader)]), password: None };
    let source = after(&after(&with_key(), &revoke("shop", 100)), &user("abe", reader()));
    let admin = UserChange::Add { grants: Grants::cluster(Admin), password: None };
    let target = after(&after(&cluster(&["n1"]), &user("abe", admin)), &user("bob", reader()));
    let target = after(&target, &restoration(7, RestorationStep::Begin));
    let finish = restoration(7, RestorationStep::Finish(Credentials::of(&source)));
    let target = after(&target, &finish);
    assert_eq!(Vec::from_iter(HostState::of(&target).users.keys()), ["abe", "ada", "bob"]);
    let abe = User { added: target.version, ..User::clone(&HostState::of(&source).users["abe"]) };
    assert_eq!(*HostState::of(&target).users["abe"], abe);
    assert_eq!(signed_role(&target, 100, "shop"), None);
    assert_eq!(signed_role(&target, 101, "shop"), Some(Writer));
}

fn drop_key(name: &str) -> ConfigCommand {
    HostCommand::Signing(SigningChange::DropKey { name: name.to_owned() }).into()
}

/// Gives `name` a token with this `limit`, and returns its holder.
fn add_token(config: &mut Configuration, name: &str, limit: Option<Grants>) -> Caller {
    let (hash, token) = (TokenHash([1; 32]), "t".to_owned());
    let stored = AccessToken { hash, created: 0, expires: None, limit };
    *config =
        after(config, &user(name, UserChange::AddToken { name: token.clone(), token: stored }));
    let added = HostState::of(config).users[name].added;
    Caller::Token { user: name.to_owned(), token, hash, added }
}

#[test]
fn grant_for_a_database_ends_when_that_is_dropped() {
    let own = grants([("shop", Admin), ("blog", Writer), ("sh*", UserRole::Monitor)]);
    let mut config =
        after(&with_shop(), &user("bob", UserChange::Add { grants: own, password: None }));
    let tenant = add_token(&mut config, "bob", None);
    let limited = add_token(&mut config, "ada", Some(grants([("shop", Reader)])));
    let drop = ConfigCommand::DropDatabase { name: "shop".to_owned() };
    let again = after(&after(&config, &drop), &create_default_database("shop", DatabaseId(2)));
    let role = |caller: &Caller, name| caller.rights(&again).unwrap().role_on(name);
    assert_eq!((role(&tenant, "shop"), role(&limited, "shop")), (Some(UserRole::Monitor), None));
    assert_eq!(role(&tenant, "blog"), Some(Writer));

    // The previous release must derive the same state.
    config.cluster_version = quorate_raft::version::ClusterVersion::FIRST;
    assert_eq!(after(&config, &drop).host_state, config.host_state);
}

#[test]
fn user_who_is_added_again_owns_nothing_of_the_former_one() {
    let add = user("bob", UserChange::Add { grants: Grants::cluster(Writer), password: None });
    let mut config = after(&with_key(), &add);
    let former = add_token(&mut config, "bob", None);
    config = after(&after(&config, &user("bob", UserChange::Drop)), &add);
    assert_ne!(add_token(&mut config, "bob", None).id(), former.id());
}

#[test]
fn dropped_key_is_never_added_again() {
    let dropped = after(&with_key(), &drop_key("app"));
    assert_eq!(refused(&dropped, &add_key("other", KEY)), HostRejection::KeyDropped);
    after(&dropped, &add_key("app", PublicKey([8; 32])));

    // Neither by a restoration, whichever of the two clusters has dropped it.
    for (source, target) in [(&dropped, &with_key()), (&with_key(), &dropped)] {
        let begun = after(target, &restoration(7, RestorationStep::Begin));
        let finish = restoration(7, RestorationStep::Finish(Credentials::of(source)));
        assert_eq!(signed_role(&after(&begun, &finish), 0, "shop"), None);
    }
}

#[test]
fn last_user_stays_while_there_are_keys() {
    let drop = user("ada", UserChange::Drop);
    assert_eq!(refused(&with_key(), &drop), HostRejection::KeysRemain);
    after(&after(&with_key(), &drop_key("app")), &drop);
}

#[test]
fn key_that_the_source_has_dropped_opens_only_the_databases_of_the_target() {
    let source = after(&with_shop(), &drop_key("app"));
    let revocation = HostState::of(&source).signed_tokens.revocation_of("shop");
    let inherit = SigningChange::Inherit { database: "shop".to_owned(), revocation };
    for command in [reserve_for(&source), HostCommand::Signing(inherit).into()] {
        let target = after(&with_key(), &command);
        assert_eq!(["shop", "blog"].map(|it| signed_role(&target, 9, it)), [None, Some(Reader)]);
        let admin = UserChange::Add { grants: Grants::cluster(Admin), password: None };
        let keyless = after(&after(&cluster(&["n1"]), &user("ada", admin)), &command);
        assert_eq!(refused(&keyless, &add_key("app", KEY)), HostRejection::KeyDropped);
    }
}
