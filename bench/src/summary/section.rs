//! The data model of a page section: charts, and a table of the same results.

use std::ops::Range;

use crate::report::ReportTable;

/// A section of the page.
pub(super) struct PageSection {
    pub(super) title: &'static str,
    /// A one-line description of the method.
    pub(super) method: String,
    pub(super) panels: Vec<ChartPanel>,
    pub(super) table: ReportTable,
    /// Its rows in the overview at the top of the page.
    pub(super) overview: Vec<OverviewRow>,
}

/// A row of the overview table.
pub(super) struct OverviewRow {
    pub(super) label: String,
    pub(super) unit: ValueUnit,
    /// By server.
    pub(super) values: Vec<Option<f64>>,
}

/// A chart: a value for each server at each point of the horizontal axis.
pub(crate) struct ChartPanel {
    pub(crate) title: String,
    pub(crate) unit: ValueUnit,
    pub(crate) shape: ChartKind,
    /// The title of the horizontal axis.
    pub(crate) axis: &'static str,
    /// The labels of its points.
    pub(crate) labels: Vec<String>,
    /// By server, then by point.
    pub(crate) values: Vec<Vec<Option<f64>>>,
    /// By server: the range of points during an event, drawn as a bar above the chart.
    pub(crate) spans: Vec<Option<Range<usize>>>,
}

/// How values are drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChartKind {
    /// Bars from zero.
    Bars,
    /// Lines over a logarithmic axis, for values of different magnitudes.
    Lines,
    /// Lines from zero.
    LinesFromZero,
}

/// The unit of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueUnit {
    /// Requests a second.
    Rate,
    /// Microseconds.
    Time,
    /// Bytes.
    Bytes,
    /// A count or a ratio.
    Number,
}

impl ValueUnit {
    /// Whether a higher value is better.
    pub(super) fn higher_is_better(self) -> bool {
        self == Self::Rate
    }

    /// Formats a value with three digits.
    pub(crate) fn text(self, value: f64) -> String {
        let (steps, names): (f64, &[&str]) = match self {
            Self::Rate => (1000.0, &["/s", " k/s", " M/s", " G/s"]),
            Self::Time if value < 0.9995 => return format!("{:.0} ns", value * 1e3),
            Self::Time => (1000.0, &[" µs", " ms", " s"]),
            Self::Bytes => (1024.0, &[" B", " KiB", " MiB", " GiB"]),
            Self::Number => (1000.0, &[""]),
        };
        let (mut value, mut nth) = (value, 0);
        while value >= steps - 0.5 && nth + 1 < names.len() {
            value /= steps;
            nth += 1;
        }
        let digits = if value >= 99.95 || (value - value.round()).abs() < 1e-9 {
            0
        } else if value >= 9.995 {
            1
        } else {
            2
        };
        format!("{value:.digits$}{}", names[nth])
    }

    /// The same for a value that may be missing.
    pub(super) fn cell(self, value: Option<f64>) -> String {
        value.map_or_else(|| "–".to_owned(), |value| self.text(value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_three_digits_and_the_unit_that_fits() {
        // On both sides of each unit boundary.
        let text = |unit: ValueUnit, values: &[f64]| -> Vec<String> {
            values.iter().map(|value| unit.text(*value)).collect()
        };
        let rates = text(ValueUnit::Rate, &[0.0, 950.0, 12_345.0, 123_456.0, 2_500_000.0]);
        assert_eq!(rates, ["0/s", "950/s", "12.3 k/s", "123 k/s", "2.50 M/s"]);
        let times = text(ValueUnit::Time, &[0.25, 7.0, 999.7, 1234.0, 2e6, 9e7]);
        assert_eq!(times, ["250 ns", "7 µs", "1.00 ms", "1.23 ms", "2 s", "90 s"]);
        assert_eq!(
            text(ValueUnit::Bytes, &[150.0, 1024.0, 1.5 * 1048576.0]),
            ["150 B", "1 KiB", "1.50 MiB"]
        );
    }
}
