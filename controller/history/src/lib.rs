//! A week of a site's traffic and of changes to its deployments, derived from the audit trail.
//!
//! Every controller reads its own copy of the trail, so nothing here is replicated or backed up, and requests
//! never wait for it. It holds names of models and projects, but no text, key, address or end user.
//!
//! [`TrafficHistory`] follows the trail, `aggregator` counts its records by `hour`, and `report` answers queries. Uses
//! `izar-disk` and what is below it. It blocks on the disk, and has no clock or threads.
#![forbid(unsafe_code)]

mod aggregator;
pub mod changes;
pub mod distribution;
pub mod fields;
mod follow;
mod hour;
mod packed;
mod report;
#[cfg(test)]
mod tests;

pub use follow::TrafficHistory;
pub use report::TrafficQuery;

/// How far back the history goes.
pub const HISTORY_RETENTION_MS: u64 = 7 * 24 * hour::HOUR_MS;
