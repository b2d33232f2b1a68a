//! JSON body extractors whose rejections use the API's error format.

use std::fmt;
use std::marker::PhantomData;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::rejection::JsonRejection;
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use axum::response::Response;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeOwned, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use super::{ApiError, error_response};
use crate::counted::{Allowance, Counted};

/// Several times what the largest settings take. A body of 2 MB could otherwise take 160.
const ALLOWANCE: Allowance = Allowance { bytes: 16 << 20, elements: usize::MAX };

/// A required JSON body.
pub(crate) struct JsonBody<T>(pub(crate) T);

/// An optional JSON body.
pub(crate) struct JsonBodyOrDefault<T>(pub(crate) T);

/// A value that must be written as an object. serde would also read a struct from an array.
pub(crate) struct Object<T>(pub(crate) T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for Fields<T> {
            type Value = T;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<T, A::Error> {
                T::deserialize(MapAccessDeserializer::new(map))
            }
        }

        deserializer.deserialize_map(Fields(PhantomData)).map(Self)
    }
}

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let (parts, body) = request.into_parts();
        // axum checks the content type only while extracting, so give it a trivial body.
        let headers_only = Request::from_parts(parts.clone(), Body::from("null"));
        let checked = Json::<IgnoredAny>::from_request(headers_only, state).await;
        checked.map(drop).map_err(|it| rejection_response(&it))?;
        let bytes = Bytes::from_request(Request::from_parts(parts, body), state).await;
        typed(&bytes.map_err(|it| rejection_response(&it.into()))?).map(Self).map_err(Into::into)
    }
}

impl<S: Send + Sync, T: DeserializeOwned + Default> FromRequest<S> for JsonBodyOrDefault<T> {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        // Axum's optional extractor would ignore a body that lacks a content type.
        match Bytes::from_request(request, state).await {
            Ok(bytes) if bytes.is_empty() => Ok(Self(T::default())),
            Ok(bytes) => typed(&bytes).map(Self).map_err(Into::into),
            Err(rejection) => Err(rejection_response(&rejection.into())),
        }
    }
}

/// Reads an object as a `T`. As in JSON Schema, `5.0` is an integer.
fn typed<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    let invalid =
        |rejection: JsonRejection| ApiError::new(rejection.status(), rejection.body_text());
    let too_large =
        |_| ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "the body has too many values");
    let parse = || Json::<Counted<Map<String, Value>>>::from_bytes(bytes);
    let Json(Counted(object)) = ALLOWANCE.spend(parse).map_err(too_large)?.0.map_err(invalid)?;
    let mut value = Value::Object(object);
    normalize_integers(&mut value);
    Json::from_bytes(value.to_string().as_bytes()).map(|Json(body)| body).map_err(invalid)
}

fn normalize_integers(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.values_mut().for_each(normalize_integers),
        Value::Array(items) => items.iter_mut().for_each(normalize_integers),
        Value::Number(number) if number.is_f64() => {
            let whole = number.as_f64().and_then(|real| real.to_string().parse::<i128>().ok());
            if let Some(whole) = whole.and_then(serde_json::Number::from_i128) {
                *number = whole;
            }
        }
        _ => {}
    }
}

/// The body of an operation that has no fields. Ignoring one such as `dry_run` would carry out a
/// change that was not meant.
pub(crate) type NoBody = JsonBodyOrDefault<Empty>;

/// A body or a query without fields.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Empty {}

pub(crate) fn rejection_response(rejection: &JsonRejection) -> Response {
    error_response(rejection.status(), &rejection.body_text())
}
