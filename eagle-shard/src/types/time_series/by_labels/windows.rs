//! A long range as a result: the compressed chunks of each *window* of time, in place of rows.
//!
//! Rows are far larger than chunks, and take far longer to produce than a copy of those. So the
//! shard copies the chunks at one instant, and the client's core runs the query on one window in
//! each slice.

use super::{
    super::{range::RangeQuery, series::TimeSeries},
    reply::split_result,
};
use crate::{
    keyspace::relations::labels::KeyResult,
    search::exec::encoding::{WireReader, WireWriter},
};

/// Precedes the windows. No row has this time.
const MARKER: [u8; 8] = [u8::MAX; 8];
/// The chunks of a window: some thousand samples, or 64,000 that are all equal.
const WINDOW_CHUNKS: usize = 32;

/// Appends the windows of a [divisible](RangeQuery::is_divisible) query to a result.
pub(super) fn write(range: &RangeQuery, series: &TimeSeries<'_>, result: &mut WireWriter) {
    result.0.extend(MARKER);
    for window in range.windows(series, WINDOW_CHUNKS) {
        let mut copy = WireWriter::default();
        series.write_copy(window.clone(), &mut copy);
        result.number(*window.start()).number(*window.end()).text(&copy.0);
    }
}

/// Replaces the windows in results with their rows.
#[derive(Debug, Default)]
pub(super) struct WindowReader {
    /// The number of results that have been looked at.
    seen: usize,
    /// The last of them as it came, if it has windows, and the offset of the next one.
    windows: Vec<u8>,
    at: usize,
}

impl WindowReader {
    /// Runs the query on the next window. Returns false if there is none.
    pub(super) fn advance(
        &mut self,
        range: &RangeQuery,
        results: &mut [KeyResult],
        memory_bytes: &mut usize,
    ) -> bool {
        while self.at == self.windows.len() {
            *memory_bytes -= std::mem::take(&mut self.windows).len();
            self.at = 0;
            let Some((_, result)) = results.get_mut(self.seen) else { return false };
            self.seen += 1;
            if let Some(windows) = split_result(result).1.strip_prefix(&MARKER) {
                self.at = result.len() - windows.len();
                let labels = result[..self.at - MARKER.len()].to_vec();
                *memory_bytes += labels.len();
                self.windows = std::mem::replace(result, labels);
            }
        }
        let mut wire = WireReader(&self.windows[self.at..]);
        let mut read = || {
            let window = wire.number()?..=wire.number()?;
            Some(range.run_window(&TimeSeries::parse_copy(wire.text()?)?, window))
        };
        let rows = read().expect("a shard of this process has written it");
        self.at = self.windows.len() - wire.0.len();
        *memory_bytes += rows.len();
        results[self.seen - 1].1.extend(rows);
        true
    }
}
