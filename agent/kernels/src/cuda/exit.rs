//! Ends a process that may use cards.
//!
//! C's `exit` runs the destructors of NVRTC and the driver, which corrupts the heap if another thread is
//! still compiling. Such a thread cannot be joined, because it may never return.

use std::io::Write;
use std::panic::{UnwindSafe, catch_unwind};

use izar_common::logging;

/// The status of a Rust program that has panicked.
const PANICKED: i32 = 101;

/// Runs the whole of a program, prints its error, and ends the process.
pub fn after(main: impl FnOnce() -> anyhow::Result<()> + UnwindSafe) -> ! {
    match catch_unwind(main) {
        Ok(Ok(())) => now(0),
        Ok(Err(error)) => {
            logging::print(format_args!("izar-agent: {error:#}"));
            now(1)
        }
        Err(_) => now(PANICKED),
    }
}

/// Flushes the output, and ends the process.
pub fn now(status: i32) -> ! {
    log::logger().flush();
    // There is nowhere left to report a failure.
    let _ = std::io::stdout().flush();
    #[cfg(feature = "gpu")]
    // SAFETY: `_exit` has no preconditions.
    unsafe {
        nix::libc::_exit(status);
    }
    #[cfg(not(feature = "gpu"))]
    std::process::exit(status);
}
