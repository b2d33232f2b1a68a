//! Descriptions of statements, and a cache that saves `sqlite3_prepare` its round trip.
//!
//! The cache is only a hint. Parameters follow from the text, and each result brings its own columns.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, OnceLock};

use quorate_sql::application::Application;
use quorate_sql::{Column, Description};

use crate::text::Text;

/// The approximate size in bytes at which the cache is emptied.
const CACHE_BYTES_MAX: usize = 4 << 20;
/// The approximate size of an entry, a column or a parameter, apart from the SQL text.
const ITEM_BYTES: usize = 256;

/// The parameters and result columns of a statement.
pub(crate) struct Shape {
    /// The text that is sent to the server.
    pub(crate) sql: Box<str>,
    pub(crate) description: Description,
    pub(crate) columns: Vec<Column>,
    /// The texts about each column, by [`Label`].
    pub(crate) labels: Vec<[Option<Text>; 5]>,
    /// The additions with which it was compiled.
    pub(crate) application: Option<Arc<Application>>,
    /// Whether it was described for an authorizer.
    pub(crate) has_actions: bool,
    /// Whether it reads the main database, once another statement has run while it was [open](crate::open_queries).
    pub(crate) holds_snapshot: OnceLock<bool>,
    /// Whether that has happened, and it does.
    pub(crate) has_stayed_open: AtomicBool,
    /// The number of times that it has held its snapshot before that.
    pub(crate) trial_runs: AtomicU32,
}

/// A text about a result column. The last three are its origin.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Label {
    Name,
    DeclaredType,
    Database,
    Table,
    Column,
}

impl Shape {
    pub(crate) fn new(
        sql: &str,
        description: Description,
        columns: Vec<Column>,
        application: Option<Arc<Application>>,
        has_actions: bool,
    ) -> Arc<Self> {
        let label = |(at, column): (usize, &Column)| {
            let origin = description.origins.get(at).and_then(Option::as_ref);
            let [database, table, name] = [0, 1, 2].map(|part| origin.map(|it| &it[part]));
            [Some(&column.name), column.decltype.as_ref(), database, table, name]
                .map(|it| it.map(|it| Text::new(it)))
        };
        let labels = columns.iter().enumerate().map(label).collect();
        let (sql, (holds_snapshot, has_stayed_open, trial_runs)) = (sql.into(), Default::default());
        Arc::new(Self {
            sql,
            description,
            columns,
            labels,
            application,
            has_actions,
            holds_snapshot,
            has_stayed_open,
            trial_runs,
        })
    }
}

/// Shapes by SQL text.
#[derive(Default)]
pub(crate) struct ShapeCache {
    shapes: BTreeMap<Box<str>, Arc<Shape>>,
    bytes: usize,
}

impl ShapeCache {
    pub(crate) fn get(&self, sql: &str) -> Option<Arc<Shape>> {
        self.shapes.get(sql).cloned()
    }

    pub(crate) fn insert(&mut self, sql: &str, shape: &Arc<Shape>) {
        if self.shapes.insert(sql.into(), Arc::clone(shape)).is_none() {
            let Description { parameters, actions, .. } = &shape.description;
            let items = 1 + shape.columns.len() + parameters.len() + actions.len();
            self.bytes += 2 * sql.len() + items * ITEM_BYTES;
        }
        if self.bytes > CACHE_BYTES_MAX {
            self.clear();
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}
