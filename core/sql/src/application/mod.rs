//! The additions of an application to its SQLite connection: functions, options and an authorizer.
//!
//! A server never waits for a client, so it cannot call an application's function. A statement instead
//! carries the [`Answers`] that are known so far, and runs as one [`Pass`]. If it has needed others, the
//! server undoes it and returns those [`Call`]s. The client computes them and sends the statement again.
//! Only a pass without a missing answer counts. The client sees to it that all passes read one state.
//!
//! The answers are part of the statement, so a journal repeats it exactly. Followers receive rows, and
//! never need the functions.

mod pass;

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::pass::{Pass, Stop};
use crate::Value;

/// The part of a [`ConnectionState`](crate::ConnectionState) that changes how SQL is compiled.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Application {
    /// Encoded, because every request carries them and only a compilation reads them.
    definitions: Bytes,
    /// The [`Feature`]s that are turned off, as a sum of their bits.
    pub disabled: u8,
    /// The limits on a statement's complexity that have been lowered, by the numbers of `sqlite3_limit`.
    pub limits: BTreeMap<i32, i32>,
}

impl Application {
    /// Returns `None` if the application has changed nothing.
    #[must_use]
    pub fn new(
        definitions: &Definitions,
        disabled: u8,
        limits: BTreeMap<i32, i32>,
    ) -> Option<Self> {
        (disabled != 0 || !limits.is_empty() || *definitions != Definitions::default()).then(|| {
            Self { definitions: quorate_codec::encode(definitions).into(), disabled, limits }
        })
    }

    /// The definitions, or `None` if they are malformed.
    #[must_use]
    pub fn definitions(&self) -> Option<Definitions> {
        quorate_codec::decode(&self.definitions).ok()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.definitions.len() + self.limits.len() * size_of::<(i32, i32)>()
    }
}

/// A feature of SQL that is on until `sqlite3_db_config` turns it off. The discriminant is its bit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    /// Double-quoted string literals in queries and data changes (`SQLITE_DBCONFIG_DQS_DML`).
    QuotedStringsInDml = 1,
    /// Double-quoted string literals in schema statements (`SQLITE_DBCONFIG_DQS_DDL`).
    QuotedStringsInDdl = 2,
    /// The execution of triggers (`SQLITE_DBCONFIG_ENABLE_TRIGGER`).
    Triggers = 4,
    /// The use of views (`SQLITE_DBCONFIG_ENABLE_VIEW`).
    Views = 8,
}

/// The objects that an application has defined. Names are in lower case.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Definitions {
    /// Its functions. No two have the same name and arity.
    pub functions: Vec<Function>,
    /// Its collations. A statement that uses one fails.
    pub collations: Vec<String>,
    /// Its virtual table modules. A statement that uses one fails.
    pub modules: Vec<String>,
}

impl Definitions {
    /// The index of the function that SQLite would choose for this many `arguments`, or of any with this
    /// name if there is no number.
    #[must_use]
    pub fn find(&self, name: &[u8], arguments: Option<u16>) -> Option<usize> {
        let with_arity = |arity| {
            self.functions.iter().position(|it| {
                it.name.as_bytes().eq_ignore_ascii_case(name)
                    && (arguments.is_none() || it.arity == arity)
            })
        };
        with_arity(arguments).or_else(|| with_arity(None))
    }
}

/// A function, as `sqlite3_create_function` declares it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Function {
    /// The name by which SQL calls the function.
    pub name: String,
    /// The number of arguments; `None` for any number.
    pub arity: Option<u16>,
    /// SQLite's [flags](https://www.sqlite.org/c3ref/c_deterministic.html), without the encoding.
    pub flags: u32,
    /// Whether it is an aggregate.
    pub is_aggregate: bool,
    /// Whether it is used only if the server has no such function.
    pub is_fallback: bool,
}

impl Function {
    /// The flag `SQLITE_DETERMINISTIC`: equal arguments always give the same result.
    pub const DETERMINISTIC: u32 = 0x800;
    /// The function that SQLite's `localtime` and `utc` ask for the application's time zone, if it is defined.
    /// It takes a Unix time, and returns the number of seconds by which the zone is then ahead of UTC.
    pub const UTC_OFFSET: &str = "quorate_utc_offset";

    /// Whether it may be called more or less often than on a file, and in another order.
    #[must_use]
    pub fn is_deterministic(&self) -> bool {
        self.flags & Self::DETERMINISTIC != 0
    }
}

/// An argument or the result of a function.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Operand {
    /// The SQL value that is passed or returned.
    pub value: Value,
    /// Its [subtype](https://www.sqlite.org/c3ref/value_subtype.html), or 0.
    pub subtype: u8,
}

/// A hash of a [`Call`].
pub type CallKey = [u8; 16];

/// One call of a scalar function, or one group of an aggregate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Call {
    /// The name of the function that is called.
    pub name: String,
    /// The number of arguments in each row.
    pub width: u16,
    /// The encoded rows, one after another. Values thus compare by type and bytes: 1 is not 1.0.
    #[serde(with = "serde_bytes")]
    rows: Vec<u8>,
}

impl Call {
    /// The rows of arguments, or `None` if they are malformed. A scalar function has one.
    #[must_use]
    pub fn rows(&self) -> Option<Vec<Vec<Operand>>> {
        let (mut rows, mut rest) = (Vec::new(), &self.rows[..]);
        while !rest.is_empty() {
            let (row, tail) = quorate_codec::take(rest).ok()?;
            rows.push(row);
            rest = tail;
        }
        Some(rows)
    }

    /// The key of its answers.
    #[must_use]
    pub fn key(&self) -> CallKey {
        hash(self)
    }
}

/// The calls that a pass could not answer, in the order in which it made them. SQLite would certainly
/// make the first. It may never make the others, because they have followed a placeholder.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MissingCalls(pub Vec<Call>);

/// The results that an application has computed for one execution of a statement.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Answers {
    /// The statement's time, in milliseconds since the Julian epoch. It and the seed stay the same in all
    /// passes, or `f(random())` would get a new argument in each.
    pub time: i64,
    /// The seed of the statement's random numbers.
    pub seed: [u8; 16],
    /// The result of each occurrence of a call. A deterministic function has one for all.
    pub results: BTreeMap<CallKey, Vec<Operand>>,
    /// For a query that is read row by row: the number of rows that earlier passes have returned, and that this
    /// one leaves out. It returns the rows before a missing call with effects as a
    /// [partial result](crate::Rows::missing), because the application may never ask for more. Needs
    /// [`SAFE_DEFAULTS`](quorate_raft::version::ClusterVersion::SAFE_DEFAULTS).
    #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
    pub rows_seen: Option<u64>,
}

/// One call of an [authorizer](https://www.sqlite.org/c3ref/set_authorizer.html).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Action {
    /// The code of the action to authorize, such as `SQLITE_INSERT`.
    pub code: i32,
    /// The two details, the database, and the trigger or view.
    pub names: [Option<String>; 4],
}

impl Action {
    /// The hash that stands for the action in [`Callbacks::authorized`].
    #[must_use]
    pub fn key(&self) -> [u8; 8] {
        hash(self)
    }
}

/// The outcome of an application's callbacks for one statement.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Callbacks {
    /// Present from the second pass on.
    pub answers: Option<Answers>,
    /// The sorted keys of the actions that its authorizer has allowed, if it has one. A statement that needs
    /// another fails with `SQLITE_SCHEMA`, and one that is described lists them all.
    pub authorized: Option<Vec<[u8; 8]>>,
}

impl Callbacks {
    /// Approximate memory size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let results = self.answers.iter().flat_map(|it| it.results.values());
        let of_call = |results: &Vec<Operand>| {
            size_of::<(CallKey, Vec<Operand>)>()
                + results.iter().map(|it| it.value.bytes()).sum::<usize>()
        };
        results.map(of_call).sum::<usize>() + self.authorized.as_deref().map_or(0, size_of_val)
    }
}

fn hash<const N: usize>(value: &impl Serialize) -> [u8; N] {
    let hash = blake3::hash(&quorate_codec::encode(value));
    std::array::from_fn(|at| hash.as_bytes()[at])
}
