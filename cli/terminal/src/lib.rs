//! What the command line prints: tables, sizes and times, and text that cannot control a terminal or
//! reveal a secret.
//!
//! Knows no command, and uses only `izar-common`.
#![forbid(unsafe_code)]

pub mod printable;
pub mod progress;
pub mod redact;
pub mod show;
pub mod spreadsheet;
