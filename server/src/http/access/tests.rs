//! Tests of authentication and authorization, without a running node.

use std::time::UNIX_EPOCH;

use axum::http::header;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_core::configuration::{AccessToken, Addresses, ConfigCommand, UserChange, apply};
use quorate_core::{ClusterId, NodeId, Start};

use super::refusals::in_words;
use super::*;

/// A cluster of one server, without users.
pub(super) fn founded() -> Configuration {
    let mut document = None;
    let node = SocketAddr::from(([127, 0, 0, 1], 2434));
    let found = ConfigCommand::Found {
        cluster: ClusterId(1),
        group: "demo".to_owned(),
        node: NodeId(1),
        name: "n1".to_owned(),
        addresses: Addresses { node, client: None, http: None },
        start: Start::new(1, 1),
        defaults: Box::default(),
    };
    apply(&mut document, &found).unwrap();
    document.unwrap()
}

fn with(document: &Configuration, user: &str, change: UserChange) -> Configuration {
    let mut document = Some(document.clone());
    apply(&mut document, &ConfigCommand::User { name: user.to_owned(), change }).unwrap();
    document.unwrap()
}

fn token_of(hash: TokenHash, expires: Option<u64>) -> UserChange {
    let token = AccessToken { hash, made: 0, expires };
    UserChange::AddToken { name: "t".to_owned(), token }
}

fn add(role: UserRole) -> UserChange {
    UserChange::Add { role, password: None }
}

/// A configuration with users named `admin`, `writer` and `reader`, and their tokens in that order.
fn three() -> (Configuration, [String; 3]) {
    let mut document = founded();
    let roles = [UserRole::Admin, UserRole::Writer, UserRole::Reader];
    let tokens = roles.map(|role| {
        let (token, hash) = generate().unwrap();
        let name = role.to_string();
        document = with(&with(&document, &name, add(role)), &name, token_of(hash, None));
        token.to_string()
    });
    (document, tokens)
}

struct World {
    access: Access,
    admin: String,
    document: Option<Arc<Configuration>>,
}

impl World {
    fn new(document: Option<Configuration>) -> Self {
        let data = tempfile::tempdir().unwrap();
        let token = Token::of(data.path()).unwrap();
        token.write(data.path()).unwrap();
        let admin = std::fs::read_to_string(crate::token::path(data.path())).unwrap();
        let access = Access::new(token).unwrap();
        Self { access, admin: admin.trim().to_owned(), document: document.map(Arc::new) }
    }

    fn known(&self, from: &str, shown: &str) -> Known {
        self.asking(from, shown, &[])
    }

    /// Like `known`, with extra headers.
    fn asking(&self, from: &str, shown: &str, more: &[(header::HeaderName, &str)]) -> Known {
        let mut headers = HeaderMap::new();
        if !shown.is_empty() {
            headers.insert(header::AUTHORIZATION, shown.parse().unwrap());
        }
        headers.extend(more.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())));
        self.access.asking(peer(from), &headers, self.document.as_ref())
    }

    /// The highest access granted, or the name of the error.
    fn may(&self, from: &str, shown: &str) -> String {
        self.may_with(from, shown, &[])
    }

    /// Like `may`, with extra headers.
    fn may_with(&self, from: &str, shown: &str, more: &[(header::HeaderName, &str)]) -> String {
        let needs = [Need::Admin, Need::Write, Need::Query, Need::Look];
        match self.asking(from, shown, more) {
            Known::No(why) => format!("{:?}", self.access.counted(peer(from), why)),
            Known::Verify { user, .. } => format!("verify {user}"),
            Known::Yes(who) => {
                let may = |need: &Need| who.may(*need, self.document.as_deref());
                needs.into_iter().find(may).map_or("nothing".to_owned(), |need| format!("{need:?}"))
            }
        }
    }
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

const HERE: [&str; 5] = ["127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1", "10.0.0.1"];
const ELSEWHERE: [&str; 4] = ["10.0.0.2", "0.0.0.0", "::ffff:10.0.0.2", "fe80::1"];

#[test]
fn without_users_only_local_clients_are_admitted() {
    let world = World::new(Some(founded()));
    for from in HERE {
        assert_eq!(world.may(from, ""), "View", "{from}");
        assert_eq!(world.may(from, &bearer("wrong")), "View", "{from}");
        assert_eq!(world.may(from, &bearer(&world.admin)), "Admin", "{from}");
    }
    for from in ELSEWHERE {
        for shown in ["", &bearer("wrong"), &bearer(&world.admin), &basic("ada", "x")] {
            assert_eq!(world.may(from, shown), "NotLocal", "{from}");
        }
    }
}

#[test]
fn without_users_host_name_requires_admin_token() {
    let world = World::new(Some(founded()));
    let name = [(header::HOST, "evil.example:2480")];
    for shown in ["", &bearer("wrong")] {
        assert_eq!(world.may_with("127.0.0.1", shown, &name), "UntrustedHost");
        let address = [(header::HOST, "127.0.0.1:2480")];
        assert_eq!(world.may_with("127.0.0.1", shown, &address), "View");
    }
    assert_eq!(world.may_with("127.0.0.1", &bearer(&world.admin), &name), "Admin");
}

#[test]
fn remote_clients_are_rejected_before_joining_a_cluster() {
    let world = World::new(None);
    assert_eq!(world.may("127.0.0.1", ""), "View");
    assert_eq!(world.may("127.0.0.1", &bearer(&world.admin)), "Admin");
    assert_eq!(world.may("10.0.0.2", &bearer(&world.admin)), "NotInCluster");
}

#[test]
fn with_users_credentials_are_required_and_roles_apply() {
    let (document, [admin, writer, reader]) = three();
    let world = World::new(Some(document));
    for from in HERE.into_iter().chain(ELSEWHERE) {
        assert_eq!(world.may(from, ""), "MissingCredentials", "{from}");
        assert_eq!(world.may(from, "Negotiate x"), "MalformedHeader", "{from}");
        assert_eq!(world.may(from, &bearer(&admin)), "Admin", "{from}");
        assert_eq!(world.may(from, &bearer(&writer)), "Write", "{from}");
        assert_eq!(world.may(from, &bearer(&reader)), "Query", "{from}");
        assert_eq!(world.may(from, &bearer(&world.admin)), "Admin", "{from}");
        let wrong = bearer(&admin[..admin.len() - 1]);
        assert_eq!(world.may(from, &wrong), "InvalidCredentials", "{from}");
        assert_eq!(world.may(from, &basic("admin", "guess")), "verify admin");
    }
}

#[test]
fn browser_page_may_use_token_but_not_password() {
    let (document, [admin, ..]) = three();
    let world = World::new(Some(document));
    for origin in ["http://elsewhere.example", "null", "http://127.0.0.1:2480"] {
        let page = [(header::ORIGIN, origin)];
        assert_eq!(
            world.may_with("127.0.0.1", &basic("admin", "x"), &page),
            "BrowserPassword",
            "{origin}"
        );
        assert_eq!(world.may_with("127.0.0.1", &bearer(&admin), &page), "Admin", "{origin}");
    }
}

#[test]
fn token_rights_follow_current_configuration() {
    let (document, [_, writer, _]) = three();
    let mut world = World::new(Some(document.clone()));
    let Known::Yes(who) = world.known("10.0.0.2", &bearer(&writer)) else { panic!() };
    assert!(still(&who, &document));
    let demoted = with(&document, "writer", UserChange::Role(UserRole::Reader));
    world.document = Some(Arc::new(demoted.clone()));
    assert_eq!(world.may("10.0.0.2", &bearer(&writer)), "Query");
    assert!(still(&who, &demoted) && !who.may(Need::Write, Some(&demoted)));
    let gone = with(&document, "writer", UserChange::DropToken { name: "t".to_owned() });
    world.document = Some(Arc::new(gone.clone()));
    assert_eq!(world.may("10.0.0.2", &bearer(&writer)), "InvalidCredentials");
    assert!(!still(&who, &gone), "an existing subscriber loses access");
    let (_, other) = generate().unwrap();
    let again = with(&gone, "writer", token_of(other, None));
    assert!(!still(&who, &again), "a new token with the same name does not restore access");
}

#[test]
fn first_user_revokes_anonymous_access() {
    let world = World::new(Some(founded()));
    let Known::Yes(who) = world.known("127.0.0.1", "") else { panic!() };
    assert!(still(&who, &founded()));
    assert!(!still(&who, &with(&founded(), "ada", add(UserRole::Admin))));
}

#[test]
fn expired_token_is_distinguished_from_invalid_one() {
    let (document, _) = three();
    let (token, hash) = generate().unwrap();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let document = with(&document, "bob", add(UserRole::Reader));
    let mut world = World::new(Some(with(&document, "bob", token_of(hash, Some(now - 1)))));
    let said = world.may("10.0.0.2", &bearer(&token));
    assert_eq!(said, "Expired { user: \"bob\", token: \"t\" }");
    world.document = Some(Arc::new(with(&document, "bob", token_of(hash, Some(now + 600)))));
    assert_eq!(world.may("10.0.0.2", &bearer(&token)), "Query");
}

#[test]
fn invalid_tokens_are_throttled_but_valid_ones_are_not() {
    let (document, [_, writer, _]) = three();
    let world = World::new(Some(document));
    for number in 0..10 {
        assert_eq!(world.may("10.0.0.2", &bearer(&format!("guess{number}"))), "InvalidCredentials");
    }
    let said = world.may("10.0.0.2", &bearer("guess"));
    assert!(said.starts_with("RateLimited"), "{said}");
    assert_eq!(world.may("10.0.0.2", &bearer(&writer)), "Write", "from the same address");
    assert_eq!(world.may("10.0.0.3", &bearer("guess")), "InvalidCredentials");
}

#[tokio::test]
async fn passwords_are_verified_counted_and_remembered() {
    let world = World::new(None);
    let Ok(stored) = world.access.hash("correct horse".to_owned().into()).await else { panic!() };
    let change = UserChange::Add { role: UserRole::Admin, password: Some(stored) };
    let document = with(&with(&founded(), "ada", change.clone()), "bob", change);
    let world = World { document: Some(Arc::new(document.clone())), ..world };
    let verify = |from: &str, user: &str, password: &str| {
        let (user, password) = (user.to_owned(), password.to_owned().into());
        world.access.verify(peer(from), user, password, &document)
    };
    let who = verify("10.0.0.2", "ada", "correct horse").await.unwrap();
    assert!(who.may(Need::Admin, Some(&document)) && who.name() == "ada");
    assert_eq!(world.may("10.0.0.9", &basic("ada", "correct horse")), "Admin", "remembered");
    for user in ["ada", "nobody"] {
        assert_eq!(verify("10.0.0.3", user, "wrong").await.unwrap_err(), Denied::Wrong);
    }
    for _ in 0..9 {
        let _ = verify("10.0.0.3", "ada", "wrong").await;
    }
    let often = verify("10.0.0.3", "ada", "correct horse, too late").await.unwrap_err();
    assert!(matches!(often, Denied::TooOften { .. }), "{often:?}");
    assert_eq!(
        world.may("10.0.0.3", &basic("ada", "correct horse")),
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
    let user = || ("ada".to_owned(), "ci".to_owned());
    let (name, token) = user();
    let cases = [
        (Denied::NotLocal, 403, "quorate user add"),
        (Denied::InNoCluster, 503, "use another node"),
        (Denied::Nameless, 401, "Authorization: Bearer"),
        (Denied::Unreadable, 401, "base64"),
        (Denied::ByName, 401, "localhost"),
        (Denied::Page, 403, "Bearer TOKEN"),
        (Denied::Wrong, 401, "authentication failed"),
        (Denied::Expired { user: name, token }, 401, "quorate user token add ada"),
        (Denied::TooOften { seconds: 4 }, 429, "in 4 s"),
        (Denied::Busy, 503, "use a token"),
    ];
    for (why, code, part) in cases {
        let (status, said) = in_words(&why);
        assert!(status.as_u16() == code && said.contains(part), "{status} {said}");
        let response = denied(&why);
        let challenged = response.headers().contains_key(header::WWW_AUTHENTICATE);
        assert_eq!(challenged, code == 401, "{why:?}");
        assert_eq!(response.headers().contains_key(header::RETRY_AFTER), code == 429);
    }
}
