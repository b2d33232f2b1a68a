//! `/admin/users`: user and token management for admins.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use quorate_node::Command;
use quorate_node::configuration::{
    AccessToken, Grants, HostCommand, HostRejection, HostState, User, UserChange,
};
use serde_json::{Value, json};

use super::barrier::{self, Changed};
use super::databases::not_in_cluster;
use crate::api::admin::Change;
use crate::api::users::{
    EXPIRES_MAX, GrantRequest, NewToken, PasswordRequest, TokenRequest, TokenView, UserRequest,
    UserView,
};
use crate::auth::{self, Need, Principal, is_expired, unix_time};
use crate::http::App;
use crate::web::ApiError;
use crate::web::body::{JsonBody, JsonBodyOrDefault, NoBody};

/// `GET /identity`: the caller's own name and role.
pub(crate) async fn identity(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
) -> Json<Value> {
    Json(json!({
        "user": principal.name(),
        "role": principal.cluster_role(app.handle.configuration().as_deref()),
        "anonymous": principal.is_anonymous(),
        "administers_databases": app.auth.check(&principal, Need::SomeAdmin).is_ok(),
    }))
}

pub(crate) async fn list(State(app): State<App>) -> Response {
    let Some(configuration) = app.handle.configuration() else { return not_in_cluster() };
    let now = unix_time();
    let views: Vec<UserView> = HostState::of(&configuration)
        .users
        .iter()
        .map(|(name, user)| view(name, user, now))
        .collect();
    Json(views).into_response()
}

fn view(name: &str, user: &User, now: u64) -> UserView {
    let token = |(name, token): (&String, &AccessToken)| TokenView {
        name: name.clone(),
        created: token.created,
        expires: token.expires,
        expired: is_expired(token, now),
        limit: token.limit.clone(),
    };
    UserView {
        user: name.to_owned(),
        role: user.grants.cluster_role(),
        grants: user.grants.clone(),
        password: user.password.is_some(),
        tokens: user.tokens.iter().map(token).collect(),
    }
}

pub(crate) async fn show(
    State(app): State<App>,
    Path(name): Path<String>,
) -> Result<Json<UserView>, Response> {
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let unknown = || ApiError::from(HostRejection::UnknownUser { name: format!("{name:.80}") });
    Ok(Json(view(&name, HostState::of(&config).users.get(&name).ok_or_else(unknown)?, unix_time())))
}

pub(crate) async fn add(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(user): Path<String>,
    JsonBody(request): JsonBody<UserRequest>,
) -> Result<(StatusCode, Change), Response> {
    let password = match request.password {
        Some(password) => Some(app.auth.hash(password).await?),
        None => None,
    };
    let change = UserChange::Add { grants: request.grants, password };
    Ok((StatusCode::CREATED, commit(&app, &principal, user, change).await?))
}

pub(crate) async fn remove(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(user): Path<String>,
    _: NoBody,
) -> Changed {
    commit(&app, &principal, user, UserChange::Drop).await
}

pub(crate) async fn grant(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path((user, pattern)): Path<(String, String)>,
    JsonBody(request): JsonBody<GrantRequest>,
) -> Changed {
    commit(&app, &principal, user, UserChange::Grant { pattern, role: request.role }).await
}

pub(crate) async fn revoke(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path((user, pattern)): Path<(String, String)>,
    _: NoBody,
) -> Changed {
    commit(&app, &principal, user, UserChange::Revoke { pattern }).await
}

pub(crate) async fn set_password(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(user): Path<String>,
    JsonBody(request): JsonBody<PasswordRequest>,
) -> Changed {
    let hash = app.auth.hash(request.password).await?;
    commit(&app, &principal, user, UserChange::Password(Some(hash))).await
}

pub(crate) async fn remove_password(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(user): Path<String>,
    _: NoBody,
) -> Changed {
    commit(&app, &principal, user, UserChange::Password(None)).await
}

pub(crate) async fn add_token(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(user): Path<String>,
    JsonBodyOrDefault(request): JsonBodyOrDefault<TokenRequest>,
) -> Result<(StatusCode, Json<NewToken>), Response> {
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let (secret, token) = new_token(request.expires_seconds, request.limit)?;
    for name in expired(HostState::of(&config).users.get(&user), request.name.as_deref()) {
        let change = UserChange::DropToken { name };
        let command = HostCommand::User { name: user.clone(), change }.into();
        // If this fails, adding the new token reports the conflict.
        let _ = app.handle.command(Command::Change(command)).await;
    }
    let name = request.name.unwrap_or_else(|| free_name(HostState::of(&config).users.get(&user)));
    let change = UserChange::AddToken { name: name.clone(), token };
    let change = commit(&app, &principal, user, change).await?;
    Ok((StatusCode::CREATED, Json(NewToken { change, token: secret, name })))
}

pub(crate) async fn remove_token(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path((user, name)): Path<(String, String)>,
    _: NoBody,
) -> Changed {
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let is_name =
        HostState::of(&config).users.get(&user).is_some_and(|it| it.tokens.contains_key(&name));
    // The request would be logged with the secret in it.
    if auth::looks_like_token(&name) && !is_name {
        let message = "this is a token, not its name; `quorate user list` shows the names";
        return Err(ApiError::new(StatusCode::NOT_FOUND, message).into());
    }
    commit(&app, &principal, user, UserChange::DropToken { name }).await
}

/// Logs a change without its hashes, and commits it.
async fn commit(app: &App, principal: &Principal, user: String, change: UserChange) -> Changed {
    let (action, mut detail) = match &change {
        UserChange::Add { grants, password } => {
            ("add", json!({ "grants": grants, "password": password.as_ref().map(|_| "***") }))
        }
        UserChange::Drop => ("drop", json!({})),
        UserChange::Grant { pattern, role } => {
            ("grant", json!({ "database": pattern, "role": role }))
        }
        UserChange::Revoke { pattern } => ("revoke", json!({ "database": pattern })),
        UserChange::Password(hash) => {
            ("set-password", json!({ "password": hash.as_ref().map(|_| "***") }))
        }
        UserChange::AddToken { name, token } => {
            ("add-token", json!({ "name": name, "expires": token.expires, "limit": token.limit }))
        }
        UserChange::DropToken { name } => ("drop-token", json!({ "name": name })),
    };
    (detail["change"], detail["user"]) = (json!(action), json!(user));
    app.auth.audit.action(principal, "user change requested", detail);
    barrier::submit(app, HostCommand::User { name: user, change }.into()).await
}

/// Expired tokens that block a new one, because they have its name or the user is at the token
/// limit.
fn expired(user: Option<&Arc<User>>, name: Option<&str>) -> Vec<String> {
    let Some(user) = user else { return Vec::new() };
    let now = unix_time();
    let is_full = user.tokens.len() >= User::TOKENS_MAX;
    let expired = user.tokens.iter().filter(|(_, token)| is_expired(token, now));
    let names = expired.map(|(name, _)| name.clone());
    names.filter(|existing| is_full || Some(existing.as_str()) == name).collect()
}

/// The first unused name among `token-1`, `token-2`, ….
fn free_name(user: Option<&Arc<User>>) -> String {
    let taken = |name: &String| user.is_some_and(|user| user.tokens.contains_key(name));
    let mut names = (1..).map(|number: u32| format!("token-{number}"));
    names.find(|name| !taken(name)).unwrap_or_default()
}

/// A new secret, and the token that the cluster stores for it.
fn new_token(
    expires_seconds: Option<u64>,
    limit: Option<Grants>,
) -> Result<(String, AccessToken), ApiError> {
    if expires_seconds.is_some_and(|seconds| seconds == 0 || seconds > EXPIRES_MAX.as_secs()) {
        let problem = "\"expires_seconds\" must be between 1 and 3153600000 (100 years); omit it for a \
             token that does not expire";
        return Err(ApiError::invalid(problem));
    }
    let (token, hash) = auth::generate()
        .map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error))?;
    let created = unix_time();
    let expires = expires_seconds.map(|seconds| created + seconds);
    Ok((token.to_string(), AccessToken { hash, created, expires, limit }))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_node::configuration::TokenHash;

    use super::*;

    #[test]
    fn request_debug_output_redacts_password() {
        let text = r#"{"grants": {"*": "admin"}, "password": "do-not-print"}"#;
        let request: UserRequest = serde_json::from_str(text).unwrap();
        assert!(!format!("{request:?}").contains("do-not-print"), "{request:?}");
        assert!(serde_json::to_string(&request).unwrap().contains("do-not-print"));
        let wrong = text.replace("admin", "root");
        let error = serde_json::from_str::<UserRequest>(&wrong).unwrap_err().to_string();
        assert!(error.contains("reader") && !error.contains("do-not-print"), "{error}");
    }

    #[test]
    fn unnamed_token_gets_first_unused_name() {
        let token =
            AccessToken { hash: TokenHash([0; 32]), created: 0, expires: None, limit: None };
        let tokens = ["token-1", "token-3", "ci"].map(|name| (name.to_owned(), token.clone()));
        let user = User {
            grants: Grants::default(),
            password: None,
            tokens: tokens.into(),
            added: Default::default(),
        };
        assert_eq!(free_name(Some(&Arc::new(user.clone()))), "token-2");
        assert_eq!(free_name(None), "token-1");
        let none = User { tokens: BTreeMap::new(), ..user };
        assert_eq!(free_name(Some(&Arc::new(none))), "token-1");
    }

    #[test]
    fn expired_tokens_are_dropped_when_blocking_a_new_one() {
        let token =
            |expires| AccessToken { hash: TokenHash([0; 32]), created: 0, expires, limit: None };
        let tokens = [("ci", Some(5)), ("old", Some(6)), ("new", Some(u64::MAX)), ("always", None)];
        let tokens = tokens.map(|(name, expires)| (name.to_owned(), token(expires)));
        let mut user = User {
            grants: Grants::default(),
            password: None,
            tokens: tokens.into(),
            added: Default::default(),
        };
        let blocking = |user: &User, name| expired(Some(&Arc::new(user.clone())), name);
        assert_eq!(blocking(&user, Some("ci")), ["ci"]);
        assert!(blocking(&user, Some("new")).is_empty() && blocking(&user, None).is_empty());
        let more = (0..User::TOKENS_MAX).map(|n| (format!("t{n}"), token(None)));
        user.tokens.extend(more);
        assert_eq!(blocking(&user, None), ["ci", "old"]);
    }

    #[test]
    fn token_lifetime_is_bounded() {
        for wrong in [0, EXPIRES_MAX.as_secs() + 1, u64::MAX] {
            assert!(new_token(Some(wrong), None).is_err());
        }
        let (_, token) = new_token(Some(60), None).unwrap();
        assert_eq!(token.expires, Some(token.created + 60));
    }

    #[test]
    fn response_of_a_later_release_is_understood() {
        let text = r#"{"version":3,"pending":[],"warnings":[],"token":"x","name":"t","new":{}}"#;
        assert_eq!(serde_json::from_str::<NewToken>(text).unwrap().token, "x");
    }
}
