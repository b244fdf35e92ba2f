//! Connects a controller to everything but its clients: agents, other controllers, the other site, the
//! KMS and telemetry. It also owns the model files and the audit trail.
//!
//! Uses `izar-hub`, `izar-s3`, `izar-consensus` and what is below them. It carries out what
//! `izar-scheduler` decides.
#![forbid(unsafe_code)]

pub mod agents;
pub mod audit;
pub mod catalog;
pub mod dates;
pub mod gauges;
mod gpu_metrics;
pub mod guards;
pub mod import;
pub mod kms;
pub mod lifecycle;
pub mod metrics;
pub mod objects;
pub mod outbound;
pub mod peers;
pub mod problems;
pub mod rotation;
pub mod sites;
pub mod traces;
pub mod upgrade;
