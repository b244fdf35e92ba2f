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
pub mod new_life;
pub(crate) mod revocations;

use std::collections::BTreeMap;

use izar_common::id::NodeId;

use crate::base::head::ProgramVersion;
use dedupe::ProposerSessionTable;
use last_backup::LastBackup;

/// The rows about this site that are not part of [`ReplicatedConfig`](crate::Config).
#[derive(Debug, Default)]
pub(crate) struct LocalSiteOperationalState {
    /// The program version that runs on each controller.
    programs: BTreeMap<NodeId, ProgramVersion>,
    proposer_sessions: ProposerSessionTable,
    last_backup: Option<LastBackup>,
    histories: histories::SiteLineageState,
    alerts: alerts::AlertTable,
}
