//! The report page: one self-contained HTML file.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::section::{OverviewRow, PageSection};
use super::svg;
use crate::report::escape_html;
use crate::server::ServerProgram;
use crate::setup::SetupArgs;

const TEMPLATE: &str = include_str!("page.html");
const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");
/// Values that differ by less than this fraction count as equal.
const TIE_TOLERANCE: f64 = 0.03;

/// The page of a run, rewritten whenever something is added.
pub(super) struct ReportPage {
    path: PathBuf,
    servers: Vec<String>,
    /// Paragraphs on the machine and the servers.
    about: Vec<String>,
    /// A notice about missing parts.
    state: String,
    sections: Vec<PageSection>,
}

impl ReportPage {
    /// Creates a page without results.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(super) fn new(path: &Path, setup: &SetupArgs, programs: &[ServerProgram]) -> Result<Self> {
        let page = Self {
            path: path.to_owned(),
            servers: programs.iter().map(|program| program.name.clone()).collect(),
            about: vec![machine(), setup.describe(programs), version(&programs[0])],
            state: "The run has not ended: parts are missing.".into(),
            sections: Vec::new(),
        };
        page.write()?;
        Ok(page)
    }

    /// Adds a section, or replaces it with a more complete one.
    pub(super) fn put(&mut self, section: PageSection) -> Result<()> {
        match self.sections.iter_mut().find(|other| other.title == section.title) {
            Some(other) => *other = section,
            None => self.sections.push(section),
        }
        self.write()
    }

    /// Records that the run has ended, and which parts failed.
    pub(super) fn end(&mut self, failed: &[String]) -> Result<()> {
        self.state = match failed {
            [] => String::new(),
            failed => format!("Parts are missing. {}", failed.join("; ")),
        };
        self.write()
    }

    pub(super) fn sections(&self) -> &[PageSection] {
        &self.sections
    }

    /// Writes a temporary file and renames it, so that a reader never sees half a page.
    fn write(&self) -> Result<()> {
        let mut temp_path = self.path.clone().into_os_string();
        temp_path.push(".new");
        fs::write(&temp_path, self.html())
            .and_then(|()| fs::rename(&temp_path, &self.path))
            .with_context(|| format!("cannot write {}", self.path.display()))
    }

    fn html(&self) -> String {
        let key = |server: &String| {
            let colour = svg::colour(server);
            format!("<li><i class=\"s{colour}\"></i>{}</li>", escape_html(server))
        };
        let paragraph = |text: &String| match text.as_str() {
            "" => String::new(),
            text => format!("<p>{}</p>\n", escape_html(text)),
        };
        let state = match self.state.as_str() {
            "" => String::new(),
            state => format!("<p class=\"state\">{}</p>\n", escape_html(state)),
        };
        let parts: String = self.sections.iter().map(|section| self.section(section)).collect();
        TEMPLATE
            .replace("<!-- style -->", STYLE)
            .replace("<!-- script -->", SCRIPT)
            .replace("<!-- state -->", &state)
            .replace("<!-- key -->", &self.servers.iter().map(key).collect::<String>())
            .replace("<!-- about -->", &self.about.iter().map(paragraph).collect::<String>())
            .replace("<!-- parts -->", &(self.overview_html() + &parts))
    }

    fn overview_html(&self) -> String {
        let overview = self.sections.iter().flat_map(|section| &section.overview);
        let rows: String = overview.map(row).collect();
        if rows.is_empty() {
            return rows;
        }
        let headers = self.servers.iter().map(|server| format!("<th>{}</th>", escape_html(server)));
        format!(
            "<section>\n<h2>At a glance</h2>\n<p>The best of each line is bold, and what is within \
             {:.0} % of it.</p>\n<div class=\"scroll\"><table>\n<tr><th></th>{}</tr>\n{rows}\
             </table></div>\n</section>\n",
            100.0 * TIE_TOLERANCE,
            headers.collect::<String>()
        )
    }

    fn section(&self, section: &PageSection) -> String {
        let mut html = format!(
            "<section>\n<h2>{}</h2>\n<p>{}</p>\n<div class=\"charts\">\n",
            section.title,
            escape_html(&section.method)
        );
        for panel in &section.panels {
            // Writing to a String cannot fail.
            let _ = write!(
                html,
                "<figure class=\"{}\"><figcaption>{}</figcaption>\n{}</figure>\n",
                if svg::is_wide(panel) { "wide" } else { "" },
                escape_html(&panel.title),
                svg::draw(panel, &self.servers)
            );
        }
        let _ = write!(
            html,
            "</div>\n<details><summary>All figures</summary>\n<div class=\"scroll\">{}</div>\
             </details>\n</section>\n",
            section.table.html()
        );
        html
    }
}

fn row(overview_row: &OverviewRow) -> String {
    let higher_is_better = overview_row.unit.higher_is_better();
    let values = overview_row.values.iter().flatten().copied();
    let best = values.reduce(if higher_is_better { f64::max } else { f64::min });
    let cells = overview_row.values.iter().map(|value| {
        let is_best = value.zip(best).is_some_and(|(value, best)| {
            if higher_is_better {
                value >= best * (1.0 - TIE_TOLERANCE)
            } else {
                value <= best * (1.0 + TIE_TOLERANCE)
            }
        });
        let class = if is_best { " class=\"best\"" } else { "" };
        format!("<td{class}>{}</td>", overview_row.unit.cell(*value))
    });
    format!("<tr><td>{}</td>{}</tr>\n", escape_html(&overview_row.label), cells.collect::<String>())
}

/// A line with the CPU, memory and date.
fn machine() -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let value = |text: &str, name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        line.map(|rest| rest.trim_start_matches([' ', '\t', ':']).to_owned())
    };
    let (cpuinfo, memory) = (read("/proc/cpuinfo"), read("/proc/meminfo"));
    let cores = cpuinfo.lines().filter(|line| line.starts_with("processor")).count();
    let model = value(&cpuinfo, "model name").unwrap_or_else(|| "unknown processor".into());
    let kib = value(&memory, "MemTotal").and_then(|text| text.split(' ').next()?.parse().ok());
    let gib = kib.unwrap_or(0.0_f64) / f64::from(1 << 20);
    let day = Command::new("date").arg("+%Y-%m-%d").output().map(|output| output.stdout);
    let day = String::from_utf8_lossy(&day.unwrap_or_default()).trim().to_owned();
    format!("Measured on {day}: {model}, {cores} cores, {gib:.0} GiB of memory.")
}

/// A line with EagleDB's version. The peers have theirs in their names.
fn version(program: &ServerProgram) -> String {
    let output = Command::new(&program.path).arg("--version").output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    text.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::ReportTable;
    use crate::summary::section::ValueUnit;

    fn page(path: PathBuf) -> ReportPage {
        let servers = ["EagleDB", "Redis 7.0.15", "Valkey 9.1.2"].map(str::to_owned).into();
        ReportPage {
            path,
            servers,
            about: Vec::new(),
            state: "unfinished".into(),
            sections: Vec::new(),
        }
    }

    fn section(rate: f64) -> PageSection {
        let values = vec![Some(rate), Some(50.0), None];
        let overview_row =
            vec![OverviewRow { label: "SET <1>".into(), unit: ValueUnit::Rate, values }];
        let table = ReportTable::new(&["server"]);
        PageSection {
            title: "Throughput",
            method: String::new(),
            panels: Vec::new(),
            table,
            overview: overview_row,
        }
    }

    #[test]
    fn interrupted_run_keeps_its_results() {
        // The file is complete after each part, a section replaces its earlier version, and the end
        // lists what is missing.
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("report.html");
        let mut page = page(path.clone());
        let read = || fs::read_to_string(&path).unwrap();
        page.put(section(70.0)).unwrap();
        page.put(section(80.0)).unwrap();
        let html = read();
        assert!(html.contains("unfinished") && html.ends_with("</html>\n"));
        assert!(html.contains("SET &lt;1&gt;") && !html.contains("70/s"));
        assert!(html.contains("<td class=\"best\">80/s</td><td>50/s</td><td>–</td>"), "{html}");
        page.end(&["memory: the disk is full".into()]).unwrap();
        assert!(read().contains("memory: the disk is full") && !read().contains("unfinished"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "nothing else is left");
    }

    #[test]
    fn the_page_is_self_contained() {
        let dir = tempfile::tempdir().unwrap();
        let html = page(dir.path().join("report.html")).html();
        for foreign in ["http://", "https://", "src=", "href=", "@import", "url("] {
            assert!(!html.contains(foreign), "{foreign}");
        }
    }
}
