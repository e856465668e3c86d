//! The LOLWUT command: a drawing and the server's version.
//!
//! It draws Georg Nees' "Schotter" (1968): rows of squares that grow more disordered towards the
//! bottom, in Braille characters of 2 by 4 dots. As in Redis, `VERSION 5` takes the width, squares
//! per row and squares per column. Any other version gives the small drawing.

use eagle_resp::number;
use eagle_shard::{
    command::args::{self, is_keyword},
    error::Error,
};

use crate::core::call::NodeHandler;
use crate::core::{Core, call::NodeCall};

pub(super) const HANDLER: NodeHandler = NodeHandler::Local(lolwut);

/// Characters per line, squares per row and squares per column: for the small drawing, and for
/// Redis' default.
const SMALL: [usize; 3] = [33, 6, 3];
const LARGE: [usize; 3] = [66, 8, 12];
const COLUMNS_MAX: i64 = 1000;
const SQUARES_MAX: i64 = 200;

fn lolwut(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let mut size = SMALL;
    if let (Some(option), Some(version)) = (call.args.get(1), call.args.get(2))
        && is_keyword(option, "VERSION")
        && args::integer(version)? == 5
    {
        size = LARGE;
        for (index, max) in [(0, COLUMNS_MAX), (1, SQUARES_MAX), (2, SQUARES_MAX)] {
            if let Some(given) = call.args.get(3 + index) {
                let given = number::parse_i64(given).ok_or(Error::NotInteger)?;
                size[index] = given.clamp(1, max) as usize;
            }
        }
    }
    let mut rng = fastrand::Rng::with_seed(call.now.unix_us());
    let text = format!(
        "{}\nGeorg Nees - schotter, plotter on paper, 1968. EagleDB ver. {} (as Redis {})\n",
        schotter(size, &mut rng),
        crate::VERSION,
        crate::REDIS_VERSION
    );
    call.reply.verbatim("txt", text.as_bytes());
    Ok(())
}

/// A bitmap with 2 by 4 dots per character.
struct BrailleCanvas {
    columns: usize,
    cells: Vec<u8>,
}

impl BrailleCanvas {
    fn new(columns: usize, lines: usize) -> Self {
        Self { columns, cells: vec![0; columns * lines] }
    }

    fn set_dot(&mut self, x: f64, y: f64) {
        // Bits of the Braille block, by row and column of the dot.
        const BITS: [[u8; 2]; 4] = [[0x01, 0x08], [0x02, 0x10], [0x04, 0x20], [0x40, 0x80]];
        if x < -0.5 || y < -0.5 {
            return;
        }
        let (x, y) = (x.round() as usize, y.round() as usize);
        let cell = y / 4 * self.columns + x / 2;
        if x / 2 < self.columns && cell < self.cells.len() {
            self.cells[cell] |= BITS[y % 4][x % 2];
        }
    }

    /// Draws a rotated square around a center point.
    fn draw_square(&mut self, (x, y): (f64, f64), side: f64, angle: f64) {
        let corner = |nth: f64| {
            let at = angle + (nth + 0.5) * std::f64::consts::FRAC_PI_2;
            let radius = side / std::f64::consts::SQRT_2;
            (x + radius * at.cos(), y + radius * at.sin())
        };
        let steps = side.ceil().max(1.0) as usize * 2;
        for nth in 0..4 {
            let (from, to) = (corner(f64::from(nth)), corner(f64::from(nth + 1)));
            for step in 0..=steps {
                let fraction = step as f64 / steps as f64;
                self.set_dot(
                    from.0 + (to.0 - from.0) * fraction,
                    from.1 + (to.1 - from.1) * fraction,
                );
            }
        }
    }

    fn text(&self) -> String {
        let braille = |bits: &u8| {
            char::from_u32(0x2800 + u32::from(*bits)).expect("the block has 256 characters")
        };
        self.cells
            .chunks(self.columns)
            .map(|line| line.iter().map(braille).chain(['\n']).collect::<String>())
            .collect()
    }
}

fn schotter([columns, per_row, per_column]: [usize; 3], rng: &mut fastrand::Rng) -> String {
    let width = columns as f64 * 2.0;
    let padding = if columns > 4 { 2.0 } else { 0.0 };
    let side = (width - 2.0 * padding) / per_row as f64;
    let height = side * per_column as f64 + 2.0 * padding;
    let mut canvas = BrailleCanvas::new(columns, (height / 4.0).ceil() as usize);
    for row in 0..per_column {
        for column in 0..per_row {
            let centre = |at: usize| padding + side * (at as f64 + 0.5);
            // The first row is straight, and the disorder grows with each row.
            let disorder = row as f64 / per_column as f64;
            let mut jitter =
                |max: f64| if row == 0 { 0.0 } else { (rng.f64() * 2.0 - 1.0) * max * disorder };
            let (angle, x, y) = (jitter(1.0), jitter(side / 3.0), jitter(side / 3.0));
            canvas.draw_square((centre(column) + x, centre(row) + y), side, angle);
        }
    }
    canvas.text()
}

#[cfg(test)]
mod tests {
    use super::{super::test_node::TestNode, *};
    use crate::config::Config;

    #[test]
    fn squares_are_drawn_in_the_size_asked_for() {
        // The drawing has the requested width and an intact, straight first row. The version
        // follows it.
        let drawing = schotter([10, 1, 1], &mut fastrand::Rng::with_seed(1));
        let lines: Vec<&str> = drawing.lines().collect();
        assert!(lines.iter().all(|line| line.chars().count() == 10));
        assert_eq!(lines[0], "⠀⡤⠤⠤⠤⠤⠤⠤⠤⡄", "{drawing}");
        let mut fixture = TestNode::new(1, Config::default());
        let client = fixture.connect(0);
        assert!(fixture.call(client, "LOLWUT").contains(" (as Redis 7.4.0)\n"));
        assert!(
            fixture.call(client, "LOLWUT VERSION 5 8 1 1").len()
                < fixture.call(client, "LOLWUT VERSION 5").len()
        );
        assert_eq!(
            fixture.call(client, "LOLWUT VERSION x"),
            "-ERR value is not an integer or out of range\r\n"
        );
    }
}
