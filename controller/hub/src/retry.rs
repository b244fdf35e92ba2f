//! When a failed request to a hub is repeated, and after which pause.
//!
//! Before a download, few attempts are made, so that a wrong address is reported soon. Once it has begun, nobody may
//! be watching, so it outlasts minutes of errors.

use std::io;
use std::time::Duration;

/// The pauses double between these.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// The longest pause that a hub can ask for: the window of Hugging Face's rate limits, and a second.
const LONGEST_ASKED: Duration = Duration::from_secs(301);
/// How often a step before the download is tried.
const ATTEMPTS: u32 = 5;

/// A failure that another attempt may not have.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Transient {
    pub reason: String,
    pub retry_after: Duration,
}

impl Transient {
    /// The failure of reading a body.
    pub fn broken(error: io::Error) -> Self {
        Self {
            reason: format!("the download broke off ({error})"),
            retry_after: Duration::ZERO,
        }
    }

    /// The pause after this failure, if `earlier` ones came right before it.
    pub fn pause(&self, earlier: u32) -> Duration {
        let doubled = FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(earlier));
        self.retry_after.max(doubled.min(LONGEST_PAUSE))
    }
}

/// Repeats a step a few times while its failure is [`Transient`].
pub fn retry<T>(mut step: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    for earlier in 0..ATTEMPTS - 1 {
        let transient: Transient = match step() {
            Ok(value) => return Ok(value),
            Err(error) => error.downcast()?,
        };
        std::thread::sleep(transient.pause(earlier));
    }
    step()
}

/// The pause that these two headers ask for. Hugging Face writes `RateLimit: "api";r=0;t=55`, in whole seconds.
pub fn asked_pause(retry_after: &str, rate_limit: &str) -> Duration {
    let parameters = rate_limit.split([';', ',']);
    let resets = parameters.filter_map(|one| one.trim().strip_prefix("t=")?.parse::<u64>().ok());
    let waits = resets.map(|seconds| seconds.saturating_add(1));
    let seconds = waits.chain(retry_after.trim().parse()).max();
    Duration::from_secs(seconds.unwrap_or(0)).min(LONGEST_ASKED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longer_of_both_headers_counts_up_to_a_limit() {
        for (retry_after, rate_limit, seconds) in [
            ("", "", 0),
            ("7", "", 7),
            ("", r#""api";r=0;t=55"#, 56),
            ("90", r#""api"; r=0; t=5, "pages";r=0;t=9"#, 90),
            ("soon", "t=-1;t=;t", 0),
            ("", "t=18446744073709551615", 301),
        ] {
            assert_eq!(asked_pause(retry_after, rate_limit).as_secs(), seconds);
        }
    }

    #[test]
    fn pauses_double_up_to_a_limit() {
        let failure = Transient::broken(io::ErrorKind::TimedOut.into());
        let pauses = [0, 3, 99].map(|earlier| failure.pause(earlier).as_millis());
        assert_eq!(pauses, [500, 4_000, 30_000]);
    }
}
