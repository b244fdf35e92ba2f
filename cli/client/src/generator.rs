//! The load generator of `izar bench api`: `load` sends requests on a `schedule`, and `stats` sums them up.

pub mod ceiling;
pub mod client;
pub mod cpu;
pub mod load;
pub mod pair;
pub mod parser;
pub mod report;
pub mod schedule;
pub mod stats;
