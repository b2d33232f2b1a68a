//! Tests of authentication and authorization, without a running node.

use axum::http::header;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD as BASE64, URL_SAFE_NO_PAD};
use quorate_node::configuration::{
    AccessToken, Grants, HostCommand, SigningChange, TokenHash, UserChange, apply,
};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};

use super::*;
use crate::test_support::bootstrapped;

fn apply_user(config: &Configuration, user: &str, change: UserChange) -> Configuration {
    let mut config = Some(config.clone());
    apply(&mut config, &HostCommand::User { name: user.to_owned(), change }.into()).unwrap();
    config.unwrap()
}

fn token_of(hash: TokenHash, expires: Option<u64>) -> UserChange {
    let token = AccessToken { hash, created: 0, expires, limit: None };
    UserChange::AddToken { name: "t".to_owned(), token }
}

fn add(role: UserRole) -> UserChange {
    UserChange::Add { grants: Grants::cluster(role), password: None }
}

/// A configuration with users named `admin`, `writer` and `reader`, and their tokens in that order.
fn three_users() -> (Configuration, [String; 3]) {
    let mut config = bootstrapped();
    let roles = [UserRole::Admin, UserRole::Writer, UserRole::Reader];
    let tokens = roles.map(|role| {
        let (token, hash) = generate().unwrap();
        let name = role.to_string();
        config = apply_user(&apply_user(&config, &name, add(role)), &name, token_of(hash, None));
        token.to_string()
    });
    (config, tokens)
}

type Headers<'a> = &'a [(header::HeaderName, &'a str)];

struct Fixture {
    access: Authenticator,
    admin: String,
    config: Option<Arc<Configuration>>,
}

impl Fixture {
    fn new(config: Option<Configuration>) -> Self {
        let data = tempfile::tempdir().unwrap();
        let token = AdminToken::load_or_generate(data.path()).unwrap();
        token.write(data.path()).unwrap();
        let admin = std::fs::read_to_string(crate::auth::admin_token::path(data.path())).unwrap();
        let access = Authenticator::new(quorate_runtime::channel().0, token).unwrap();
        Self { access, admin: admin.trim().to_owned(), config: config.map(Arc::new) }
    }

    fn authenticate(&self, from: &str, authorization: &str, extra: Headers) -> AuthResult {
        let mut headers = HeaderMap::new();
        if !authorization.is_empty() {
            headers.insert(header::AUTHORIZATION, authorization.parse().unwrap());
        }
        headers.extend(extra.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())));
        self.access.authenticate_request(&peer(from), &headers, self.config.as_ref())
    }

    /// The highest access granted, or the name of the error.
    fn level(&self, from: &str, authorization: &str) -> String {
        self.level_with(from, authorization, &[])
    }

    /// Like `level`, with extra headers.
    fn level_with(&self, from: &str, authorization: &str, extra: Headers) -> String {
        let needs = [
            ("Admin", Need::Admin),
            ("Write", Need::Database("demo", UserRole::Writer)),
            ("Query", Need::Database("demo", UserRole::Reader)),
            ("View", Need::Monitor),
        ];
        match self.authenticate(from, authorization, extra) {
            AuthResult::Rejected(error) => {
                format!("{:?}", self.access.throttle(&peer(from), error))
            }
            AuthResult::VerifyPassword { user, .. } => format!("verify {user}"),
            AuthResult::Authenticated(principal) => {
                let allows =
                    |(_, need): &(_, Need)| principal.check(*need, self.config.as_deref()).is_ok();
                needs.into_iter().find(allows).map_or("nothing", |(level, _)| level).to_owned()
            }
        }
    }
}

fn may_view(principal: &Principal, config: &Configuration) -> bool {
    principal.check(Need::Monitor, Some(config)).is_ok()
}

fn peer(ip: &str) -> Peer {
    Peer::new(SocketAddr::new(ip.parse().unwrap(), 1), Some(([10, 0, 0, 1], 2480).into()))
}

fn bearer(token: &str) -> String {
    format!("Bearer {token}")
}

fn basic(user: &str, password: &str) -> String {
    format!("Basic {}", BASE64.encode(format!("{user}:{password}")))
}

const LOCAL: [&str; 5] = ["127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1", "10.0.0.1"];
const REMOTE: [&str; 4] = ["10.0.0.2", "0.0.0.0", "::ffff:10.0.0.2", "fe80::1"];

#[test]
fn without_users_only_local_clients_are_admitted() {
    let node = Fixture::new(Some(bootstrapped()));
    for from in LOCAL {
        assert_eq!(node.level(from, ""), "View", "{from}");
        assert_eq!(node.level(from, &bearer("wrong")), "View", "{from}");
        assert_eq!(node.level(from, &bearer(&node.admin)), "Admin", "{from}");
    }
    for from in REMOTE {
        for authorization in ["", &bearer("wrong"), &bearer(&node.admin), &basic("ada", "x")] {
            assert_eq!(node.level(from, authorization), "NotLocal", "{from}");
        }
    }
}

#[test]
fn without_users_host_name_requires_admin_token() {
    let node = Fixture::new(Some(bootstrapped()));
    let name = [(header::HOST, "evil.example:2480")];
    for authorization in ["", &bearer("wrong")] {
        assert_eq!(node.level_with("127.0.0.1", authorization, &name), "UntrustedHost");
        let address = [(header::HOST, "127.0.0.1:2480")];
        assert_eq!(node.level_with("127.0.0.1", authorization, &address), "View");
    }
    assert_eq!(node.level_with("127.0.0.1", &bearer(&node.admin), &name), "Admin");
}

#[test]
fn remote_clients_are_rejected_before_joining_a_cluster() {
    let node = Fixture::new(None);
    assert_eq!(node.level("127.0.0.1", ""), "View");
    assert_eq!(node.level("127.0.0.1", &bearer(&node.admin)), "Admin");
    assert_eq!(node.level("10.0.0.2", &bearer(&node.admin)), "NotInCluster");
}

#[test]
fn with_users_credentials_are_required_and_roles_apply() {
    let (config, [admin, writer, reader]) = three_users();
    let node = Fixture::new(Some(config));
    for from in LOCAL.into_iter().chain(REMOTE) {
        assert_eq!(node.level(from, ""), "MissingCredentials", "{from}");
        assert_eq!(node.level(from, "Negotiate x"), "MalformedHeader", "{from}");
        assert_eq!(node.level(from, &bearer(&admin)), "Admin", "{from}");
        assert_eq!(node.level(from, &bearer(&writer)), "Write", "{from}");
        assert_eq!(node.level(from, &bearer(&reader)), "Query", "{from}");
        assert_eq!(node.level(from, &bearer(&node.admin)), "Admin", "{from}");
        let wrong = bearer(&admin[..admin.len() - 1]);
        assert_eq!(node.level(from, &wrong), "InvalidCredentials", "{from}");
        assert_eq!(node.level(from, &basic("admin", "guess")), "verify admin");
    }
}

#[test]
fn browser_page_may_use_token_but_not_password() {
    let (config, [admin, ..]) = three_users();
    let node = Fixture::new(Some(config));
    for origin in ["http://elsewhere.example", "null", "http://127.0.0.1:2480"] {
        let page = [(header::ORIGIN, origin)];
        let level = |authorization: &str| node.level_with("127.0.0.1", authorization, &page);
        assert_eq!(level(&basic("admin", "x")), "BrowserPassword", "{origin}");
        assert_eq!(level(&bearer(&admin)), "Admin", "{origin}");
    }
}

#[test]
fn token_rights_follow_current_configuration() {
    let (config, [_, writer, _]) = three_users();
    let mut node = Fixture::new(Some(config.clone()));
    let AuthResult::Authenticated(principal) = node.authenticate("10.0.0.2", &bearer(&writer), &[])
    else {
        panic!()
    };
    assert!(may_view(&principal, &config));
    let demoted = apply_user(
        &config,
        "writer",
        UserChange::Grant { pattern: "*".to_owned(), role: UserRole::Reader },
    );
    node.config = Some(Arc::new(demoted.clone()));
    assert_eq!(node.level("10.0.0.2", &bearer(&writer)), "Query");
    assert!(may_view(&principal, &demoted));
    let write = Need::Database("demo", UserRole::Writer);
    assert_eq!(principal.check(write, Some(&demoted)), Err(Denial::Role));
    let revoked = apply_user(&config, "writer", UserChange::DropToken { name: "t".to_owned() });
    node.config = Some(Arc::new(revoked.clone()));
    assert_eq!(node.level("10.0.0.2", &bearer(&writer)), "InvalidCredentials");
    assert!(!may_view(&principal, &revoked), "an existing subscriber loses access");
    let (_, other) = generate().unwrap();
    let reissued = apply_user(&revoked, "writer", token_of(other, None));
    assert!(
        !may_view(&principal, &reissued),
        "a new token with the same name does not restore access"
    );
}

#[test]
fn first_user_revokes_anonymous_access() {
    let node = Fixture::new(Some(bootstrapped()));
    let AuthResult::Authenticated(principal) = node.authenticate("127.0.0.1", "", &[]) else {
        panic!()
    };
    assert!(may_view(&principal, &bootstrapped()));
    assert!(!may_view(&principal, &apply_user(&bootstrapped(), "ada", add(UserRole::Admin))));
}

#[test]
fn expired_token_is_distinguished_from_invalid_one() {
    let (config, _) = three_users();
    let (token, hash) = generate().unwrap();
    let now = unix_time();
    let config = apply_user(&config, "bob", add(UserRole::Reader));
    let mut node = Fixture::new(Some(apply_user(&config, "bob", token_of(hash, Some(now - 1)))));
    let outcome = node.level("10.0.0.2", &bearer(&token));
    assert_eq!(outcome, "Expired { user: \"bob\", token: \"t\" }");
    node.config = Some(Arc::new(apply_user(&config, "bob", token_of(hash, Some(now + 600)))));
    assert_eq!(node.level("10.0.0.2", &bearer(&token)), "Query");
}

#[test]
fn invalid_tokens_are_throttled_but_valid_ones_are_not() {
    let (config, [_, writer, _]) = three_users();
    let node = Fixture::new(Some(config));
    for number in 0..10 {
        assert_eq!(
            node.level("10.0.0.2", &bearer(&format!("guess{number}"))),
            "InvalidCredentials"
        );
    }
    let outcome = node.level("10.0.0.2", &bearer("guess"));
    assert!(outcome.starts_with("RateLimited"), "{outcome}");
    assert_eq!(node.level("10.0.0.2", &bearer(&writer)), "Write", "from the same address");
    assert_eq!(node.level("10.0.0.3", &bearer("guess")), "InvalidCredentials");
}

#[tokio::test]
async fn passwords_are_verified_counted_and_remembered() {
    let node = Fixture::new(None);
    let Ok(stored) = node.access.hash("correct horse".to_owned().into()).await else { panic!() };
    let change =
        UserChange::Add { grants: Grants::cluster(UserRole::Admin), password: Some(stored) };
    let config = apply_user(&apply_user(&bootstrapped(), "ada", change.clone()), "bob", change);
    let node = Fixture { config: Some(Arc::new(config.clone())), ..node };
    let verify = |from: &str, user: &str, password: &str| {
        let (user, password) = (user.to_owned(), password.to_owned().into());
        let (peer, access, config) = (peer(from), &node.access, &config);
        async move { access.verify(&peer, user, password, config).await }
    };
    let principal = verify("10.0.0.2", "ada", "correct horse").await.unwrap();
    assert!(principal.check(Need::Admin, Some(&config)).is_ok() && principal.name() == "ada");
    assert_eq!(node.level("10.0.0.9", &basic("ada", "correct horse")), "Admin", "remembered");
    for user in ["ada", "nobody"] {
        assert_eq!(
            verify("10.0.0.3", user, "wrong").await.unwrap_err(),
            AuthError::InvalidCredentials
        );
    }
    // On a busy machine, hashing is slow enough for the limit to refill meanwhile.
    let (started, mut error) = (std::time::Instant::now(), AuthError::InvalidCredentials);
    for guess in 0..100 {
        if error != AuthError::InvalidCredentials || guess >= 10 + started.elapsed().as_secs() {
            break;
        }
        error = verify("10.0.0.3", "ada", "wrong").await.unwrap_err();
    }
    assert!(matches!(error, AuthError::RateLimited { .. }), "{error:?}");
    assert_eq!(
        node.level("10.0.0.3", &basic("ada", "correct horse")),
        "Admin",
        "a cached password still works"
    );
    assert!(verify("10.0.0.3", "bob", "correct horse").await.is_ok(), "behind the same address");
    // As a connection pool does after a node restart.
    let pool = (0..40).map(|_| verify("10.0.0.4", "bob", "correct horse"));
    assert!(futures_util::future::join_all(pool).await.iter().all(Result::is_ok));
}

#[test]
fn each_error_has_status_and_advice() {
    let cases = [
        (AuthError::NotLocal, 403, "quorate user add"),
        (AuthError::NotInCluster, 503, "use another node"),
        (AuthError::UsersOutdated, 503, "use another node"),
        (AuthError::MissingCredentials, 401, "Authorization: Bearer"),
        (AuthError::MalformedHeader, 401, "base64"),
        (AuthError::UntrustedHost, 401, "localhost"),
        (AuthError::BrowserPassword, 403, "Bearer TOKEN"),
        (AuthError::InvalidCredentials, 401, "authentication failed"),
        (
            AuthError::Expired { user: "ada".into(), token: "ci".into() },
            401,
            "quorate user token add ada",
        ),
        (AuthError::RateLimited { seconds: 4 }, 429, "in 4 s"),
        (AuthError::Busy, 503, "use a token"),
    ];
    for (error, code, part) in cases {
        let AuthRejection { status, message, .. } = AuthRejection::from(&error);
        assert!(status.as_u16() == code && message.contains(part), "{status} {message}");
        let response = auth_error_response(&error);
        let challenged = response.headers().contains_key(header::WWW_AUTHENTICATE);
        assert_eq!(challenged, code == 401, "{error:?}");
        assert_eq!(response.headers().contains_key(header::RETRY_AFTER), code == 429);
    }
}

/// A node that accepts the tokens of the returned key.
fn node_with_key() -> (Fixture, Ed25519KeyPair) {
    let pair = Ed25519KeyPair::from_seed_unchecked(&[1; 32]).unwrap();
    let key = parse_public_key(&URL_SAFE_NO_PAD.encode(pair.public_key())).unwrap();
    let mut config = Some(three_users().0);
    let add = SigningChange::AddKey { name: "app".to_owned(), key };
    apply(&mut config, &HostCommand::Signing(add).into()).unwrap();
    (Fixture::new(config), pair)
}

fn sign(pair: &Ed25519KeyPair, claims: &Value) -> String {
    sign_with_header(pair, &json!({ "alg": "EdDSA" }), claims)
}

fn sign_with_header(pair: &Ed25519KeyPair, header: &Value, claims: &Value) -> String {
    let parts = [header, claims];
    let message = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    bearer(&format!("{message}.{}", URL_SAFE_NO_PAD.encode(pair.sign(message.as_bytes()))))
}

#[test]
fn claims_of_a_signed_token_decide_its_access() {
    let ((node, pair), now) = (node_with_key(), unix_time());
    let exp = now + 600;
    for (claims, expected) in [
        (json!({ "id": "demo", "exp": exp }), "Write"),
        (json!({ "id": "demo", "a": "ro", "exp": exp as f64 + 0.5, "iat": now }), "Query"),
        (json!({ "id": "other", "exp": exp }), "nothing"),
        (
            json!({ "p": { "ro": { "ns": ["demo"] }, "rw": null }, "id": "demo", "exp": exp }),
            "Query",
        ),
        (
            json!({ "p": { "ro": { "ns": ["demo"] }, "rwa": { "ns": ["demo"] } }, "exp": exp }),
            "Write",
        ),
        (json!({ "id": "demo" }), "no expiry"),
        (json!({ "a": "rw", "exp": exp }), "names no database"),
        (json!({ "p": {}, "id": "demo", "exp": exp }), "names no database"),
        (json!({ "id": "*", "exp": exp }), "full name"),
        (json!({ "id": "demo", "a": "admin", "exp": exp }), "unknown variant"),
        (json!({ "id": "demo", "exp": now }), "has expired"),
        (json!({ "id": "demo", "exp": -1 }), "has expired"),
        (json!({ "id": "demo", "exp": exp, "nbf": now + 500 }), "not valid yet"),
        (json!({ "id": "demo", "exp": exp, "iat": now + 500 }), "in the future"),
        (json!({ "id": "demo", "exp": exp, "aud": "mail" }), "audience"),
    ] {
        let level = node.level("10.0.0.2", &sign(&pair, &claims));
        assert!(level.contains(expected), "{claims}: {level}");
    }
    let stranger = Ed25519KeyPair::from_seed_unchecked(&[2; 32]).unwrap();
    let forged = sign(&stranger, &json!({ "id": "demo", "exp": exp }));
    assert_eq!(node.level("10.0.0.2", &forged), "InvalidCredentials");
}

#[test]
fn signed_token_may_use_either_name_of_its_algorithm() {
    let (node, pair) = node_with_key();
    let claims = json!({ "id": "demo", "exp": unix_time() + 600 });
    for (header, expected) in [
        (json!({ "alg": "Ed25519", "typ": "JWT", "kid": "app" }), "Write"),
        (json!({ "alg": "EdDSA" }), "Write"),
        (json!({ "alg": "RS256" }), "its algorithm"),
        (json!({ "alg": "none" }), "its algorithm"),
        (json!({ "alg": "Ed25519", "crit": ["b64"], "b64": false }), "extension"),
        (json!({}), "InvalidCredentials"),
    ] {
        let level = node.level("10.0.0.2", &sign_with_header(&pair, &header, &claims));
        assert!(level.contains(expected), "{header}: {level}");
    }
}

#[test]
fn remembered_signed_token_ends_with_its_key() {
    let (mut node, pair) = node_with_key();
    let token = sign(&pair, &json!({ "id": "demo", "exp": unix_time() + 600 }));
    assert_eq!(node.level("10.0.0.2", &token), "Write");
    node.config = Some(Arc::new(three_users().0));
    assert!(node.level("10.0.0.2", &token).contains("revoked"));
}
