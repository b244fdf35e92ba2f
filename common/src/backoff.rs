//! Exponential backoff: the wait before a retry doubles each time, up to a limit. Pure.
//!
//! This is the home of `backon`. Most of Izar's retries are loops that never end, and start over after a success. So
//! they take its delays, and wait by themselves.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};

/// Delays that double from `initial` to `max` until something succeeds.
#[derive(Debug)]
pub struct ExponentialBackoff {
    schedule: ExponentialBuilder,
    delays: backon::ExponentialBackoff,
}

impl ExponentialBackoff {
    pub fn new(initial: Duration, max: Duration) -> Self {
        let schedule = ExponentialBuilder::new()
            .with_min_delay(initial.min(max))
            .with_max_delay(max)
            .without_max_times();
        Self {
            schedule,
            delays: schedule.build(),
        }
    }

    /// Starts over with the initial delay.
    pub fn reset(&mut self) {
        self.delays = self.schedule.build();
    }

    /// Returns the next delay.
    pub fn next_delay(&mut self) -> Duration {
        self.delays.next().expect("the schedule has no end")
    }

    /// Returns the next delay, shortened by up to half, depending on the number `random`. Many agents that lose the
    /// same controller must not all return at the same moment. `backon`'s own jitter would exceed `max`.
    pub fn next_jittered_delay(&mut self, random: u8) -> Duration {
        let delay = self.next_delay();
        delay - delay / 2 * u32::from(random) / u32::from(u8::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_the_limit_and_start_over() {
        let ms = Duration::from_millis;
        let mut backoff = ExponentialBackoff::new(ms(200), ms(1000));
        let waits: Vec<_> = (0..5).map(|_| backoff.next_delay().as_millis()).collect();
        assert_eq!(waits, [200, 400, 800, 1000, 1000]);
        backoff.reset();
        assert_eq!(backoff.next_delay(), ms(200));
        assert_eq!(backoff.next_jittered_delay(0).as_millis(), 400);
        assert_eq!(backoff.next_jittered_delay(255).as_millis(), 400);
    }
}
