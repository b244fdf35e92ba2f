//! Takes a backup of a running member. A thread reads it from disk and seals it, and a task sends it
//! to the receiver.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use izar_admin_types::storage::SentBackupReport;
use izar_common::blob;
use izar_common::clock::wall_ms;
use izar_common::id::ClusterId;
use izar_common::seal::MasterKey;
use izar_consensus::chunk_pipe::{BlockingChannelWriter, spawn_chunk_writer};
use izar_consensus::rejoin::RaftSnapshot;
use izar_disk::{AuditTrailSnapshot, DatabaseReadSnapshot, StoreReader};
use tokio::sync::mpsc;

use super::archive::BackupSummary;
use super::contents::{BackupContents, BackupOrigin, IncludedTenants};
use super::inventory::BackupInventory;
use super::{BackupHeader, NEWEST_FORMAT_VERSION};
use izar_consensus::raft::RaftHandle;
use izar_consensus::texts::PinnedTextReader;

/// A backup of a running member that is prepared, but not written yet.
pub struct PreparedBackup {
    origin: BackupOrigin,
    key: Arc<MasterKey>,
    audit_trail: AuditTrailSnapshot,
    texts: PinnedTextReader,
    snapshot: DatabaseReadSnapshot,
    chain_options: Option<IncrementalBackupOptions>,
    tenants: IncludedTenants,
    /// Whether to include the weights of models.
    has_weights: bool,
    /// Whether sealed audit segments are only listed, instead of included.
    lists_sealed_segments: bool,
}

/// What a backup needs to become a part of a chain.
pub struct IncrementalBackupOptions {
    /// Where the inventories are.
    pub data_dir: PathBuf,
    /// The nonces of backups to inherit from, separated by commas. `None` requests a full backup.
    pub base_nonces: Option<String>,
}

impl PreparedBackup {
    /// Prepares a backup of what a running member has on disk now.
    pub async fn prepare(
        raft: &RaftHandle,
        disk: StoreReader,
        cluster: &ClusterId,
        key: &Arc<MasterKey>,
        has_weights: bool,
    ) -> anyhow::Result<Self> {
        Ok(Self::new(
            RaftSnapshot::capture(raft, disk).await?,
            cluster,
            key,
            has_weights,
        ))
    }

    pub(crate) fn new(
        snapshot: RaftSnapshot,
        cluster: &ClusterId,
        key: &Arc<MasterKey>,
        has_weights: bool,
    ) -> Self {
        let RaftSnapshot {
            site,
            node,
            audit_trail,
            rows,
            texts,
        } = snapshot;
        let origin = BackupOrigin {
            cluster: cluster.clone(),
            site,
            node,
            now_ms: wall_ms(),
            nonce: rand::random(),
        };
        Self {
            origin,
            key: key.clone(),
            audit_trail,
            texts,
            snapshot: rows,
            chain_options: None,
            tenants: IncludedTenants::All,
            has_weights,
            lists_sealed_segments: false,
        }
    }

    /// Lists the sealed audit segments instead of including them: they are stored or fetched
    /// separately.
    pub fn with_segments_listed(self) -> Self {
        Self {
            lists_sealed_segments: true,
            ..self
        }
    }

    /// Includes only the texts of these tenants, read through a pin that is older than the state on disk.
    pub fn with_tenants(self, tenants: IncludedTenants, texts: PinnedTextReader) -> Self {
        Self {
            tenants,
            texts,
            ..self
        }
    }

    /// Writes format 2, unless the site can still roll back to a version that does not read it.
    pub fn with_chain_options(self, chain_options: Option<IncrementalBackupOptions>) -> Self {
        Self {
            chain_options,
            ..self
        }
    }

    /// Starts the thread. A backup is complete only if it ends with an empty piece. `on_done` is called before that, or
    /// dropped after an error.
    pub fn start(
        self,
        model_store: blob::BlobStore,
        on_done: impl FnOnce(BackupHeader, SentBackupReport) + Send + 'static,
    ) -> mpsc::Receiver<io::Result<Bytes>> {
        spawn_chunk_writer(move |out| {
            let (header, report) = self.write(&model_store, out)?;
            on_done(header, report);
            Ok(())
        })
    }

    pub(crate) fn write(
        self,
        model_store: &blob::BlobStore,
        out: &mut BlockingChannelWriter,
    ) -> anyhow::Result<(BackupHeader, SentBackupReport)> {
        let Self {
            origin,
            key,
            audit_trail,
            texts,
            snapshot,
            chain_options,
            tenants,
            has_weights,
            lists_sealed_segments,
        } = self;
        let contents = BackupContents::from_running_member(audit_trail, snapshot)?
            .with_texts(texts, tenants)
            .with_model_files_from_store(has_weights, model_store);
        let contents = if lists_sealed_segments {
            contents.with_segments_listed()
        } else {
            contents
        };
        let header = contents.header(&origin, &key);
        let (header, summary, report) = match chain_options {
            Some(chain_options) => chain_options.write(&contents, header, &key, out)?,
            None => {
                let (_, summary, report) = contents.write(&header, &key, out)?;
                (header, summary, report)
            }
        };
        let applied = header.applied;
        let rows = summary.rows;
        let bytes = summary.audit_bytes + summary.file_bytes;
        log::info!(applied, rows, bytes, models = header.models; "sent a backup");
        Ok((header, report))
    }
}

impl IncrementalBackupOptions {
    /// Writes an incremental backup if the base allows it, and otherwise a full one.
    pub(super) fn write(
        &self,
        contents: &BackupContents,
        header: BackupHeader,
        key: &MasterKey,
        out: impl Write,
    ) -> anyhow::Result<(BackupHeader, BackupSummary, SentBackupReport)> {
        let state = contents.state();
        let config = state.config_snapshot();
        let bytes = config
            .tenants
            .keys()
            .map(|tenant| state.context_bytes(tenant))
            .sum();
        let mut inventory = BackupInventory::new(
            BackupHeader {
                format: NEWEST_FORMAT_VERSION,
                ..header
            },
            bytes,
        );
        let keys = state.master_keys();
        inventory.key_round = keys.is_rotating().then_some(keys.round);
        let continued = self.base_nonces.iter().try_for_each(|bases| {
            inventory.continue_from(BackupInventory::load(&self.data_dir, bases, key)?)
        });

        let counter = CountingWriter { out, bytes: 0 };
        let (counter, summary, mut report) =
            contents.write_chained(&mut inventory, key, counter)?;
        inventory.chain_bytes += counter.bytes;
        report.full_because = continued.err().map(|reason| reason.to_string());
        if let Err(error) = inventory.save(&self.data_dir, key) {
            log::warn!(error = format!("{error:#}"); "cannot store a backup's inventory; the next backup will be a full one");
        }
        Ok((inventory.header, summary, report))
    }
}

/// A writer that counts its bytes.
struct CountingWriter<W> {
    out: W,
    bytes: u64,
}

impl<W: Write> Write for CountingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
