//! Writes a data directory of format 0 as a backup of format 1, without the weights of its models.
//!
//! The whole log is applied, including entries that the member did not know to be committed: they may
//! have been acknowledged.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use izar_common::blob;
use izar_common::durable;
use izar_common::seal::MasterKey;
use izar_disk::audit_segment_path;
use izar_state::ReplicatedState;
use tempfile::NamedTempFile;

use super::directory::{
    AUDIT_FOLDER, BLOBS_FOLDER, Format0MemberContents, Format0StatePosition, RAFT_LOG_FILE,
};
use super::replay;
use izar_backup::archive::ArchiveWriter;
use izar_backup::format0::site::Format0SiteState;
use izar_backup::format0::trail::{ConvertedAuditSegment, Format0AuditTrailConverter};
use izar_backup::{BACKUP_EXTENSION, BackupHeader};
use izar_consensus::raft::RaftOptions;

/// Exports a stopped member into `folder`, in place of its earlier export. Returns the file.
pub fn export(
    options: &RaftOptions,
    key: &MasterKey,
    folder: &Path,
    now_ms: u64,
) -> anyhow::Result<PathBuf> {
    let member = Format0MemberContents::read(options)?;
    let site = Format0SiteState::load(&options.site, &member.rows)?;
    let last = member.log.last_position();
    let header = BackupHeader {
        format: 1,
        cluster: options.cluster.clone(),
        site: options.site.clone(),
        node: options.node.clone(),
        life_number: site.head.incarnation,
        applied: last.index,
        term: last.term,
        taken_ms: now_ms,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        master_key: key.fingerprint(),
        models: false,
        conversations: false,
        damaged_files: 0,
        trail_from: 0,
        base: None,
        history: None,
        nonce: format!("{:032x}", rand::random::<u128>()),
    };

    let file = durable::create_folder(folder, durable::NewFileReadAccess::Any)
        .and_then(|()| NamedTempFile::new_in(folder))
        .with_context(|| format!("create a file in {}", folder.display()))?;
    let mut writer = ArchiveWriter::begin(file.as_file(), &header, key)?;
    let trail = Format0AuditTrailConverter::new(options.site.clone(), key);
    let state = write_trail(&options.data_dir, &member, site, trail, &mut writer)?;
    for row in state.rows() {
        writer.write_row(&row.value)?;
    }
    write_tokenizers(&options.data_dir, &state, &mut writer)?;
    writer.finish(state.digest().hash)?;

    let path = export_path(folder, options.node.as_str());
    durable::replace(file.path(), &path)?;
    Ok(path)
}

/// The path of a member's export in `folder`.
pub fn export_path(folder: &Path, node: &str) -> PathBuf {
    folder.join(format!("{node}{BACKUP_EXTENSION}"))
}

/// Writes the stored audit records, then those of the rest of the log. Returns the state after it.
fn write_trail(
    dir: &Path,
    member: &Format0MemberContents,
    mut site: Format0SiteState,
    mut trail: Format0AuditTrailConverter,
    writer: &mut ArchiveWriter<&File>,
) -> anyhow::Result<ReplicatedState> {
    for number in 1..=member.position.segment {
        let path = audit_segment_path(&dir.join(AUDIT_FOLDER), number);
        read_segment(&path, number, &member.position)
            .and_then(|segment| trail.convert_segment(&segment))
            .with_context(|| format!("read {}", path.display()))?;
        write_segments(&mut trail, writer)?;
    }
    trail.check_record_count(site.head.audit_seq)?;

    for entry in &member.log.entries {
        // A new leader writes an empty entry.
        if entry.index <= member.position.applied || entry.data.is_empty() {
            continue;
        }
        let (at, events) =
            replay::apply(&mut site, entry.index, &entry.data).with_context(|| {
                format!(
                    "read entry {} of {}",
                    entry.index,
                    dir.join(RAFT_LOG_FILE).display()
                )
            })?;
        for event in events {
            trail.push(at, event);
        }
    }
    let progress = trail.finish();
    write_segments(&mut trail, writer)?;
    site.finish(member.log.last_position().index, progress)
}

/// Reads the valid part of a segment. The log has whatever a crash left after it.
fn read_segment(
    path: &Path,
    number: u64,
    position: &Format0StatePosition,
) -> anyhow::Result<Vec<u8>> {
    let mut segment = fs::read(path)?;
    if number == position.segment {
        let valid = position.segment_bytes;
        ensure!(
            segment.len() as u64 >= valid,
            "it is shorter than the {valid} bytes that were written"
        );
        segment.truncate(valid as usize);
    }
    Ok(segment)
}

fn write_segments(
    trail: &mut Format0AuditTrailConverter,
    writer: &mut ArchiveWriter<&File>,
) -> anyhow::Result<()> {
    for ConvertedAuditSegment { number, frames } in trail.complete_segments.drain(..) {
        writer
            .write_segment(number, frames.bytes().len() as u64, frames.bytes())
            .context("write the export")?;
    }
    Ok(())
}

/// Adds the tokenizers that this member has, as every backup does. The migration does not need them,
/// because model files stay where they are.
fn write_tokenizers(
    dir: &Path,
    state: &ReplicatedState,
    writer: &mut ArchiveWriter<&File>,
) -> anyhow::Result<()> {
    let hashes: BTreeSet<_> = state
        .manifests()
        .map(|(_, manifest)| manifest.text.hash)
        .collect();
    for hash in hashes {
        if let Ok(bytes) = fs::read(dir.join(BLOBS_FOLDER).join(hash.to_string()))
            && blob::hash(&bytes) == hash
        {
            writer.write_file(&hash, bytes.len() as u64, &bytes[..])?;
        }
    }
    Ok(())
}
