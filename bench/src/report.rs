//! Benchmark reports: Markdown tables on standard output, and the same results as JSON in a file.
//!
//! Every subcommand creates one [`BenchReport`], adds tables and their raw measurements, and
//! finishes it. A table is printed as soon as it is complete. The JSON is written at the end, so
//! that a failed run leaves no partial file.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::{Map, Value};

/// The results of a subcommand.
pub(crate) struct BenchReport {
    json_path: Option<PathBuf>,
    json: Map<String, Value>,
}

impl BenchReport {
    /// Starts a report with this title. Its JSON goes to `json_path`, if there is one.
    pub(crate) fn new(title: &str, json_path: Option<&Path>) -> Self {
        println!("## {title}\n");
        let mut json = Map::new();
        json.insert("title".into(), title.into());
        Self { json_path: json_path.map(Path::to_owned), json }
    }

    /// Prints a paragraph.
    pub(crate) fn print_paragraph(&self, text: &str) {
        println!("{text}\n");
    }

    /// Prints a table, and adds its rows to the JSON.
    pub(crate) fn table(&mut self, name: &str, table: &ReportTable) {
        println!("{}", table.markdown());
        self.add_json(name, table.json());
    }

    /// Adds results to the JSON only.
    pub(crate) fn add_json(&mut self, name: &str, values: Value) {
        self.json.insert(name.into(), values);
    }

    /// Writes the JSON, if it was requested.
    pub(crate) fn finish(self) -> Result<()> {
        let Some(path) = self.json_path else {
            return Ok(());
        };
        let text = serde_json::to_string_pretty(&Value::Object(self.json))?;
        std::fs::write(&path, text + "\n")
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

/// A table of text cells with column headers.
pub(crate) struct ReportTable {
    headers: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl ReportTable {
    /// An empty table with these columns.
    pub(crate) fn new<S: ToString>(headers: &[S]) -> Self {
        Self { headers: headers.iter().map(ToString::to_string).collect(), rows: Vec::new() }
    }

    /// Adds a row; it has as many cells as the table has columns.
    pub(crate) fn row(&mut self, cells: Vec<String>) {
        assert_eq!(cells.len(), self.headers.len(), "a row has a cell for each column");
        self.rows.push(cells);
    }

    /// The table as Markdown, columns padded so that it reads as plain text too.
    pub(crate) fn markdown(&self) -> String {
        let width = |column: usize| {
            let cells = self.rows.iter().map(|row| row[column].chars().count());
            cells.chain([self.headers[column].chars().count(), 3]).max().unwrap_or(3)
        };
        let widths: Vec<usize> = (0..self.headers.len()).map(width).collect();
        let mut text = String::new();
        let mut line = |cells: &[String]| {
            for (cell, width) in cells.iter().zip(&widths) {
                // Writing to a String cannot fail.
                let _ = write!(text, "| {cell:<width$} ");
            }
            text.push_str("|\n");
        };
        line(&self.headers);
        line(&widths.iter().map(|width| "-".repeat(*width)).collect::<Vec<_>>());
        self.rows.iter().for_each(|row| line(row));
        text
    }

    /// The table as HTML.
    pub(crate) fn html(&self) -> String {
        let cells = |tag: &str, cells: &[String]| -> String {
            cells.iter().map(|cell| format!("<{tag}>{}</{tag}>", escape_html(cell))).collect()
        };
        let rows = self.rows.iter().map(|row| format!("<tr>{}</tr>\n", cells("td", row)));
        format!(
            "<table>\n<tr>{}</tr>\n{}</table>\n",
            cells("th", &self.headers),
            rows.collect::<String>()
        )
    }

    /// The table as a list of objects, one per row.
    fn json(&self) -> Value {
        let object = |row: &Vec<String>| {
            let pairs =
                self.headers.iter().cloned().zip(row.iter().map(|cell| Value::from(cell.as_str())));
            Value::Object(pairs.collect())
        };
        self.rows.iter().map(object).collect()
    }
}

/// Escapes text for HTML, including attribute values.
pub(crate) fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// The median. For an even count, it is the mean of the two middle values.
///
/// # Panics
/// If there are no values.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut sorted: Vec<f64> = values.into_iter().collect();
    assert!(!sorted.is_empty(), "a median needs a value");
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    if sorted.len() % 2 == 1 {
        sorted[middle]
    } else {
        f64::midpoint(sorted[middle - 1], sorted[middle])
    }
}

/// The median and the range of some measurements.
pub(crate) struct SampleSpread {
    pub(crate) lowest: f64,
    pub(crate) median: f64,
    pub(crate) highest: f64,
}

impl SampleSpread {
    /// Summarizes at least one value.
    pub(crate) fn of(values: impl IntoIterator<Item = f64>) -> Self {
        let mut sorted = Vec::from_iter(values);
        sorted.sort_by(f64::total_cmp);
        Self { lowest: sorted[0], highest: sorted[sorted.len() - 1], median: median(sorted) }
    }

    /// The median, and in parentheses the range unless its ends look the same.
    pub(crate) fn text(&self, decimals: usize) -> String {
        let [lowest, median, highest] =
            [self.lowest, self.median, self.highest].map(|value| format!("{value:.decimals$}"));
        if lowest == highest { median } else { format!("{median} ({lowest}–{highest})") }
    }
}

/// The value below which the fraction `fraction` (0 to 1) of the sorted values falls.
///
/// # Panics
/// If there are no values.
pub(crate) fn quantile(sorted: &[f64], fraction: f64) -> f64 {
    assert!(!sorted.is_empty(), "a quantile needs a value");
    let rank = (fraction * sorted.len() as f64).ceil() as usize;
    sorted[rank.clamp(1, sorted.len()) - 1]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_the_middle_or_the_mean_of_both_middles() {
        assert_eq!(median([3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median([4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median([7.0]), 7.0);
    }

    #[test]
    fn a_quantile_is_the_value_at_its_rank() {
        // The bounds and the middle of a small sorted list.
        let values: Vec<f64> = (1..=100).map(f64::from).collect();
        assert_eq!(quantile(&values, 0.5), 50.0);
        assert_eq!(quantile(&values, 0.99), 99.0);
        assert_eq!(quantile(&values, 1.0), 100.0);
        assert_eq!(quantile(&values[..1], 0.99), 1.0);
    }

    #[test]
    fn a_table_prints_as_markdown_and_as_objects() {
        // The same rows for people and for programs.
        let mut table = ReportTable::new(&["server", "K/s"]);
        table.row(vec!["Redis 7.0.15".into(), "86".into()]);
        assert_eq!(
            table.markdown(),
            "| server       | K/s |\n| ------------ | --- |\n| Redis 7.0.15 | 86  |\n"
        );
        assert_eq!(table.json(), serde_json::json!([{"server": "Redis 7.0.15", "K/s": "86"}]));
    }
}
