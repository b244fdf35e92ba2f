//! Backups: the replicated state and the audit trail at one index, in one sealed file.
//!
//! ```text
//! "izar.bak" | length u32 | header, JSON | sealed stream (common/seal/stream) of items (archive)
//! ```
//! The header is readable without a key, so that backups can be listed without one, but a changed
//! header makes the rest unreadable. The file is sealed with a key derived from the cluster's
//! master key. It contains neither the master key nor the pepper, certificates or configuration.
//! The weights of models are included only on request: they are named by their content, and the
//! state says which are needed. Sealed audit segments may be stored next to the backup (`segment`),
//! each of them once. A restored cluster is a new life of the old one (`state/cluster/rebirth`). An
//! incremental backup inherits from an earlier one what has not changed (`groups`, `chain`).
//!
//! This crate owns the format, taking, verifying and restoring. It uses `izar-consensus`, `izar-disk` and
//! `izar-state`. It sees only streams: where backups are kept is up to the command line (`izar-store`).
#![forbid(unsafe_code)]

use std::io::{self, Read};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use izar_common::id::{ClusterId, NodeId, SiteId};
pub use izar_state::cluster::histories::{BackupLineageId, SiteBackupLineage};
use serde::{Deserialize, Serialize};

pub mod archive;
pub mod chain;
pub mod contents;
pub mod coverage;
pub mod erasure_label;
pub mod erasures;
pub mod format0;
mod groups;
mod inventory;
pub mod lineage;
pub mod load;
mod models;
pub mod project;
pub mod receipt;
pub mod restore;
mod sealed_records;
pub mod segment;
pub mod snapshot_codec;
pub mod take;
pub mod tenant;

const BACKUP_MAGIC: &[u8; 8] = b"izar.bak";
/// The file format that version 0.1.0 reads too.
const BACKWARD_COMPATIBLE_FORMAT_VERSION: u32 = 1;
/// The newest file format. It has groups, so it can be a part of a chain.
pub const NEWEST_FORMAT_VERSION: u32 = 2;
/// The longest time that a busy writer sends nothing. Receivers wait for at least 30 s.
const BACKUP_STREAM_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// Derives the key of the stream from the master key for this purpose.
const BACKUP_KEY_PURPOSE: &str = "backup";
/// Longest header that is accepted; a real one has about 500 bytes.
pub const MAX_HEADER_BYTES: usize = 4 << 10;
/// The extension of a backup's file name.
pub const BACKUP_EXTENSION: &str = ".izarbak";

/// The unencrypted header of a backup, which can be read without a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    pub format: u32,
    pub cluster: ClusterId,
    pub site: SiteId,
    /// The controller that made it.
    pub node: NodeId,
    /// The life of the cluster that it belongs to.
    #[serde(rename = "incarnation")]
    pub life_number: u64,
    /// Index of the last entry in it.
    pub applied: u64,
    /// Term of that entry, in an export of `izar migrate`; otherwise 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub term: u64,
    pub taken_ms: u64,
    /// The program version that made it.
    pub version: String,
    /// The master key that opens it (`MasterKey::fingerprint`).
    pub master_key: String,
    /// Whether it includes the weights of models.
    pub models: bool,
    /// Whether the state had conversations. Restoring it then needs the list of `erasures`.
    #[serde(default)]
    pub conversations: bool,
    /// Number of damaged model files that were left out. `BackupSummary` also counts those that were found later.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub damaged_files: u64,
    /// Number of the oldest audit segment that is stored next to it; 0 if none is.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub trail_from: u64,
    /// Makes every header unique.
    pub nonce: String,
    /// Set if it is incremental.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<BaseBackupRef>,
    /// The history that it belongs to; `None` before feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<SiteBackupLineage>,
}

/// The backup from which an incremental one inherits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseBackupRef {
    /// The name of its file, in the same folder.
    pub name: String,
    pub nonce: String,
}

impl BaseBackupRef {
    /// Refuses a file that has the base's name, but is another backup.
    fn check_header(&self, header: &BackupHeader) -> anyhow::Result<()> {
        ensure!(
            header.nonce == self.nonce,
            "the file {} is not its base, but another backup",
            self.name
        );
        Ok(())
    }
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The only field that every newer format is sure to have.
#[derive(Deserialize)]
struct FormatVersionProbe {
    format: u32,
}

impl BackupHeader {
    /// Reads the beginning of a backup. Returns the header and its bytes, which the seal also
    /// covers.
    pub fn read(input: &mut impl Read) -> anyhow::Result<(Self, Vec<u8>)> {
        let mut prefix = [0; 12];
        let explain_too_short = |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof => anyhow::anyhow!("it is not a backup: it is too short"),
            _ => error.into(),
        };
        input.read_exact(&mut prefix).map_err(explain_too_short)?;
        let (magic, length) = prefix.split_at(BACKUP_MAGIC.len());
        ensure!(magic == BACKUP_MAGIC, "it is not a backup of izar");
        let length = u32::from_be_bytes(length.try_into().expect("four bytes")) as usize;
        ensure!(
            length <= MAX_HEADER_BYTES,
            "its header is damaged: take a full backup"
        );
        let mut bytes = vec![0; length];
        input.read_exact(&mut bytes).map_err(explain_too_short)?;
        let damaged = "its header is damaged: take a full backup";
        let FormatVersionProbe { format } = serde_json::from_slice(&bytes).context(damaged)?;
        ensure!(
            format <= NEWEST_FORMAT_VERSION,
            "it has format {format}, but this version knows only up to {NEWEST_FORMAT_VERSION}: install a newer izar"
        );
        Ok((serde_json::from_slice(&bytes).context(damaged)?, bytes))
    }

    /// Reads the header from the first bytes of a backup; `None` if there are not enough bytes yet.
    pub fn from_prefix(bytes: &[u8]) -> anyhow::Result<Option<Self>> {
        let is_complete = bytes.get(8..12).map(|length| {
            let length = u32::from_be_bytes(length.try_into().expect("four bytes")) as usize;
            bytes.len() >= 12 + length.min(MAX_HEADER_BYTES)
        });
        if is_complete == Some(true) || bytes.len() >= 12 + MAX_HEADER_BYTES {
            return Ok(Some(Self::read(&mut &bytes[..])?.0));
        }
        Ok(None)
    }

    /// The name of a backup's file. Within a cluster and site, names sort by time.
    pub fn file_name(&self) -> String {
        let Self {
            cluster,
            site,
            node,
            applied,
            taken_ms,
            ..
        } = self;
        format!(
            "{cluster}-{site}-{}-{applied}-{node}{BACKUP_EXTENSION}",
            file_name_timestamp(*taken_ms)
        )
    }

    /// The backup's life and its last log entry, which order the backups of one history.
    pub fn position(&self) -> (u64, u64) {
        (self.life_number, self.applied)
    }

    pub fn history_id(&self) -> Option<BackupLineageId> {
        self.history.as_ref().map(|history| history.id)
    }

    /// Whether both backups name the same cluster and site.
    pub fn is_same_site(&self, other: &Self) -> bool {
        (&self.cluster, &self.site) == (&other.cluster, &other.site)
    }

    /// Refuses a backup of another cluster or site.
    pub fn check_site(&self, cluster: &ClusterId, site: &SiteId) -> anyhow::Result<()> {
        if self.cluster != *cluster || self.site != *site {
            bail!(
                "it is a backup of cluster {}, site {}, but the configuration is for cluster {cluster}, site {site}",
                self.cluster,
                self.site
            );
        }
        Ok(())
    }
}

/// Returns for example `20261124T120000Z`.
fn file_name_timestamp(ms: u64) -> String {
    let time = izar_common::clock::utc_datetime(ms);
    time.strftime("%Y%m%dT%H%M%SZ").to_string()
}

#[cfg(test)]
mod tests;
