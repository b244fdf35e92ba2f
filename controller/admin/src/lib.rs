//! What operators use: the admin API and the console (`control`), the recent history of the site (`monitor`), and
//! `alerts`. `describe` builds responses from what is running.
//!
//! Uses `izar-gateway` and what is below it, but no dialect.
#![forbid(unsafe_code)]

pub mod alerts;
pub mod control;
mod describe;
pub mod monitor;
