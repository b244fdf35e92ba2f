//! Lets Cargo test one crate without compiling its dependencies again.
//!
//! Cargo gives a dependency only the features that the selected packages need, so `-p CRATE` alone
//! cannot reuse what `cargo build` made. `tests/run` also selects this package, which depends on
//! both daemons. It has neither code nor tests, so it adds nothing to compile.
#![forbid(unsafe_code)]
