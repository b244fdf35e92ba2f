//! Tells a panic of a library from one of ours.
//!
//! Documents, images and recordings are read in a confined process, because their libraries can panic;
//! the user then learns that the file is damaged. We cannot mend those panics, and they would end every
//! search early.

use std::cell::Cell;
use std::panic::{self, UnwindSafe};
use std::sync::Once;

thread_local! {
    static IS_IN_LIBRARY: Cell<bool> = const { Cell::new(false) };
}

/// Does work of the reader process. Returns `None` if a library panics, and passes on any other panic.
pub fn confined<T>(work: impl FnOnce() -> T + UnwindSafe) -> Option<T> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            // Ours have paths within the workspace, and the standard library's begin with `/rustc`.
            let file = info.location().map_or("", |place| place.file());
            IS_IN_LIBRARY.set(file.contains("/registry/src/"));
            report(info);
        }));
    });
    match panic::catch_unwind(work) {
        Ok(result) => Some(result),
        Err(_) if IS_IN_LIBRARY.get() => None,
        Err(cause) => panic::resume_unwind(cause),
    }
}
