//! When to send requests in the open loop. Pure: the same seed gives the same times.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The distribution of arrival times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ArrivalDistribution {
    /// Like independent users: sometimes many at once
    Poisson,
    /// At regular intervals
    Uniform,
}

/// An endless iterator over arrival times, relative to the start.
pub struct ArrivalSchedule {
    arrivals: ArrivalDistribution,
    mean_s: f64,
    next_s: f64,
    random: StdRng,
}

impl ArrivalSchedule {
    /// `rate` is the number of arrivals per second, and must be above 0.
    pub fn new(arrivals: ArrivalDistribution, rate: f64, seed: u64) -> Self {
        Self {
            arrivals,
            mean_s: 1.0 / rate,
            next_s: 0.0,
            random: StdRng::seed_from_u64(seed),
        }
    }
}

impl Iterator for ArrivalSchedule {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        self.next_s += match self.arrivals {
            ArrivalDistribution::Uniform => self.mean_s,
            // 1 - u is in (0, 1], so the logarithm is finite.
            ArrivalDistribution::Poisson => -(1.0 - self.random.random::<f64>()).ln() * self.mean_s,
        };
        Some(Duration::from_secs_f64(self.next_s))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrivals_keep_their_rate_and_depend_on_their_seed() {
        for arrivals in [ArrivalDistribution::Poisson, ArrivalDistribution::Uniform] {
            let at = ArrivalSchedule::new(arrivals, 1000.0, 7)
                .nth(9_999)
                .unwrap()
                .as_secs_f64();
            assert!((9.5..10.5).contains(&at), "{arrivals:?}: {at}");
        }
        let times = |seed| {
            ArrivalSchedule::new(ArrivalDistribution::Poisson, 10.0, seed)
                .take(5)
                .collect::<Vec<_>>()
        };
        assert_eq!(times(1), times(1));
        assert_ne!(times(1), times(2));
    }
}
