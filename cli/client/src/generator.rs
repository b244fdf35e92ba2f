//! The load generator of `izar bench api`: `load` sends requests on a `schedule`, and `stats` aggregates the results.

pub mod canned_server;
pub mod client;
pub mod cpu;
pub mod key_pair;
pub mod load;
pub mod parser;
pub mod report;
pub mod schedule;
pub mod stats;
