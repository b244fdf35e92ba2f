//! How a snapshot becomes bytes, and back.
//!
//! This crate decides when a snapshot is safe to send and to install. The bytes are those of a backup, so the functions
//! come from `izar-backup`, which is above this crate.

use std::sync::Arc;

use izar_common::blob;
use izar_common::id::{ClusterId, NodeId, SiteId};
use izar_common::seal::MasterKey;
use izar_common::tasks::spawn_blocking;
use izar_disk::{AuditTrailSnapshot, DatabaseReadSnapshot, InitialAuditSegments, StoreReader};
use izar_state::ReplicatedState;
use izar_state::base::text::SealedText;

use crate::chunk_pipe::{BlockingChannelReader, BlockingChannelWriter};
use crate::raft::{RaftHandle, RaftOptions};
use crate::texts::PinnedTextReader;

/// The format of the snapshots that members send to each other. All functions block.
#[derive(Clone, Copy)]
pub struct SnapshotCodec {
    /// Writes a snapshot, with the tokenizers from the blob store.
    pub write: WriteSnapshotFn,
    /// Claims a data directory, and fills it with a snapshot's bulk rows, texts and audit segments. Returns the rest,
    /// which the caller writes together with the log.
    pub install: InstallSnapshotFn,
    /// Passes each text of a snapshot to a callback.
    pub read_texts: ReadSnapshotTextsFn,
}

type WriteSnapshotFn = fn(
    RaftSnapshot,
    &ClusterId,
    &Arc<MasterKey>,
    &blob::BlobStore,
    &mut BlockingChannelWriter,
) -> anyhow::Result<()>;
type InstallSnapshotFn = fn(
    BlockingChannelReader,
    &MasterKey,
    &RaftOptions,
) -> anyhow::Result<(ReplicatedState, InitialAuditSegments)>;
type ReadSnapshotTextsFn = fn(
    BlockingChannelReader,
    &MasterKey,
    &mut dyn FnMut(SealedText) -> anyhow::Result<()>,
) -> anyhow::Result<()>;

/// The rows, audit trail and texts that a running member had on disk at one applied index. They stay readable while the
/// member goes on.
pub struct RaftSnapshot {
    pub site: SiteId,
    pub node: NodeId,
    pub audit_trail: AuditTrailSnapshot,
    pub rows: DatabaseReadSnapshot,
    pub texts: PinnedTextReader,
}

impl RaftSnapshot {
    /// Takes a snapshot of what is on disk now.
    pub async fn capture(raft: &RaftHandle, reader: StoreReader) -> anyhow::Result<Self> {
        let texts = raft.text_store().pin();
        let (audit_trail, rows) = spawn_blocking(move || reader.audit_trail_and_rows())
            .await
            .expect("reading does not panic")?;
        Ok(Self {
            site: raft.state().read(|state| state.site().clone()),
            node: raft.origin().node.clone(),
            audit_trail,
            rows,
            texts,
        })
    }
}
