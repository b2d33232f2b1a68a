//! Summary statistics and the result table.

use std::time::Duration;

/// Measurements of one quantity, sorted in ascending order. Statistics of an empty set are NaN.
pub(crate) struct Samples(Vec<f64>);

impl FromIterator<f64> for Samples {
    fn from_iter<I: IntoIterator<Item = f64>>(values: I) -> Self {
        let mut values = Vec::from_iter(values);
        values.sort_by(f64::total_cmp);
        Self(values)
    }
}

impl Samples {
    pub(crate) fn count(&self) -> f64 {
        self.0.len() as f64
    }

    pub(crate) fn percentile(&self, percent: usize) -> f64 {
        let index = (self.0.len() * percent / 100).min(self.0.len().saturating_sub(1));
        self.0.get(index).copied().unwrap_or(f64::NAN)
    }

    pub(crate) fn min(&self) -> f64 {
        self.percentile(0)
    }

    pub(crate) fn median(&self) -> f64 {
        self.percentile(50)
    }

    pub(crate) fn max(&self) -> f64 {
        self.percentile(100)
    }
}

pub(crate) fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Prints the column names for [`row`].
pub(crate) fn header() {
    println!("{:<56} {:>10} {:>10} {:>10} {:<6} target", "", "median", "min", "max", "");
}

/// Prints the median and range of `values`.
pub(crate) fn row(label: &str, values: impl IntoIterator<Item = f64>, unit: &str, target: &str) {
    let samples = Samples::from_iter(values);
    let (median, min, max) = (samples.median(), samples.min(), samples.max());
    println!("{label:<56} {median:>10.1} {min:>10.1} {max:>10.1} {unit:<6} {target}");
}
