//! Decides when a failed request to a hub is retried, and after which backoff.
//!
//! Before a download, few attempts are made, so that a wrong address is reported soon. Once a download has begun,
//! nobody may be watching, so it outlasts minutes of errors.

use std::io;
use std::time::Duration;

use izar_common::backoff::ExponentialBackoff;

/// The backoff doubles from the first of these to the second.
const INITIAL_RETRY_BACKOFF: Duration = Duration::from_millis(500);
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(30);
/// The longest wait that a hub can ask for: the window of Hugging Face's rate limits, and a second.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(301);
/// How often a step before the download is tried.
const MAX_REQUEST_ATTEMPTS: u32 = 5;

/// A failure that may not occur again, so the request is worth a retry.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct TransientError {
    pub reason: String,
    pub retry_after: Duration,
}

impl TransientError {
    /// The failure of reading a body.
    pub fn from_read_error(error: io::Error) -> Self {
        Self {
            reason: format!("the download broke off ({error})"),
            retry_after: Duration::ZERO,
        }
    }

    /// The wait after this failure: the next backoff, or longer if the hub has asked for that.
    pub fn delay(&self, backoff: &mut ExponentialBackoff) -> Duration {
        self.retry_after.max(backoff.next_delay())
    }
}

/// The backoff between the attempts of one step.
pub fn new_backoff() -> ExponentialBackoff {
    ExponentialBackoff::new(INITIAL_RETRY_BACKOFF, MAX_RETRY_BACKOFF)
}

/// Repeats a step a few times while its failure is [`TransientError`].
pub fn retry<T>(mut step: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let mut backoff = new_backoff();
    for _ in 1..MAX_REQUEST_ATTEMPTS {
        let transient: TransientError = match step() {
            Ok(value) => return Ok(value),
            Err(error) => error.downcast()?,
        };
        std::thread::sleep(transient.delay(&mut backoff));
    }
    step()
}

/// Whether a step has failed because the hub, or the way to it, did not work.
pub fn is_unreachable(error: &anyhow::Error) -> bool {
    error.is::<TransientError>()
}

/// The wait that these two headers ask for. Hugging Face writes `RateLimit: "api";r=0;t=55`, in whole seconds.
pub fn parse_retry_after(retry_after: &str, rate_limit: &str) -> Duration {
    let parameters = rate_limit.split([';', ',']);
    let resets =
        parameters.filter_map(|parameter| parameter.trim().strip_prefix("t=")?.parse::<u64>().ok());
    let waits = resets.map(|seconds| seconds.saturating_add(1));
    let seconds = waits.chain(retry_after.trim().parse()).max();
    Duration::from_secs(seconds.unwrap_or(0)).min(MAX_RETRY_AFTER)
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
            assert_eq!(
                parse_retry_after(retry_after, rate_limit).as_secs(),
                seconds
            );
        }
    }

    #[test]
    fn the_hubs_wait_counts_until_the_backoff_is_longer() {
        let failure = TransientError {
            reason: String::new(),
            retry_after: Duration::from_millis(1_500),
        };
        let mut backoff = new_backoff();
        let delays = [(); 3].map(|()| failure.delay(&mut backoff).as_millis());
        assert_eq!(delays, [1_500, 1_500, 2_000]);
    }
}
