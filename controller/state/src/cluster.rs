//! The site itself: its controllers and their feature level, certificates, master keys, backups,
//! alerts, and the beginning of a new life.
//!
//! The other site sees none of these rows.

pub mod alerts;
pub(crate) mod dedupe;
mod describe;
pub mod histories;
pub mod last_backup;
pub mod level;
pub mod master_keys;
pub mod members;
pub mod rebirth;
pub(crate) mod revoked;

use std::collections::BTreeMap;

use izar_common::id::NodeId;

use crate::base::head::Program;
use dedupe::Origins;
use last_backup::LastBackup;

/// The rows about this site that are not part of [`Config`](crate::Config).
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    /// What runs on each controller.
    programs: BTreeMap<NodeId, Program>,
    origins: Origins,
    last_backup: Option<LastBackup>,
    histories: histories::Histories,
    alerts: alerts::Alerts,
}
