//! Waits until a condition holds, with a limit; stories never sleep for a guessed time.

use std::time::{Duration, Instant};

/// The shortest pause between two checks. A costly check, such as a command, gets a longer one.
const PAUSE: Duration = Duration::from_millis(20);

/// Most things happen within a second. The limit only matters if a story fails or the machine is
/// busy.
pub const SOON: Duration = Duration::from_secs(30);

/// The runnable threads for each core that the limits allow for.
const USUAL_LOAD: f64 = 4.0;
/// A story that hangs must still end.
const MAX_SLOWDOWN: u32 = 6;

/// Calls `look` until it succeeds, and returns the result. Panics with the last error when `limit`
/// has passed. Limits of [`SOON`] and more grow with the [`slowdown`].
pub fn until<T>(what: &str, limit: Duration, mut look: impl FnMut() -> anyhow::Result<T>) -> T {
    let begin = Instant::now();
    let mut stretched = limit;
    loop {
        if limit >= SOON {
            stretched = stretched.max(limit * slowdown());
        }
        let check = Instant::now();
        match look() {
            Ok(found) => return found,
            Err(reason) if begin.elapsed() > stretched => {
                panic!("waited {stretched:?} for {what}: {reason:#}")
            }
            Err(_) => std::thread::sleep((2 * check.elapsed()).clamp(PAUSE, 10 * PAUSE)),
        }
    }
}

/// Like [`until`], for a condition.
pub fn until_true(what: &str, limit: Duration, mut look: impl FnMut() -> bool) {
    until(what, limit, || {
        if look() {
            Ok(())
        } else {
            anyhow::bail!("not yet")
        }
    });
}

/// How many times longer than usual work takes now: 1 unless the machine is overloaded. A story that
/// must act in the middle of an answer slows its model by this factor.
pub fn slowdown() -> u32 {
    let averages = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let last_minute = averages.split(' ').next().unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let load = last_minute.parse::<f64>().unwrap_or(0.0) / cores as f64;
    ((load / USUAL_LOAD).round() as u32).clamp(1, MAX_SLOWDOWN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_ends_when_the_condition_holds() {
        let mut looks = 0;
        until_true("three looks", SOON, || {
            looks += 1;
            looks == 3
        });
        assert_eq!(looks, 3);
    }

    #[test]
    #[should_panic(expected = "waited 1ms for the moon: not yet")]
    fn waiting_gives_up_with_the_reason() {
        until_true("the moon", Duration::from_millis(1), || false);
    }
}
