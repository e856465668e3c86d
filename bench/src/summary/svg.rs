//! Renders a chart as SVG. Each server always has the same colour and line style, defined by the
//! page's CSS.
//!
//! Each point of the horizontal axis has an invisible column with the values of all servers, which
//! the page's script shows on hover.

use std::fmt::Write as _;

use super::section::{ChartKind, ChartPanel, ValueUnit};
use crate::report::escape_html;

const HEIGHT: f64 = 200.0;
const LEFT: f64 = 54.0;
const RIGHT: f64 = 8.0;
const TOP: f64 = 18.0;
const BOTTOM: f64 = 36.0;
/// Up to this many points, each has a marker and a label.
const MARKED_POINTS_MAX: usize = 12;
/// The round values for the top of an axis, up to a power of ten.
const ROUND: [f64; 9] = [1.0, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0];

/// The index of a server's colour. Unknown servers share the last one.
pub(super) fn colour(server: &str) -> usize {
    let known = ["EagleDB", "Redis 7", "Valkey 9", "Redis 8", "Valkey 8"];
    known.iter().position(|name| server.starts_with(name)).unwrap_or(known.len())
}

/// Whether a chart needs double width: bar groups with long labels, and timelines.
pub(super) fn is_wide(panel: &ChartPanel) -> bool {
    panel.labels.len() > MARKED_POINTS_MAX
        || panel.shape == ChartKind::Bars && panel.labels.len() > 4
}

/// The vertical axis.
struct AxisScale {
    is_log: bool,
    from: f64,
    to: f64,
}

impl AxisScale {
    fn for_panel(panel: &ChartPanel) -> Self {
        let values =
            || panel.values.iter().flatten().flatten().copied().filter(|value| *value > 0.0);
        let highest = values().fold(0.0, f64::max);
        let lowest = values().fold(highest, f64::min);
        if panel.shape == ChartKind::Lines && highest > 0.0 {
            let decade = |value: f64| 10_f64.powf(value);
            let (from, to) = (decade(lowest.log10().floor()), decade(highest.log10().ceil()));
            return Self { is_log: true, from, to: to.max(from * 10.0) };
        }
        // Sizes are round in units of 1024.
        let mut unit = 1.0;
        while panel.unit == ValueUnit::Bytes && highest / unit >= 1024.0 {
            unit *= 1024.0;
        }
        let power = unit * 10_f64.powf((highest / unit).max(1e-9).log10().floor());
        let to = ROUND.iter().map(|round| round * power).find(|round| *round >= highest * 0.9999);
        Self { is_log: false, from: 0.0, to: to.unwrap_or(10.0 * power) }
    }

    fn y(&self, value: f64) -> f64 {
        let part = if self.is_log {
            (value.max(self.from) / self.from).log10() / (self.to / self.from).log10()
        } else {
            value / self.to
        };
        TOP + (HEIGHT - TOP - BOTTOM) * (1.0 - part.clamp(0.0, 1.0))
    }

    fn ticks(&self) -> Vec<f64> {
        if !self.is_log {
            return vec![0.0, self.to / 2.0, self.to];
        }
        let decades = (self.to / self.from).log10().round() as i32;
        (0..=decades).map(|decade| self.from * 10_f64.powi(decade)).collect()
    }
}

/// Draws a chart of these servers.
pub(crate) fn draw(panel: &ChartPanel, servers: &[String]) -> String {
    let (scale, points) = (AxisScale::for_panel(panel), panel.labels.len());
    let width = if is_wide(panel) { 660.0 } else { 320.0 };
    let step = (width - LEFT - RIGHT) / points.max(1) as f64;
    let middle = |point: usize| LEFT + (point as f64 + 0.5) * step;
    let mut svg = format!(
        "<svg viewBox=\"0 0 {width} {HEIGHT}\" role=\"img\" aria-label=\"{}\">\n",
        escape_html(&panel.title)
    );
    draw_grid(&mut svg, panel, &scale, width);
    // A timeline is labelled at round values.
    let every = if points > MARKED_POINTS_MAX {
        points.div_ceil(MARKED_POINTS_MAX).next_multiple_of(10)
    } else {
        1
    };
    for (point, name) in panel.labels.iter().enumerate().step_by(every) {
        let _ = writeln!(
            svg,
            "<text x=\"{:.1}\" y=\"{}\" class=\"middle\">{}</text>",
            middle(point),
            HEIGHT - BOTTOM + 14.0,
            escape_html(name)
        );
    }
    let _ = writeln!(
        svg,
        "<text x=\"{:.1}\" y=\"{}\" class=\"middle axis\">{}</text>",
        f64::midpoint(LEFT, width - RIGHT),
        HEIGHT - 6.0,
        panel.axis
    );
    for (server, values) in panel.values.iter().enumerate() {
        let class = colour(&servers[server]);
        match panel.shape {
            ChartKind::Bars => bars(&mut svg, class, server, panel, &scale, step),
            ChartKind::Lines | ChartKind::LinesFromZero => {
                line(&mut svg, class, values, &scale, &middle);
            }
        }
        if let Some(Some(span)) = panel.spans.get(server) {
            let y = TOP - 14.0 + 3.0 * server as f64;
            let (from, to) = (middle(span.start) - step / 2.0, middle(span.end) - step / 2.0);
            let to = to.min(width - RIGHT);
            let _ = writeln!(svg, "<path class=\"span s{class}\" d=\"M{from:.1} {y}H{to:.1}\"/>");
        }
    }
    for point in 0..points {
        let _ = writeln!(
            svg,
            "<rect class=\"hit\" x=\"{:.1}\" y=\"0\" width=\"{step:.1}\" height=\"{HEIGHT}\" \
             data-tip=\"{}\"/>",
            LEFT + point as f64 * step,
            escape_html(&tooltip(panel, point, servers))
        );
    }
    svg.push_str("</svg>\n");
    svg
}

/// Draws a horizontal line and a label for each tick of the value axis.
fn draw_grid(svg: &mut String, panel: &ChartPanel, scale: &AxisScale, width: f64) {
    // Writing to a String cannot fail.
    for tick in scale.ticks() {
        let (y, name) =
            (scale.y(tick), if tick == 0.0 { "0".into() } else { panel.unit.text(tick) });
        let _ = writeln!(
            svg,
            "<path class=\"grid\" d=\"M{LEFT} {y:.1}H{}\"/><text x=\"{}\" y=\"{:.1}\" \
             class=\"end\">{name}</text>",
            width - RIGHT,
            LEFT - 5.0,
            y + 3.5
        );
    }
}

fn bars(
    svg: &mut String,
    class: usize,
    server: usize,
    panel: &ChartPanel,
    scale: &AxisScale,
    step: f64,
) {
    let count = panel.values.len() as f64;
    let width = (0.82 * step / count).min(26.0);
    for (point, value) in panel.values[server].iter().enumerate() {
        let Some(value) = value else { continue };
        let x = LEFT + (point as f64 + 0.5) * step + (server as f64 - count / 2.0) * width;
        // Keep a small value visible.
        let y = scale.y(*value).min(scale.y(0.0) - 1.0);
        let _ = writeln!(
            svg,
            "<rect class=\"s{class}\" x=\"{x:.1}\" y=\"{y:.1}\" width=\"{:.1}\" height=\"{:.1}\"/>",
            width - 1.0,
            scale.y(0.0) - y
        );
    }
}

fn line(
    svg: &mut String,
    class: usize,
    values: &[Option<f64>],
    scale: &AxisScale,
    middle: &impl Fn(usize) -> f64,
) {
    let (mut path, mut is_open) = (String::new(), false);
    for (point, value) in values.iter().enumerate() {
        if let Some(value) = value {
            let begin = if is_open { 'L' } else { 'M' };
            let _ = write!(path, "{begin}{:.1} {:.1}", middle(point), scale.y(*value));
        }
        is_open = value.is_some();
    }
    let _ = writeln!(svg, "<path class=\"line s{class}\" d=\"{path}\"/>");
    if values.len() <= MARKED_POINTS_MAX {
        for (point, value) in values.iter().enumerate() {
            let Some(value) = value else { continue };
            let (x, y) = (middle(point), scale.y(*value));
            let _ =
                writeln!(svg, "<path class=\"mark s{class}\" d=\"{}\"/>", marker_path(class, x, y));
        }
    }
}

/// A marker shape that distinguishes servers without colours.
fn marker_path(class: usize, x: f64, y: f64) -> String {
    let points: &[(f64, f64)] = match class {
        0 => &[(-3.5, -3.5), (3.5, -3.5), (3.5, 3.5), (-3.5, 3.5)],
        1 => &[(0.0, -4.5), (4.5, 0.0), (0.0, 4.5), (-4.5, 0.0)],
        2 => &[(0.0, -4.5), (4.5, 3.5), (-4.5, 3.5)],
        3 => &[(-4.5, -3.5), (4.5, -3.5), (0.0, 4.5)],
        _ => &[(-1.5, -4.5), (1.5, -4.5), (1.5, 4.5), (-1.5, 4.5)],
    };
    let points = points.iter().map(|(dx, dy)| format!("{:.1} {:.1}", x + dx, y + dy));
    format!("M{}Z", points.collect::<Vec<_>>().join("L"))
}

/// The tooltip for a point: a title line, then a line per server.
fn tooltip(panel: &ChartPanel, point: usize, servers: &[String]) -> String {
    let mut text = match panel.axis.split_once(';') {
        Some((axis, _)) => format!("{axis} {}", panel.labels[point]),
        None => format!("{} {}", panel.axis, panel.labels[point]),
    };
    for (server, values) in servers.iter().zip(&panel.values) {
        let value = panel.unit.cell(values.get(point).copied().flatten());
        let _ = write!(text, "\n{}\t{server}\t{value}", colour(server));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn panel(shape: ChartKind, values: Vec<Vec<Option<f64>>>) -> ChartPanel {
        let points = (0..values[0].len()).map(|point| point.to_string()).collect();
        let (title, axis, spans) = ("a & b".into(), "place", Vec::new());
        ChartPanel { title, unit: ValueUnit::Rate, shape, axis, labels: points, values, spans }
    }

    /// The numeric values of an attribute in all elements of a class.
    fn numbers(svg: &str, class: &str, attribute: &str) -> Vec<f64> {
        let elements = svg.lines().filter(|line| line.contains(&format!("class=\"{class}\"")));
        let value = |line: &str| {
            line.split_once(&format!(" {attribute}=\""))?.1.split('"').next()?.parse().ok()
        };
        elements.filter_map(value).collect()
    }

    #[test]
    fn bars_are_as_high_as_their_values() {
        // Twice the value is twice the height, and a server's colour depends on its name.
        let servers = ["EagleDB".to_owned(), "Valkey 9.1.2".to_owned()];
        let values = vec![vec![Some(40.0), Some(20.0)], vec![Some(10.0), None]];
        let svg = draw(&panel(ChartKind::Bars, values), &servers);
        let heights = numbers(&svg, "s0", "height");
        assert!((heights[0] - 2.0 * heights[1]).abs() < 0.2, "{heights:?}");
        assert_eq!(heights[0], HEIGHT - TOP - BOTTOM, "40 is round, so it is the top");
        let other = numbers(&svg, "s2", "height");
        assert!(other.len() == 1 && (other[0] - heights[0] / 4.0).abs() < 0.2, "{other:?}");
        assert!(svg.contains("a &amp; b") && svg.contains("place 1\n0\tEagleDB\t20/s\n2\tValkey"));
    }

    #[test]
    fn an_axis_of_sizes_ends_at_a_round_size() {
        let mut panel = panel(ChartKind::Bars, vec![vec![Some(4500.0)]]);
        panel.unit = ValueUnit::Bytes;
        assert_eq!(AxisScale::for_panel(&panel).to, 5.0 * 1024.0);
    }

    #[test]
    fn a_logarithmic_axis_has_a_line_for_each_decade() {
        // From 3 to 2000 the ticks are 1, 10, 100, 1000, 10000. A chart without values renders too.
        let scale =
            AxisScale::for_panel(&panel(ChartKind::Lines, vec![vec![Some(3.0), Some(2000.0)]]));
        let ticks: Vec<u32> = scale.ticks().iter().map(|tick| tick.round() as u32).collect();
        assert_eq!(ticks, [1, 10, 100, 1000, 10_000]);
        let middle = f64::midpoint(scale.y(10.0), scale.y(1000.0));
        assert!((scale.y(100.0) - middle).abs() < 1e-6);
        let svg = draw(&panel(ChartKind::Lines, vec![vec![None, None]]), &["EagleDB".to_owned()]);
        assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
    }
}
