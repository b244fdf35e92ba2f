//! Reports a download on standard error.

use std::time::{Duration, Instant};

use izar_common::blob::ImportProgress;

use crate::show;

/// A line is printed at each percent, within these intervals. Lines also suit a log.
const MIN_PROGRESS_PRINT_INTERVAL: Duration = Duration::from_secs(2);
const MAX_PROGRESS_PRINT_INTERVAL: Duration = Duration::from_secs(30);

/// Returns a function that prints the progress of a download.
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
