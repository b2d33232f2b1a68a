//! Descriptions of statements, and a cache that saves `sqlite3_prepare` its round trip.
//!
//! The cache is only a hint. Parameters follow from the text, and each result brings its own columns.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_sql::{Column, Description};

use crate::text::Text;

/// The approximate size in bytes at which the cache is emptied.
const CACHE_BYTES_MAX: usize = 4 << 20;
/// The approximate size of an entry, a column or a parameter, apart from the SQL text.
const ITEM_BYTES: usize = 128;

/// The parameters and result columns of a statement.
pub(crate) struct Shape {
    pub(crate) description: Description,
    pub(crate) columns: Vec<Column>,
    /// The name and the declared type of each column.
    pub(crate) labels: Vec<(Text, Option<Text>)>,
}

impl Shape {
    pub(crate) fn new(description: Description, columns: Vec<Column>) -> Arc<Self> {
        let label = |it: &Column| (Text::new(&it.name), it.decltype.as_deref().map(Text::new));
        Arc::new(Self { description, labels: columns.iter().map(label).collect(), columns })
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
            let items = 1 + shape.columns.len() + shape.description.parameters.len();
            self.bytes += sql.len() + items * ITEM_BYTES;
        }
        if self.bytes > CACHE_BYTES_MAX {
            self.clear();
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}
