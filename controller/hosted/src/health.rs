//! Decides from a model's probes and answers whether it has failed. Pure.
//!
//! A rate limit alone means that a provider is busy, which it tells every caller at once. But providers also report an
//! unpaid bill or a paused model as one, with codes that no table can list. So a limit that never ends is a failure.

use crate::Error;

/// After so many refused probes in a row, without any answer between them, the cause no longer matters.
const MAX_REFUSED_PROBES: u32 = 10;

/// What a controller has recently seen of a hosted model.
#[derive(Debug, Default)]
pub struct HostedModelHealth {
    last_probe: Option<Result<(), Error>>,
    /// The probes that were refused since the model last answered anyone.
    refused_probes: u32,
}

impl HostedModelHealth {
    pub fn record_probe(&mut self, result: Result<(), Error>) {
        self.refused_probes = match result {
            Ok(()) => 0,
            Err(_) => self.refused_probes.saturating_add(1),
        };
        self.last_probe = Some(result);
    }

    /// Notes that a part of an answer has arrived.
    pub fn record_answer(&mut self) {
        self.refused_probes = 0;
    }

    /// `None` before the first probe. An error continues a sentence that begins with the provider. It has no request
    /// id and no wait, which would make each probe a new problem.
    pub fn verdict(&self) -> Option<Result<(), String>> {
        Some(match self.last_probe.as_ref()? {
            Err(Error::RateLimited(_)) if self.refused_probes >= MAX_REFUSED_PROBES => {
                Err(format!(
                    "has refused its last {MAX_REFUSED_PROBES} probes, and has answered nothing since; an operator must check the account's bill and limits"
                ))
            }
            Ok(()) | Err(Error::RateLimited(_)) => Ok(()),
            Err(error) => Err(error.to_string()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the model is ready after these refusals.
    fn refuse(health: &mut HostedModelHealth, error: Error, probes: u32) -> bool {
        for _ in 0..probes {
            health.record_probe(Err(error.clone()));
        }
        health.verdict() == Some(Ok(()))
    }

    #[test]
    fn ten_refusals_of_any_kind_are_a_failure_until_anything_is_answered() {
        let mut health = HostedModelHealth::default();
        assert_eq!(health.verdict(), None);
        assert!(refuse(&mut health, Error::RateLimited(2), 9));
        assert!(!refuse(&mut health, Error::RateLimited(2), 1));

        health.record_answer();
        assert!(refuse(&mut health, Error::RateLimited(2), 9));

        health.record_probe(Ok(()));
        assert!(!refuse(&mut health, Error::Unpaid, 1));
        assert!(refuse(&mut health, Error::RateLimited(2), 8));
        assert!(!refuse(&mut health, Error::RateLimited(7), 1));
    }
}
