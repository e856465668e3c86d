//! The results page of `cores`: its tables, and two files beside it with the same stem.
//!
//! The `.svg` file is the plot. The `.jsonl` file has a line for each result, so that a run of some
//! loads or numbers of CPUs can replace only its own.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result};

use super::loads::LoadSpec;
use super::results::{ResultCell, ResultSet};
use crate::report::escape_html;
use crate::summary::section::{ChartKind, ChartPanel, ValueUnit};
use crate::summary::svg;

/// The lines of the page between which the tables are.
const BEGIN_MARKER: &str = "<!-- begin: eagle-bench cores -->";
const END_MARKER: &str = "<!-- end: eagle-bench cores -->";

const PANELS_PER_ROW: usize = 3;
const PANEL_WIDTH: usize = 320;
const CHART_HEIGHT: usize = 200;
const TITLE_HEIGHT: usize = 24;
/// The names of the real and the simulated series, to which [`svg::draw`] gives `s0` and `s5`.
const SERIES: [&str; 2] = ["EagleDB", "simulated"];
const STYLE: &str = "text { font: 11px system-ui, sans-serif; fill: #5d6778 }
.title { font-size: 12px; font-weight: 600; fill: #1b2330 }
.middle { text-anchor: middle } .end { text-anchor: end }
.grid { stroke: #dfe3e9 } .hit { fill: none }
.s0 { stroke: #0067b0; fill: #0067b0 } .s5 { stroke: #d55e00; fill: #d55e00 }
.line { fill: none; stroke-width: 2 } .line.s5 { stroke-dasharray: 5 3 }";

/// A page, and the results that it shows.
pub(super) struct ResultsPage<'a> {
    path: &'a Path,
    results: ResultSet,
}

impl<'a> ResultsPage<'a> {
    /// Checks the page's markers, and reads its results if they are to be kept.
    pub(super) fn open(path: &'a Path, keeps_results: bool) -> Result<Self> {
        let mut page = Self { path, results: ResultSet::default() };
        page.render()?;
        if keeps_results {
            let path = path.with_extension("jsonl");
            page.results.cells =
                read_cells(&path).with_context(|| format!("cannot read {}", path.display()))?;
        }
        Ok(page)
    }

    /// Adds or replaces a result, and rewrites the files.
    pub(super) fn insert(&mut self, cell: ResultCell) -> Result<()> {
        self.results.insert(cell);
        let lines = self.results.cells.iter().map(|cell| Ok(serde_json::to_string(cell)? + "\n"));
        for (path, text) in [
            (self.path.with_extension("jsonl"), lines.collect::<Result<String>>()?),
            (self.path.with_extension("svg"), plot(&self.results)),
            (self.path.to_owned(), self.render()?),
        ] {
            fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }

    fn render(&self) -> Result<String> {
        let name = self.path.display();
        let text = fs::read_to_string(self.path).with_context(|| format!("cannot read {name}"))?;
        let missing = |marker| format!("{name} has no line {marker}");
        let (before, rest) =
            text.split_once(BEGIN_MARKER).with_context(|| missing(BEGIN_MARKER))?;
        let (_, after) = rest.split_once(END_MARKER).with_context(|| missing(END_MARKER))?;
        Ok(format!("{before}{BEGIN_MARKER}\n\n{}\n{END_MARKER}{after}", self.results.markdown()))
    }
}

fn read_cells(path: &Path) -> Result<Vec<ResultCell>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        text => text?.lines().map(|line| Ok(serde_json::from_str(line)?)).collect(),
    }
}

/// Draws a grid with a chart for each load.
fn plot(results: &ResultSet) -> String {
    let top = |row: usize| TITLE_HEIGHT + row * (TITLE_HEIGHT + CHART_HEIGHT);
    let width = PANELS_PER_ROW * PANEL_WIDTH;
    let height = top(results.loads().count().div_ceil(PANELS_PER_ROW));
    let mut text = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\">\n\
         <style>{STYLE}</style>\n<rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n\
         <text x=\"12\" y=\"18\">Throughput as a multiple of one shard. \
         Dashed orange lines are simulated, and solid blue lines are from real CPUs.</text>\n"
    );
    for (index, load) in results.loads().enumerate() {
        let panel = panel(results, load);
        text += &format!(
            "<g transform=\"translate({} {})\"><text class=\"title\" x=\"12\">{}</text>\n\
             <svg width=\"{PANEL_WIDTH}\" height=\"{CHART_HEIGHT}\">{}</svg></g>\n",
            index % PANELS_PER_ROW * PANEL_WIDTH,
            top(index / PANELS_PER_ROW) + TITLE_HEIGHT,
            escape_html(&panel.title),
            svg::draw(&panel, &SERIES.map(String::from))
        );
    }
    text + "</svg>\n"
}

/// The chart of a load's speedup, or of its busy CPUs if its rate is fixed.
fn panel(results: &ResultSet, load: &LoadSpec) -> ChartPanel {
    let cells = results.cells.iter().filter(|cell| cell.load == load.name);
    let points: BTreeSet<usize> = cells.map(|cell| cell.cpus).collect();
    let value = |cpus: usize, is_simulated: bool| {
        let cell = results.get(load.name, cpus, is_simulated)?;
        if load.rate.is_some() { Some(cell.sample.busy_cpus) } else { results.speedup(cell) }
    };
    let series = |is_simulated| points.iter().map(|cpus| value(*cpus, is_simulated)).collect();
    ChartPanel {
        title: format!("{}{}", if load.rate.is_some() { "busy CPUs at " } else { "" }, load.name),
        unit: ValueUnit::Number,
        shape: ChartKind::LinesFromZero,
        axis: "CPUs",
        labels: points.iter().map(usize::to_string).collect(),
        values: vec![series(false), series(true)],
        spans: Vec::new(),
    }
}
