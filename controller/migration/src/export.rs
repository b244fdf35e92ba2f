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
use izar_disk::audit_segment;
use izar_state::State;
use tempfile::NamedTempFile;

use super::directory::{AUDIT, BLOBS, Extent, LOG, Member};
use super::replay;
use izar_backup::archive::Writer;
use izar_backup::format0::site::Site;
use izar_backup::format0::trail::Trail;
use izar_backup::{ENDING, Header};
use izar_consensus::raft::Options;

/// Exports a stopped member into `folder`, in place of its earlier export. Returns the file.
pub fn export(
    options: &Options,
    key: &MasterKey,
    folder: &Path,
    now_ms: u64,
) -> anyhow::Result<PathBuf> {
    let member = Member::read(options)?;
    let site = Site::load(&options.site, &member.rows)?;
    let last = member.log.last();
    let header = Header {
        format: 1,
        cluster: options.cluster.clone(),
        site: options.site.clone(),
        node: options.node.clone(),
        incarnation: site.head.incarnation,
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

    let file = durable::create_folder(folder, durable::Readers::Any)
        .and_then(|()| NamedTempFile::new_in(folder))
        .with_context(|| format!("create a file in {}", folder.display()))?;
    let mut writer = Writer::begin(file.as_file(), &header, key)?;
    let trail = Trail::new(options.site.clone(), key);
    let state = write_trail(&options.data_dir, &member, site, trail, &mut writer)?;
    for row in state.rows() {
        writer.row(&row.value)?;
    }
    write_tokenizers(&options.data_dir, &state, &mut writer)?;
    writer.finish(state.digest().hash)?;

    let path = file_of(folder, options.node.as_str());
    durable::replace(file.path(), &path)?;
    Ok(path)
}

/// The export of a member.
pub fn file_of(folder: &Path, node: &str) -> PathBuf {
    folder.join(format!("{node}{ENDING}"))
}

/// Writes the stored audit records, then those of the rest of the log. Returns the state after it.
fn write_trail(
    dir: &Path,
    member: &Member,
    mut site: Site,
    mut trail: Trail,
    writer: &mut Writer<&File>,
) -> anyhow::Result<State> {
    for number in 1..=member.extent.segment {
        let path = audit_segment(&dir.join(AUDIT), number);
        read_segment(&path, number, &member.extent)
            .and_then(|segment| trail.read(&segment))
            .with_context(|| format!("read {}", path.display()))?;
        write_segments(&mut trail, writer)?;
    }
    trail.check_count(site.head.audit_seq)?;

    for entry in &member.log.entries {
        // A new leader writes an empty entry.
        if entry.index <= member.extent.applied || entry.data.is_empty() {
            continue;
        }
        let (at, events) =
            replay::apply(&mut site, entry.index, &entry.data).with_context(|| {
                format!("read entry {} of {}", entry.index, dir.join(LOG).display())
            })?;
        for event in events {
            trail.push(at, event);
        }
    }
    let progress = trail.finish();
    write_segments(&mut trail, writer)?;
    site.finish(member.log.last().index, progress)
}

/// Reads the valid part of a segment. The log has whatever a crash left after it.
fn read_segment(path: &Path, number: u64, extent: &Extent) -> anyhow::Result<Vec<u8>> {
    let mut segment = fs::read(path)?;
    if number == extent.segment {
        let valid = extent.segment_bytes;
        ensure!(
            segment.len() as u64 >= valid,
            "it is shorter than the {valid} bytes that were written"
        );
        segment.truncate(valid as usize);
    }
    Ok(segment)
}

fn write_segments(trail: &mut Trail, writer: &mut Writer<&File>) -> anyhow::Result<()> {
    for (number, frames) in trail.complete.drain(..) {
        writer
            .segment(number, frames.bytes().len() as u64, frames.bytes())
            .context("write the export")?;
    }
    Ok(())
}

/// Adds the tokenizers that this member has, as every backup does. The migration does not need them,
/// because model files stay where they are.
fn write_tokenizers(dir: &Path, state: &State, writer: &mut Writer<&File>) -> anyhow::Result<()> {
    let hashes: BTreeSet<_> = state
        .manifests()
        .map(|(_, manifest)| manifest.text.hash)
        .collect();
    for hash in hashes {
        if let Ok(bytes) = fs::read(dir.join(BLOBS).join(hash.to_string()))
            && blob::hash(&bytes) == hash
        {
            writer.file(&hash, bytes.len() as u64, &bytes[..])?;
        }
    }
    Ok(())
}
