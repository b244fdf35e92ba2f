//! Backups, the cache and tenants' stored data.

use std::path::PathBuf;

use izar_common::id::TenantId;
use izar_common::scrub::ScrubReport;
pub use izar_state::cluster::last_backup::LastBackup;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `GET /v1/backup/segments`: the file names of this controller's sealed audit segments.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AuditSegmentNames {
    pub names: Vec<String>,
}

/// `POST /v1/backup`: the client has stored a backup of this controller.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Kept {
    pub taken_ms: u64,
    pub applied: u64,
    pub kept_as: String,
    /// How many backups of other histories stay in its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub foreign: Option<u64>,
}

/// `GET /v1/objects`: the object store, as one controller sees it.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ObjectStoreStatus {
    /// Its bucket and prefix, if one is configured.
    pub url: Option<String>,
    /// New files go there.
    pub active: bool,
    /// This controller is a copy for a drill, and only reads the store.
    #[serde(default)]
    pub read_only: bool,
    pub problem: Option<String>,
    /// The bucket keeps old versions, so erased data remains there.
    #[serde(default)]
    pub versioned: bool,
    /// This site's folders under the prefix, oldest first. Each restore adds one.
    pub folders: Vec<String>,
    /// The site was restored, and may not delete its earlier objects yet.
    pub needs_adoption: bool,
    /// Removed files whose objects are not deleted yet.
    pub pending_deletions: u64,
    /// Parts of files that wait on the controllers' disks.
    pub pending_moves: u64,
}

/// `POST /v1/objects/adopt`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreObjectAdoptionRequest {
    /// Folders that the store lacks are gone for good.
    #[serde(default)]
    pub lost: bool,
}

/// What was emptied.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AnswerCacheClearResult {
    /// `None` means all tenants.
    pub tenant: Option<TenantId>,
    /// The other site has a cache of its own, which stays.
    pub has_other_site: bool,
}

/// The result of a restore.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct TenantRestoreResult {
    /// Turns of the backup that can be read now.
    pub restored: usize,
    /// Turns that were erased, have expired, or were replaced by others.
    pub skipped: usize,
    /// Absent if the backup has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub items: Option<RestoredItemCounts>,
}

/// What a restore did with files, batches, knowledge bases, tuning jobs and adapters.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct RestoredItemCounts {
    /// Those that exist now.
    pub restored: usize,
    /// Those that were erased, or belong to something that was.
    pub skipped: usize,
}

/// How far the latest erasure has got, and with it all earlier ones.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ErasureProgress {
    /// This controller can write to the storage of every tenant, and no damage there hides a text.
    pub storage_usable: bool,
    /// Every controller has received it, and the log is purged of the texts.
    pub log_purged: bool,
    /// It is listed next to the latest backup, if there is one.
    pub listed_with_backups: bool,
    /// The object store has deleted its files. Absent without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub objects_deleted: Option<bool>,
    /// The other site has received it, and all of the above holds there too. True without another site.
    pub confirmed_by_partner: bool,
}

/// `GET /v1/damage`: what is damaged or missing on a node now.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DataDamageReport {
    pub scrub: ScrubReport,
    /// Files that are kept although they are damaged.
    pub files: Vec<PathBuf>,
    pub missing_texts: usize,
    pub missing_segments: usize,
}

/// What the controller knows about a backup that it has sent.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SentBackupReport {
    #[serde(flatten)]
    pub coverage: BackupGaps,
    /// The files of audit segments that must be next to it.
    pub segments: Vec<String>,
    /// Why it is a full backup although a base was named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_because: Option<String>,
}

/// What is not in a backup, in phrases for operators.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupGaps {
    /// What it is meant to hold. Any of this makes it incomplete.
    pub missing: Vec<String>,
    /// What it leaves out by design.
    pub omitted: Vec<String>,
}

impl BackupGaps {
    /// The phrase for what stays in the object store.
    pub const OMITTED_OBJECTS_PHRASE: &str =
        "the content of uploaded files in the object store; izar tenants backup includes it";

    /// Whether the site has objects in an object store, which a backup leaves out.
    pub fn omits_objects(&self) -> bool {
        self.omitted
            .iter()
            .any(|phrase| phrase == Self::OMITTED_OBJECTS_PHRASE)
    }
}
