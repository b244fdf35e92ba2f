//! Reports downloads and transfers on standard error.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use izar_common::blob::ImportProgress;

use crate::show;

/// A line is printed at each percent, within these intervals. Lines also suit a log.
const MIN_PROGRESS_PRINT_INTERVAL: Duration = Duration::from_secs(2);
const MAX_PROGRESS_PRINT_INTERVAL: Duration = Duration::from_secs(30);

/// How often a transfer's line is redrawn while no bytes move.
const TRANSFER_REDRAW_INTERVAL: Duration = Duration::from_millis(500);

/// Shows at a terminal how many bytes a transfer has moved. The line is cleared when the last clone is dropped.
pub fn start_transfer(label: &'static str) -> ProgressBar {
    let style = ProgressStyle::with_template("{prefix}: {decimal_bytes} in {elapsed}")
        .expect("the template is valid");
    let progress = ProgressBar::no_length()
        .with_style(style)
        .with_prefix(label);
    progress.enable_steady_tick(TRANSFER_REDRAW_INTERVAL);
    progress
}

/// Returns a function that prints the progress of a download.
///
/// Not a bar of indicatif, which draws nothing in a pipe: a download takes hours, and is often followed in a log.
pub fn download_reporter(model: String) -> impl FnMut(ImportProgress) + Send {
    let mut last_line: Option<(Instant, u64)> = None;
    move |ImportProgress { done, total }| {
        let percent = |bytes: u64| bytes.saturating_mul(100) / total.max(1);
        let amount = format!(
            "{} of {} ({}%)",
            show::bytes(done),
            show::bytes(total),
            percent(done)
        );
        match last_line {
            None if done == 0 => eprintln!(
                "downloading {model}, {} (after Ctrl-C, the same command resumes)",
                show::bytes(total)
            ),
            None => eprintln!("resuming {model} at {amount}"),
            Some((last_time, last_done)) => {
                let interval = if percent(done) > percent(last_done) {
                    MIN_PROGRESS_PRINT_INTERVAL
                } else {
                    MAX_PROGRESS_PRINT_INTERVAL
                };
                if last_time.elapsed() < interval && done < total {
                    return;
                }
                let rate = (done - last_done) as f64 / last_time.elapsed().as_secs_f64();
                eprintln!("downloaded {amount}, {}/s", show::bytes(rate as u64));
            }
        }
        last_line = Some((Instant::now(), done));
    }
}
