//! Creates a database with its content, for every command that does so.

use std::collections::BTreeMap;
use std::io::{Cursor, Read};

use quorate_service::api::databases::{CreateRequest, ImportRequest};
use quorate_service::api::maintenance::RestoreResponse;

use super::database_file::{DatabaseFile, upload};
use super::{print_warnings, warn_if_pending};
use crate::api_client::{Client, segment};
use crate::exit::Failure;

/// The files of a new database, by shard.
pub(super) type Files = BTreeMap<String, DatabaseFile>;

/// Creates `name` from `files`, or nothing if that fails. Shows the progress, and any warnings.
pub(super) fn create(
    client: &Client,
    name: &str,
    request: CreateRequest,
    files: Files,
) -> Result<RestoreResponse, Failure> {
    let response =
        send(name, request, files, |path, body, bytes| upload(client, path, body, bytes))?;
    print_warnings(&response.warnings);
    Ok(response)
}

/// Like [`create`], without a progress bar.
pub(super) fn create_quietly(
    client: &Client,
    name: &str,
    request: CreateRequest,
    files: Files,
) -> Result<RestoreResponse, Failure> {
    send(name, request, files, |path, mut body, _| client.upload(path, &mut body))
}

fn send(
    name: &str,
    CreateRequest { settings, like, .. }: CreateRequest,
    files: Files,
    post: impl FnOnce(&str, Box<dyn Read>, u64) -> Result<RestoreResponse, Failure>,
) -> Result<RestoreResponse, Failure> {
    let sizes = BTreeMap::from_iter(files.iter().map(|(shard, it)| (shard.clone(), it.bytes)));
    let bytes: u64 = sizes.values().sum();
    let request = serde_json::json!(ImportRequest { settings, like, files: sizes }).to_string();
    let request_bytes = request.len() as u64;
    let path = format!("/db/{}/import?request_bytes={request_bytes}", segment(name));
    let append = |body: Box<dyn Read>, it: DatabaseFile| Box::new(body.chain(it.file)) as _;
    let body = files.into_values().fold(Box::new(Cursor::new(request)) as _, append);
    conclude(name, post(&path, body, request_bytes + bytes))
}

/// Explains the outcome of a request that creates `name` with content.
pub(super) fn conclude(
    name: &str,
    sent: Result<RestoreResponse, Failure>,
) -> Result<RestoreResponse, Failure> {
    let response = sent.map_err(|failure| match failure {
        Failure::OutcomeUnknown(message) => Failure::OutcomeUnknown(format!(
            "{message}. Database {name} is either complete or dropped again; see `quorate db list`"
        )),
        other => other,
    })?;
    warn_if_pending(&response.pending);
    Ok(response)
}
