//! Reports a download on standard error.

use std::time::{Duration, Instant};

use izar_common::blob::Progress;

use crate::show;

/// Progress is a line at each percent, within these intervals. Lines also suit a log.
const SHORTEST_GAP: Duration = Duration::from_secs(2);
const LONGEST_GAP: Duration = Duration::from_secs(30);

/// Returns a function that prints the progress of a download.
pub fn download(model: String) -> impl FnMut(Progress) + Send {
    let mut last_line: Option<(Instant, u64)> = None;
    move |Progress { done, total }| {
        let percent = |bytes: u64| bytes.saturating_mul(100) / total.max(1);
        let amount = format!(
            "{} of {} ({}%)",
            show::bytes(done),
            show::bytes(total),
            percent(done)
        );
        match last_line {
            None if done == 0 => eprintln!("downloading {model}, {}", show::bytes(total)),
            None => eprintln!("resuming {model} at {amount}"),
            Some((then, before)) => {
                let gap = if percent(done) > percent(before) {
                    SHORTEST_GAP
                } else {
                    LONGEST_GAP
                };
                if then.elapsed() < gap && done < total {
                    return;
                }
                let rate = (done - before) as f64 / then.elapsed().as_secs_f64();
                eprintln!("downloaded {amount}, {}/s", show::bytes(rate as u64));
            }
        }
        last_line = Some((Instant::now(), done));
    }
}
