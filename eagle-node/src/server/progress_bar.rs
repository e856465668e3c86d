//! A progress bar for loading, shown on a terminal.

use std::io::IsTerminal;

use eagle_shard::LoadProgress;
use indicatif::{ProgressBar, ProgressStyle};

/// The bar, while it is shown.
#[derive(Debug, Default)]
pub(super) struct LoadProgressBar {
    bar: Option<ProgressBar>,
}

impl LoadProgressBar {
    /// Shows the progress of loading. Returns false if there is no terminal.
    pub(super) fn show(&mut self, is_loading: bool, bytes: LoadProgress) -> bool {
        if !std::io::stderr().is_terminal() {
            return false;
        }
        if !is_loading {
            if let Some(bar) = self.bar.take() {
                bar.finish_and_clear();
            }
        } else if bytes.bytes_total > 0 {
            let bar = self.bar.get_or_insert_with(|| {
                const TEMPLATE: &str =
                    "Loading {bar:40} {percent} % of {total_bytes}, {bytes_per_sec}, {eta} left";
                let style = ProgressStyle::with_template(TEMPLATE)
                    .unwrap_or_else(|_| ProgressStyle::default_bar());
                ProgressBar::new(bytes.bytes_total).with_style(style)
            });
            bar.set_length(bytes.bytes_total);
            bar.set_position(bytes.bytes_done);
        }
        true
    }
}
