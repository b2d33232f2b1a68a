//! The aggregates `var_pop`, `var_samp`, `stddev_pop` and `stddev_samp`, by Welford's method.

use rusqlite::functions::{Aggregate, Context};
use rusqlite::{Connection, Result};

use super::{FLAGS, call};

pub(super) fn install(conn: &Connection) -> Result<()> {
    let functions = [
        ("var_pop", Variance { correction: 0.0, finish: std::convert::identity }),
        ("var_samp", Variance { correction: 1.0, finish: std::convert::identity }),
        ("stddev_pop", Variance { correction: 0.0, finish: f64::sqrt }),
        ("stddev_samp", Variance { correction: 1.0, finish: f64::sqrt }),
    ];
    functions
        .into_iter()
        .try_for_each(|(name, it)| conn.create_aggregate_function(name, 1, FLAGS, it))
}

struct Variance {
    /// Subtracted from the number of values to give the divisor.
    correction: f64,
    finish: fn(f64) -> f64,
}

#[derive(Default)]
struct Sums {
    /// The first value. Subtracting it keeps the precision of large values that are close together.
    origin: Option<f64>,
    count: f64,
    mean: f64,
    squared_deviations: f64,
}

impl Aggregate<Sums, Option<f64>> for Variance {
    fn init(&self, _: &mut Context<'_>) -> Result<Sums> {
        Ok(Sums::default())
    }

    fn step(&self, context: &mut Context<'_>, sums: &mut Sums) -> Result<()> {
        if let Some(value) = call(|context| context.get::<Option<f64>>(0), context)? {
            let value = value - *sums.origin.get_or_insert(value);
            let deviation = value - sums.mean;
            sums.count += 1.0;
            sums.mean += deviation / sums.count;
            sums.squared_deviations += deviation * (value - sums.mean);
        }
        Ok(())
    }

    fn finalize(&self, _: &mut Context<'_>, sums: Option<Sums>) -> Result<Option<f64>> {
        let sums = sums.filter(|sums| sums.count > self.correction);
        Ok(sums.map(|sums| (self.finish)(sums.squared_deviations / (sums.count - self.correction))))
    }
}
