//! Runs libFuzzer on the target that `IZAR_FUZZ_TARGET` names. One program serves all targets, so that
//! the build links only once.
#![no_main]

use std::sync::LazyLock;

use izar_fuzz::Target;

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("IZAR_FUZZ_TARGET").expect("tests/fuzz/run names a target");
    Target::named(&name).expect("each folder of the corpus has a target")
});

libfuzzer_sys::fuzz_target!(
    // libFuzzer's hook aborts at any panic, even one that the parser catches. Without it, only a panic
    // that leaves the target is a fault.
    init: drop(std::panic::take_hook()),
    |input: &[u8]| (TARGET.run)(input)
);
