//! The plot of the top README, as SVG: a bar for each median ratio, with a line for its range.

use crate::report::{SampleSpread, escape_html};

const WIDTH: f64 = 720.0;
/// Where the bars begin, and the length of the longest range.
const BARS_LEFT: f64 = 290.0;
const BARS_WIDTH: f64 = 380.0;
const TOP: usize = 40;
const LINE_HEIGHT: usize = 18;
const STYLE: &str = "text { font: 12px system-ui, sans-serif; fill: #1b2330 }
.title { font-weight: 600 } path { stroke: #1b2330 } .equal { stroke-dasharray: 4 3 }
.faster { fill: #7db8e3 } .slower { fill: #f0a66e }";

/// Draws a group of bars for each row of a table.
pub(super) fn draw(title: &str, columns: &[String], rows: &[(&str, Vec<SampleSpread>)]) -> String {
    let highest = rows.iter().flat_map(|row| &row.1).map(|cell| cell.highest).fold(1.0, f64::max);
    let x = |ratio: f64| (BARS_LEFT + BARS_WIDTH * ratio / highest).round();
    let label = |class: &str, x: f64, top: usize, text: &str| {
        let (y, text) = (top + 11, escape_html(text));
        format!("<text class=\"{class}\" x=\"{x}\" y=\"{y}\">{text}</text>\n")
    };
    let (mut body, mut y) = (label("title", 12.0, 10, title), TOP);
    for (name, cells) in rows {
        body += &label("title", 12.0, y, name);
        for (column, cell) in columns.iter().zip(cells) {
            body += &label("load", BARS_LEFT - 110.0, y, column);
            body += &format!(
                "<rect class=\"{}\" x=\"{BARS_LEFT}\" y=\"{y}\" width=\"{}\" height=\"14\"/>\
                 <path d=\"M{} {}H{}\"/>\n",
                if cell.median < 1.0 { "slower" } else { "faster" },
                x(cell.median) - BARS_LEFT,
                x(cell.lowest),
                y + 7,
                x(cell.highest)
            );
            body += &label("median", x(highest) + 10.0, y, &format!("{:.2}", cell.median));
            y += LINE_HEIGHT;
        }
        y += LINE_HEIGHT / 2;
    }
    body += &format!("<path class=\"equal\" d=\"M{} {}V{y}\"/>\n", x(1.0), TOP - 6);
    body += &label("axis", x(1.0) - 16.0, y, "equal");
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {}\">\n\
         <style>{STYLE}</style>\n<rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n\
         {body}</svg>\n",
        y + LINE_HEIGHT
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bar_ends_at_its_median_and_its_line_spans_the_range() {
        // The highest ratio is 2, so that 1 is in the middle.
        let svg = draw("", &["GET".into()], &[("", vec![SampleSpread::of([0.2, 0.5, 2.0])])]);
        assert!(svg.contains(r#""slower" x="290" y="40" width="95""#), "{svg}");
        assert!(svg.contains("M328 47H670") && svg.contains(r#""equal" d="M480 "#), "{svg}");
    }
}
