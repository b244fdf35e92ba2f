//! Ends a process that may use GPUs.
//!
//! C's `exit` runs the destructors of NVRTC and the driver, which corrupts the heap if another thread is
//! still compiling. Such a thread cannot be joined, because it may never return.

use std::io::Write;
use std::panic::{UnwindSafe, catch_unwind};

use izar_common::logging;

/// The status of a Rust program that has panicked.
const PANIC_EXIT_CODE: i32 = 101;

/// Runs the whole of a program, prints its error, and ends the process.
pub fn run_and_exit(main: impl FnOnce() -> anyhow::Result<()> + UnwindSafe) -> ! {
    match catch_unwind(main) {
        Ok(Ok(())) => immediately(0),
        Ok(Err(error)) => {
            logging::print_line(format_args!("izar-agent: {error:#}"));
            immediately(1)
        }
        Err(_) => immediately(PANIC_EXIT_CODE),
    }
}

/// Flushes the output, and ends the process.
pub fn immediately(status: i32) -> ! {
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
