//! Bodies of the routes that run SQL.

use base64::Engine as _;
use quorate_node::sql::Value;
use std::collections::BTreeMap;
use std::fmt;

use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::blob_text::UNPADDED;

/// Error kind of an insert while the shard's static owner is down.
pub const OWNER_AWAY: &str = "owner-away";

/// The body of `/execute` and `/query`: one statement, or several in one transaction.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SqlBody {
    /// The text of a single statement, as an alternative to a list of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sql: Option<String>,
    /// Parameters for `sql`: an array for `?`, an object for `:name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub args: Option<SqlArgs>,
    /// Statements to run atomically.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub statements: Vec<StatementBody>,
    /// Timeout in milliseconds, capped at one hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// For `/query`: `local` or `linearizable`. Defaults to the database's `readQuorum`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consistency: Option<ConsistencyBody>,
    /// For `/query`, instead of `consistency`: read data at least as new as the response that
    /// returned this token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// For `/execute`: an idempotency key for exactly-once execution.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub once: Option<OnceBody>,
    /// Whether the response has its place in the change feed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub feed: bool,
}

/// One of the statements that a [`SqlBody`] runs atomically, with its parameters.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StatementBody {
    pub sql: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub args: Option<SqlArgs>,
}

/// Parameters of a statement.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum SqlArgs {
    /// For `?` and `?NNN`.
    List(Vec<serde_json::Value>),
    /// For `:name`, `@name` and `$name`.
    Named(BTreeMap<String, serde_json::Value>),
}

/// Hand-written because `#[serde(untagged)]` would buffer the input and parse it twice.
impl<'de> Deserialize<'de> for SqlArgs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ListOrObject;

        impl<'de> Visitor<'de> for ListOrObject {
            type Value = SqlArgs;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list of values for ?, or an object for :name")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<SqlArgs, A::Error> {
                Vec::deserialize(SeqAccessDeserializer::new(list)).map(SqlArgs::List)
            }

            fn visit_map<A: MapAccess<'de>>(self, object: A) -> Result<SqlArgs, A::Error> {
                BTreeMap::deserialize(MapAccessDeserializer::new(object)).map(SqlArgs::Named)
            }
        }

        deserializer.deserialize_any(ListOrObject)
    }
}

/// The consistency level of a query.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConsistencyBody {
    /// Read the receiving node's copy as it is.
    Local,
    /// See every write acknowledged before the query.
    Linearizable,
}

/// The response to a successful transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SqlResponse {
    /// The log index that the results reflect.
    pub lsn: u64,
    /// A consistency token. A later query with it, on any node, sees at least this state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// Present if it was requested and the change feed is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feed: Option<FeedPlace>,
    /// The result of each statement.
    pub results: Vec<ResultBody>,
}

/// The end of the change feed in the state that a transaction has read or left.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FeedPlace {
    pub position: String,
    /// The state reflects exactly the events whose `source.lsn` is at most this.
    pub lsn: u64,
}

/// The result of one statement.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ResultBody {
    pub columns: Vec<String>,
    /// The rows; a BLOB is `{"base64": "..."}`.
    pub rows: Vec<Vec<serde_json::Value>>,
    /// Rows changed by the statement itself.
    pub affected: u64,
    /// The rowid of the last row that it inserted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_insert_rowid: Option<i64>,
}

/// An idempotency key for `/execute`: the request is applied once, however often it is sent.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OnceBody {
    /// A session of the same shard.
    pub session: String,
    /// The request's sequence number: at least 1, and unique within the session.
    pub sequence: u64,
    /// The client has received responses up to this sequence number and will not resend those
    /// requests. Less than `sequence`; initially 0.
    #[serde(default)]
    pub acknowledged: u64,
}

/// Maximum number of statements in a transaction.
pub(crate) const STATEMENTS_MAX: usize = 128 * 1024;

/// Converts a JSON parameter to an SQL value. The padding of base64 is optional.
pub fn value(json: serde_json::Value) -> Result<Value, String> {
    use serde_json::Value as Json;
    Ok(match json {
        Json::Null => Value::Null,
        Json::Bool(flag) => Value::Integer(i64::from(flag)),
        Json::Number(number) => match (number.as_i64(), number.as_f64()) {
            (Some(integer), _) => Value::Integer(integer),
            // Converting to a real would lose precision.
            (None, _) if number.is_u64() => {
                return Err(format!("{number} is larger than a 64-bit integer; pass it as text"));
            }
            (None, Some(real)) => Value::Real(real),
            (None, None) => return Err(format!("{number} is neither a 64-bit integer nor a real")),
        },
        Json::String(text) => Value::Text(text),
        Json::Object(object) => {
            let text =
                if object.len() == 1 { object.get("base64").and_then(Json::as_str) } else { None };
            let text =
                text.ok_or("an object parameter must be a BLOB of the form {\"base64\": \"...\"}")?;
            Value::Blob(
                UNPADDED
                    .decode(text.trim_end_matches('='))
                    .map_err(|error| format!("blob value is not valid base64: {error}"))?,
            )
        }
        Json::Array(_) => return Err("an array is not a valid parameter value".into()),
    })
}
