//! Waits until a condition holds, with a limit; stories never sleep for a guessed time.

use std::time::{Duration, Instant};

/// The shortest pause between two checks. A costly check, such as a command, gets a longer one.
const PAUSE: Duration = Duration::from_millis(20);

/// How long a story waits before it counts as hung. A wait that succeeds costs nothing, so this is
/// far longer than anything takes, even on a busy machine.
pub const HANG_LIMIT: Duration = Duration::from_secs(180);

/// The same for a wait that includes the download of a model.
pub const DOWNLOAD_LIMIT: Duration = Duration::from_secs(600);

/// Calls `look` until it succeeds, and returns the result. Panics with the last error after
/// [`HANG_LIMIT`].
pub fn until<T>(what: &str, look: impl FnMut() -> anyhow::Result<T>) -> T {
    until_within(what, HANG_LIMIT, look)
}

/// Like [`until`], for a condition.
pub fn until_true(what: &str, mut look: impl FnMut() -> bool) {
    until(what, || {
        anyhow::ensure!(look(), "not yet");
        Ok(())
    });
}

/// Like [`until`], with another limit: for a download, or where the time is what a story tests.
pub fn until_within<T>(
    what: &str,
    limit: Duration,
    mut look: impl FnMut() -> anyhow::Result<T>,
) -> T {
    let begin = Instant::now();
    loop {
        let check = Instant::now();
        match look() {
            Ok(found) => return found,
            Err(reason) if begin.elapsed() > limit => {
                panic!("waited {limit:?} for {what}: {reason:#}")
            }
            Err(_) => std::thread::sleep((2 * check.elapsed()).clamp(PAUSE, 10 * PAUSE)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_ends_when_the_condition_holds() {
        let mut looks = 0;
        until_true("three looks", || {
            looks += 1;
            looks == 3
        });
        assert_eq!(looks, 3);
    }

    #[test]
    #[should_panic(expected = "waited 1ms for the moon: not yet")]
    fn waiting_gives_up_with_the_reason() {
        until_within::<()>("the moon", Duration::from_millis(1), || {
            Err(anyhow::anyhow!("not yet"))
        });
    }
}
