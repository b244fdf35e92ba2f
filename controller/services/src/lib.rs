//! Work that takes many requests: knowledge bases, tuning jobs and speech. `runner` does on the leader
//! what no client waits for.
//!
//! Uses `izar-inference` and what is below it, such as `izar-documents` and `izar-search`. It knows no
//! HTTP.
#![forbid(unsafe_code)]

pub mod file_tags;
pub mod knowledge;
pub mod runner;
pub mod speech;
pub mod tuning;
