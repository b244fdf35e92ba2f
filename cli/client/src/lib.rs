//! Talks to a running cluster: to its admin API (`admin`), to its API (`http`), and to any
//! OpenAI-compatible server under load (`generator`). `programs` finds the daemons on this machine.
//!
//! Uses only `izar-common`, `izar-http` and `izar-terminal`. It knows no commands.
#![forbid(unsafe_code)]

pub mod admin;
pub mod generator;
pub mod http;
pub mod programs;
