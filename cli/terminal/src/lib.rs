//! What the command line prints: tables, sizes and times, and text that cannot control a terminal.
//!
//! Knows no command, and uses only `izar-common`.
#![forbid(unsafe_code)]

pub mod printable;
pub mod sheet;
pub mod show;
