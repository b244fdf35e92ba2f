//! The snapshot of the state that one member sends to another that lost its data, or some texts. It is a full backup
//! without weights, whose sealed audit segments are only listed.
//!
//! `izar_consensus::rejoin` decides when a snapshot is sent, and what the receiver may do with it.

use std::sync::Arc;

use anyhow::ensure;
use izar_common::blob;
use izar_common::id::ClusterId;
use izar_common::seal::MasterKey;
use izar_consensus::chunk_pipe::{BlockingChannelReader, BlockingChannelWriter};
use izar_consensus::raft::{RaftOptions, rebuild};
use izar_consensus::rejoin::{RaftSnapshot, SnapshotCodec};
use izar_disk::InitialAuditSegments;
use izar_state::ReplicatedState;
use izar_state::base::text::SealedText;

use crate::archive::{ArchiveReader, BackupArchiveEntry};
use crate::chain::{self, BackupChain};
use crate::restore::unpack;
use crate::take::PreparedBackup;

/// Writes and reads snapshots in the format of backups.
pub const SNAPSHOT_CODEC: SnapshotCodec = SnapshotCodec {
    write,
    install,
    read_texts,
};

fn write(
    snapshot: RaftSnapshot,
    cluster: &ClusterId,
    key: &Arc<MasterKey>,
    files: &blob::BlobStore,
    out: &mut BlockingChannelWriter,
) -> anyhow::Result<()> {
    let backup = PreparedBackup::new(snapshot, cluster, key, false).with_segments_listed();
    backup.write(files, out).map(drop)
}

fn install(
    input: BlockingChannelReader,
    key: &MasterKey,
    options: &RaftOptions,
) -> anyhow::Result<(ReplicatedState, InitialAuditSegments)> {
    let chain = BackupChain::open(input, key, &chain::no_sibling_files)?;
    let reader = &chain.newest;
    reader.header.check_site(&options.cluster, &options.site)?;
    ensure!(
        !reader.is_converted(),
        "the other controllers have format 0; migrate them first (docs/migration.md)"
    );
    rebuild::claim_for_snapshot(options)?;
    // A snapshot has only tokenizers. A member with `models_dir` fetches them again.
    let verified = unpack(chain, options, &options.data_dir.join("blobs"))?;
    Ok((verified.state, verified.segments))
}

fn read_texts(
    input: BlockingChannelReader,
    key: &MasterKey,
    on_text: &mut dyn FnMut(SealedText) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut reader = ArchiveReader::open(input, key)?;
    while let Some(item) = reader.next_item()? {
        if let BackupArchiveEntry::Text(text) = item {
            on_text(text)?;
        }
    }
    Ok(())
}
