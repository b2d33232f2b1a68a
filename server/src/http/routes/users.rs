//! `/users`: user and token management for admins.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use quorate_core::Command;
use quorate_core::configuration::{
    AccessToken, ConfigCommand, Configuration, Grants, User, UserChange, UserRole, WILDCARD,
};
use quorate_core::wire::BarrierScope;
use serde_json::json;

use super::barrier;
use super::databases::not_in_cluster;
use crate::api::admin::ChangeResponse;
use crate::api::users::{EXPIRES_MAX, Password, TokenView, UserRequest, UserResponse, UserView};
use crate::auth;
use crate::auth::{Principal, is_expired, unix_time};
use crate::http::body::JsonBody;
use crate::http::{App, error_response};

impl UserRequest {
    fn user(&self) -> &str {
        let (Self::Add { user, .. }
        | Self::Drop { user }
        | Self::SetRole { user, .. }
        | Self::Grant { user, .. }
        | Self::Revoke { user, .. }
        | Self::SetPassword { user, .. }
        | Self::AddToken { user, .. }
        | Self::DropToken { user, .. }) = self;
        user
    }
}

/// `role` on each of `databases`, or on the whole cluster if there are none.
fn grants(role: UserRole, databases: Vec<String>) -> Grants {
    match databases.is_empty() {
        true => Grants::cluster(role),
        false => databases.into_iter().map(|pattern| (pattern, role)).collect(),
    }
}

pub(crate) async fn list(State(app): State<App>) -> Response {
    let Some(configuration) = app.handle.configuration() else { return not_in_cluster() };
    let now = unix_time();
    let views: Vec<UserView> =
        configuration.users.iter().map(|(name, user)| view(name, user, now)).collect();
    Json(views).into_response()
}

fn view(name: &str, user: &User, now: u64) -> UserView {
    let token = |(name, token): (&String, &AccessToken)| TokenView {
        name: name.clone(),
        made: token.created,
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

pub(crate) async fn change(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<UserRequest>,
) -> Response {
    let mut detail = json!(request);
    if let Some(password) = detail.get_mut("password") {
        *password = "***".into();
    }
    app.auth.audit.action(&principal, "user change requested", detail);
    let Some(configuration) = app.handle.configuration() else { return not_in_cluster() };
    let user = request.user().to_owned();
    if let UserRequest::AddToken { name, .. } = &request {
        let blocking = expired(configuration.users.get(&user), name.as_deref());
        for token in blocking {
            let change = UserChange::DropToken { name: token };
            let command = ConfigCommand::User { name: user.clone(), change };
            // If this fails, adding the new token reports the conflict.
            let _ = app.handle.command(Command::Change(command)).await;
        }
    }
    let prepared = match prepare_change(&app, &configuration, request).await {
        Ok(prepared) => prepared,
        Err(response) => return response,
    };
    let command = ConfigCommand::User { name: user, change: prepared.change };
    let change = barrier::commit(&app, Command::Change(command), BarrierScope::Configuration).await;
    let committed = matches!(change, ChangeResponse::Done { .. });
    let (token, name) = prepared.token.filter(|_| committed).unzip();
    Json(UserResponse { change, token, name }).into_response()
}

/// A user change and, for `AddToken`, the new token and its name.
struct PreparedChange {
    change: UserChange,
    token: Option<(String, String)>,
}

async fn prepare_change(
    app: &App,
    configuration: &Configuration,
    request: UserRequest,
) -> Result<PreparedChange, Response> {
    let hash = async |password: Option<Password>| match password {
        Some(password) => app.auth.hash(password).await.map(Some),
        None => Ok(None),
    };
    let change = match request {
        UserRequest::Add { role, databases, password, .. } => {
            UserChange::Add { grants: grants(role, databases), password: hash(password).await? }
        }
        UserRequest::Drop { .. } => UserChange::Drop,
        UserRequest::SetRole { role, .. } => {
            UserChange::Grant { pattern: WILDCARD.to_owned(), role }
        }
        UserRequest::Grant { role, database, .. } => UserChange::Grant { pattern: database, role },
        UserRequest::Revoke { database, .. } => UserChange::Revoke { pattern: database },
        UserRequest::SetPassword { password, .. } => UserChange::Password(hash(password).await?),
        UserRequest::AddToken { user, name, expires_seconds, role, databases } => {
            let is_limited = role.is_some() || !databases.is_empty();
            let limit = is_limited.then(|| grants(role.unwrap_or(UserRole::Admin), databases));
            let name = name.unwrap_or_else(|| free_name(configuration.users.get(&user)));
            return new_token(name, expires_seconds, limit)
                .map_err(|(code, problem)| error_response(code, &problem));
        }
        UserRequest::DropToken { name, .. } => UserChange::DropToken { name },
    };
    Ok(PreparedChange { change, token: None })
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

fn new_token(
    name: String,
    expires_seconds: Option<u64>,
    limit: Option<Grants>,
) -> Result<PreparedChange, (StatusCode, String)> {
    if expires_seconds.is_some_and(|seconds| seconds == 0 || seconds > EXPIRES_MAX.as_secs()) {
        let problem = "\"expires_seconds\" must be between 1 and 3153600000 (100 years); omit it for a \
             token that does not expire";
        return Err((StatusCode::BAD_REQUEST, problem.to_owned()));
    }
    let (token, hash) =
        auth::generate().map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    let created = unix_time();
    let expires = expires_seconds.map(|seconds| created + seconds);
    let value = AccessToken { hash, created, expires, limit };
    let change = UserChange::AddToken { name: name.clone(), token: value };
    Ok(PreparedChange { change, token: Some((token.to_string(), name)) })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_core::configuration::TokenHash;

    use super::*;

    #[test]
    fn request_debug_output_redacts_password() {
        let text = r#"{"todo": "add", "user": "ada", "role": "admin", "password": "do-not-print"}"#;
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
        let user = User { grants: Grants::default(), password: None, tokens: tokens.into() };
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
        let mut user = User { grants: Grants::default(), password: None, tokens: tokens.into() };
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
            assert!(new_token("t".to_owned(), Some(wrong), None).is_err());
        }
        let prepared = new_token("t".to_owned(), Some(60), None).unwrap_or_else(|_| panic!());
        let UserChange::AddToken { token, .. } = prepared.change else { panic!() };
        assert_eq!(token.expires, Some(token.created + 60));
    }

    #[test]
    fn response_with_token_round_trips() {
        let change = ChangeResponse::done(3, Vec::new());
        let response =
            UserResponse { change, token: Some("x".to_owned()), name: Some("t".to_owned()) };
        let text = serde_json::to_string(&response).unwrap();
        assert_eq!(text, r#"{"outcome":"done","version":3,"token":"x","name":"t"}"#);
        let parsed: UserResponse = serde_json::from_str(&text).unwrap();
        assert_eq!(parsed.token.as_deref(), Some("x"));
    }
}
