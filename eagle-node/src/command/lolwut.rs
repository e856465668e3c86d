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

fn lolwut(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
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
        "{}\nAfter 'Schotter' (1968) by Georg Nees. EagleDB ver. {} (as Redis {})\n",
        schotter(size, &mut rng),
        crate::VERSION,
        core.config().redis_version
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

/// Draws the picture. Its unit of length is the side of a square, and its margin half of that.
fn schotter([columns, per_row, per_column]: [usize; 3], rng: &mut fastrand::Rng) -> String {
    let dots_per_unit = (2 * columns) as f64 / (per_row + 1) as f64;
    let lines = (columns * (per_column + 1)).div_ceil(2 * (per_row + 1));
    let mut canvas = BrailleCanvas::new(columns, lines);
    // The points of a square around the origin, dense enough to leave no gaps.
    let count = 2 * dots_per_unit.ceil() as usize;
    let outline: Vec<(f64, f64)> = (0..=count)
        .map(|nth| nth as f64 / count as f64 - 0.5)
        .flat_map(|at| [(at, -0.5), (at, 0.5), (-0.5, at), (0.5, at)])
        .collect();
    for square in 0..per_row * per_column {
        let (column, row) = ((square % per_row) as f64, (square / per_row) as f64);
        let mut noise = || (rng.f64() - 0.5) * row / per_column as f64;
        let center = (column + 1.0 + noise(), row + 1.0 + noise());
        let (sin, cos) = (noise() * std::f64::consts::FRAC_PI_2).sin_cos();
        for (x, y) in &outline {
            let (x, y) = (center.0 + x * cos - y * sin, center.1 + x * sin + y * cos);
            canvas.set_dot(x * dots_per_unit, y * dots_per_unit);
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
        assert_eq!(lines[1], "⠀⠀⢰⠒⠒⠒⠒⢲⠀⠀", "{drawing}");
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
