//! An export: the records of this site and its copies of other lives' trails, and a signed manifest.
//!
//! For each trail, a folder has `NAME.jsonl` with a record on each line, and `NAME.leaves` with the 32-byte
//! hash of each line. The manifest signs the latter, so that a change is located to the record. The
//! controller sends everything as one stream of lines, in which `#` begins those that are not records.
//!
//! With a filter, `NAME.jsonl` has only the records that match. `NAME.leaves` still has the hashes of all records of
//! the segments that cover the period, and `NAME.checkpoints` has the signatures of those hashes.
//!
//! Everything here blocks.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufWriter, Write};
use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use izar_admin_types::audit::proof::AuditCheckpointSignerKey;
use izar_admin_types::audit::{MissingAuditRecords, cef};
use izar_common::blob::Sha256Hasher;
use izar_common::clock::wall_ms;
use izar_common::id::{Hash, SiteId};
use izar_common::seal::audit::{AuditKey, AuditSignature};
use izar_consensus::store::StoreReader;
use izar_state::audit::{
    self, AuditCheckpoint, AuditEvent, AuditFrameBuffer, AuditRecord, AuditRecordFrame,
    AuditRecordLeadingFields, AuditTrailPosition, AuditTrailProgress,
};
use izar_state::base::merkle;
use izar_state::sites::SiteLife;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::index::AuditIndexStore;
use super::matcher::AuditRecordMatcher;
use super::missing::MissingRecordFinder;
use super::search::{self, AuditScanStart, AuditSearchQuery};

pub const AUDIT_EXPORT_MANIFEST_FILE: &str = "manifest.json";
const AUDIT_EXPORT_IO_BUFFER_BYTES: usize = 1 << 20;
/// The most hashes of other records on one line of the stream.
const MAX_HASHES_PER_LINE: usize = 1024;

/// What an export contains. Later versions may add optional fields.
#[derive(Debug, Serialize, Deserialize)]
pub struct AuditExportManifest {
    pub site: SiteId,
    pub created_ms: u64,
    /// By name: the site, and for a copy also the life that wrote it.
    pub trails: BTreeMap<String, AuditExportManifestEntry>,
    /// Keys that signed checkpoints before the master key was replaced, or meanwhile.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_signers: Vec<AuditCheckpointSignerKey>,
    /// What the site is known to lack. These records may belong to any period.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<MissingAuditRecords>,
    #[serde(default, skip_serializing_if = "AuditExportFilter::is_empty")]
    pub filter: AuditExportFilter,
}

/// What the records of an export must match. It finds the same as a search with these fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditExportFilter {
    /// In Unix milliseconds; `until_ms` is excluded.
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
    pub tenant: Option<String>,
    pub project: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct AuditExportManifestEntry {
    /// The first and last number of each run of consecutive records. There is one unless some are missing.
    pub runs: Vec<(u64, u64)>,
    /// Checkpoints must sign its records up to here.
    pub signed: u64,
    /// The SHA-256 of `NAME.leaves`.
    pub leaves: Hash,
    /// Only for the site's own trail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub beginning: Option<RetainedTrailStart>,
    /// The ranges that were not copied because they had expired, or are also part of another life's trail.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<(u64, u64)>,
    /// Set if the export has a filter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selection: Option<SelectedAuditRecords>,
}

/// The records of a trail that match the filter.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct SelectedAuditRecords {
    pub records: u64,
    /// The SHA-256 of their hashes.
    pub leaves: Hash,
    /// The SHA-256 of `NAME.checkpoints`.
    pub checkpoints: Hash,
}

/// A line of `NAME.checkpoints`: a checkpoint's record without its time.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ExportedCheckpoint {
    pub site: SiteId,
    pub seq: u64,
    pub checkpoint: AuditCheckpoint,
}

/// Where the trail begins on the controller, whatever period was exported.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RetainedTrailStart {
    pub first: u64,
    /// The last record whose expiry was recorded.
    pub expired: u64,
    /// The last record that a version before 0.3.0 had removed.
    pub unrecorded: u64,
}

/// The content of [`AUDIT_EXPORT_MANIFEST_FILE`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignedAuditExportManifest {
    /// A [`AuditExportManifest`] as it was written, with the fields that this version does not know.
    manifest: Value,
    pub public_key: Hash,
    signature: AuditSignature,
}

/// A line of the stream that is not a record.
#[derive(Serialize, Deserialize)]
enum AuditExportControlLine {
    /// The following records belong to this trail.
    Trail(String),
    /// The same in an export with a filter, which also has the next two.
    FilteredTrail(String),
    /// The hashes of consecutive records that do not match, in Base64.
    Hashes(String),
    /// A line of `NAME.checkpoints`.
    Checkpoint(String),
    End(SignedAuditExportManifest),
    Failed(String),
}

/// Sends the records of several trails, and remembers what it has sent.
struct AuditExportWriter<'a, W> {
    out: W,
    current_trail: String,
    site: &'a SiteId,
    trails: BTreeMap<String, TrailExportProgress>,
    is_filtered: bool,
    /// The hashes of the current trail that wait for their line.
    hashes: Vec<u8>,
    missing: MissingRecordFinder,
}

#[derive(Default)]
struct TrailExportProgress {
    life: Option<SiteLife>,
    runs: Vec<(u64, u64)>,
    leaves: Sha256Hasher,
    /// The count, the hashes and the last number of the records that were sent whole.
    selected: u64,
    selected_leaves: Sha256Hasher,
    last_selected: u64,
    checkpoints: Sha256Hasher,
    /// The records after this one wait for their checkpoint.
    checkpointed: u64,
}

/// The files of a trail.
struct AuditExportFileWriters {
    lines: BufWriter<File>,
    leaves: BufWriter<File>,
    cef: Option<BufWriter<File>>,
    checkpoints: Option<BufWriter<File>>,
}

impl AuditExportFilter {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn period_query(&self) -> AuditSearchQuery {
        AuditSearchQuery {
            since_ms: self.since_ms,
            until_ms: self.until_ms,
            ..AuditSearchQuery::default()
        }
    }
}

impl AuditExportManifestEntry {
    /// The lines of `NAME.jsonl`.
    pub fn record_count(&self) -> u64 {
        match self.selection {
            Some(selection) => selection.records,
            None => self.leaf_count(),
        }
    }

    pub(super) fn leaf_count(&self) -> u64 {
        self.runs.iter().map(|(first, last)| last + 1 - first).sum()
    }
}

impl ExportedCheckpoint {
    /// `None` for any other record.
    pub(super) fn from_record(json: &[u8]) -> Option<Self> {
        let AuditRecord {
            site, seq, what, ..
        } = serde_json::from_slice(json).ok()?;
        match what {
            AuditEvent::Checkpoint(checkpoint) => Some(Self {
                site,
                seq,
                checkpoint,
            }),
            _ => None,
        }
    }
}

impl SignedAuditExportManifest {
    pub(super) fn new(manifest: Value, key: &AuditKey) -> Self {
        Self {
            signature: key.sign(&Self::signed_message(&manifest)),
            public_key: key.public_key(),
            manifest,
        }
    }

    /// Returns the manifest if the signature covers all of its stored JSON.
    pub(super) fn verify(&self, public_key: Hash) -> anyhow::Result<AuditExportManifest> {
        let is_signed = |json: &Value| {
            self.signature
                .is_valid_for(&Self::signed_message(json), public_key)
        };
        let manifest = AuditExportManifest::deserialize(&self.manifest);
        // A tool may have sorted the keys. Equality ignores their order.
        let in_order = manifest.as_ref().ok().map(|manifest| json!(manifest));
        ensure!(
            is_signed(&self.manifest)
                || in_order.is_some_and(|json| json == self.manifest && is_signed(&json)),
            "{AUDIT_EXPORT_MANIFEST_FILE} was changed, or was not signed with the key {public_key}"
        );
        manifest.with_context(|| {
            format!(
                "{AUDIT_EXPORT_MANIFEST_FILE} is from a later version; verify it with that version"
            )
        })
    }

    fn signed_message(manifest: &Value) -> String {
        format!("izar audit export\n{manifest}\n")
    }
}

/// Sends the records that match `filter`, and what is needed to verify them.
pub fn send(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    site: &SiteId,
    filter: &AuditExportFilter,
    key: &AuditKey,
    other_signers: Vec<AuditCheckpointSignerKey>,
    out: impl Write,
) -> std::io::Result<()> {
    let mut writer = AuditExportWriter {
        out: BufWriter::with_capacity(AUDIT_EXPORT_IO_BUFFER_BYTES, out),
        current_trail: String::new(),
        site,
        trails: BTreeMap::new(),
        is_filtered: !filter.is_empty(),
        hashes: Vec::new(),
        missing: MissingRecordFinder::default(),
    };
    let control_line = match writer.write_trails(disk, indexes, filter) {
        Err(error) => AuditExportControlLine::Failed(format!("{error:#}")),
        Ok((trails, missing)) => {
            let manifest = AuditExportManifest {
                site: site.clone(),
                created_ms: wall_ms(),
                trails,
                other_signers,
                missing,
                filter: filter.clone(),
            };
            AuditExportControlLine::End(SignedAuditExportManifest::new(json!(manifest), key))
        }
    };
    writer.write_control_line(&control_line)?;
    writer.out.flush()
}

/// Writes what [`send`] sends into an empty folder; with `has_cef`, also as `NAME.cef`.
pub fn receive(
    mut stream: impl BufRead,
    folder: &Path,
    has_cef: bool,
) -> anyhow::Result<AuditExportManifest> {
    let mut trails = BTreeMap::new();
    let mut current_trail = String::new();
    let mut line = Vec::new();
    loop {
        line.clear();
        stream.read_until(b'\n', &mut line)?;
        ensure!(
            line.pop() == Some(b'\n'),
            "the controller stopped before the end of the export"
        );
        let files: Option<&mut AuditExportFileWriters> = trails.get_mut(&current_trail);
        let no_trail = "a record has no trail";
        let Some(control_line) = line.strip_prefix(b"#") else {
            files.context(no_trail)?.append_record(&line)?;
            continue;
        };
        let control_line = serde_json::from_slice(control_line)?;
        let is_filtered = matches!(control_line, AuditExportControlLine::FilteredTrail(_));
        match control_line {
            AuditExportControlLine::Trail(name) | AuditExportControlLine::FilteredTrail(name) => {
                if !trails.contains_key(&name) {
                    let files =
                        AuditExportFileWriters::create(folder, &name, has_cef, is_filtered)?;
                    trails.insert(name.clone(), files);
                }
                current_trail = name;
            }
            AuditExportControlLine::Hashes(hashes) => {
                let leaves = &mut files.context(no_trail)?.leaves;
                leaves.write_all(&BASE64_STANDARD.decode(hashes)?)?;
            }
            AuditExportControlLine::Checkpoint(line) => {
                let file = files.and_then(|files| files.checkpoints.as_mut());
                file.context(no_trail)?.write_all(line.as_bytes())?;
            }
            AuditExportControlLine::Failed(reason) => {
                bail!("{reason}; export from another controller")
            }
            AuditExportControlLine::End(signed) => {
                trails
                    .into_values()
                    .try_for_each(AuditExportFileWriters::finish)?;
                std::fs::write(
                    folder.join(AUDIT_EXPORT_MANIFEST_FILE),
                    serde_json::to_vec_pretty(&signed)?,
                )?;
                return Ok(serde_json::from_value(signed.manifest)?);
            }
        }
    }
}

impl<W: Write> AuditExportWriter<'_, W> {
    /// Sends the trails, and describes what it has sent and what it lacks.
    fn write_trails(
        &mut self,
        disk: &StoreReader,
        indexes: &AuditIndexStore,
        filter: &AuditExportFilter,
    ) -> anyhow::Result<(
        BTreeMap<String, AuditExportManifestEntry>,
        Vec<MissingAuditRecords>,
    )> {
        let (trail, rows) = disk.audit_trail_and_rows()?;
        let state = rows.load_outline()?;
        drop(rows);
        let start = state.audit_trail_start();
        let first = trail.first_record_seq()?;
        let beginning = start.map(|start| RetainedTrailStart {
            first,
            expired: start.expired,
            unrecorded: start.unrecorded,
        });
        let progress = trail.audit_progress()?;
        let query = AuditSearchQuery {
            tenant: filter.tenant.clone(),
            project: filter.project.clone(),
            config: Some(Arc::new(state.config_snapshot())),
            ..filter.period_query()
        };
        let mut matcher = AuditRecordMatcher::new(disk, indexes, &query);
        let is_filtered = self.is_filtered;
        if is_filtered {
            // Even if nothing matches, the export says which records have expired.
            self.switch_trail(self.site.to_string(), None)?;
        }

        let period = segments_of_period(disk, indexes, filter)?;
        for segment in &trail.segments {
            let number = segment.number();
            let is_signed = |trail: &TrailExportProgress| {
                trail.last_signed(&progress, is_filtered) <= Some(trail.checkpointed)
            };
            if number < period.start {
                continue;
            }
            if number >= period.end && self.trails.values().all(is_signed) {
                break;
            }
            let sent = segment.read().and_then(|bytes| {
                audit::for_each_record(&bytes, |life, frame| {
                    let is_selected = !is_filtered || matcher.select(&frame)?.is_some();
                    self.write_record(life, &frame, is_selected)
                })
            });
            sent.with_context(|| format!("audit segment {number}"))?;
        }
        self.flush_hashes()?;

        let describe = |(name, trail): (String, TrailExportProgress)| {
            let signed = trail.last_signed(&progress, is_filtered).with_context(|| {
                format!("the segments were changed: no trail {name} was ever received")
            })?;
            let selection = SelectedAuditRecords {
                records: trail.selected,
                leaves: trail.selected_leaves.finish(),
                checkpoints: trail.checkpoints.finish(),
            };
            let omitted = trail.life.map(|life| state.omitted_records(life).to_vec());
            let entry = AuditExportManifestEntry {
                runs: trail.runs,
                signed,
                leaves: trail.leaves.finish(),
                beginning: beginning.filter(|_| trail.life.is_none()),
                omitted: omitted.unwrap_or_default(),
                selection: is_filtered.then_some(selection),
            };
            Ok((name, entry))
        };
        let trails = std::mem::take(&mut self.trails).into_iter().map(describe);
        let missing = std::mem::take(&mut self.missing).finish(&state);
        Ok((trails.collect::<anyhow::Result<_>>()?, missing))
    }

    /// Sends a record if it is selected, and else its hash. `life` is set for a copied record.
    fn write_record(
        &mut self,
        life: Option<SiteLife>,
        frame: &AuditRecordFrame<'_>,
        is_selected: bool,
    ) -> anyhow::Result<()> {
        let json = frame.payload();
        let prefix =
            AuditRecordLeadingFields::parse(json).ok_or(audit::Error::Damaged(frame.offset))?;
        ensure!(
            life.is_some() || prefix.site == self.site.as_str(),
            "record {} was changed: it names site {}",
            prefix.seq,
            prefix.site
        );
        self.missing.add(life, &prefix, frame)?;
        let name = life.map_or(prefix.site.into(), |life| format!("{}.{life}", prefix.site));
        let has_checkpoint = self.is_filtered && prefix.event == "checkpoint";
        let leaf = merkle::leaf_hash(json);
        let trail = self.switch_trail(name, life)?;
        trail.add(prefix.seq, leaf, is_selected);
        if has_checkpoint {
            let exported =
                ExportedCheckpoint::from_record(json).ok_or(audit::Error::Damaged(frame.offset))?;
            let line = format!("{}\n", json!(exported));
            trail.checkpoints.update(line.as_bytes());
            trail.checkpointed = trail.checkpointed.max(exported.checkpoint.last);
            self.write_control_line(&AuditExportControlLine::Checkpoint(line))?;
        }

        if is_selected {
            self.flush_hashes()?;
            self.out.write_all(json)?;
            self.out.write_all(b"\n")?;
        } else {
            self.hashes.extend(leaf.0);
            if self.hashes.len() >= MAX_HASHES_PER_LINE * size_of::<Hash>() {
                self.flush_hashes()?;
            }
        }
        Ok(())
    }

    /// Makes the following lines belong to a trail.
    fn switch_trail(
        &mut self,
        name: String,
        life: Option<SiteLife>,
    ) -> std::io::Result<&mut TrailExportProgress> {
        if name != self.current_trail {
            self.flush_hashes()?;
            self.current_trail.clone_from(&name);
            self.write_control_line(&if self.is_filtered {
                AuditExportControlLine::FilteredTrail(name.clone())
            } else {
                AuditExportControlLine::Trail(name.clone())
            })?;
        }
        let begin = || TrailExportProgress {
            life,
            ..TrailExportProgress::default()
        };
        Ok(self.trails.entry(name).or_insert_with(begin))
    }

    fn flush_hashes(&mut self) -> std::io::Result<()> {
        if self.hashes.is_empty() {
            return Ok(());
        }
        let line = AuditExportControlLine::Hashes(BASE64_STANDARD.encode(&self.hashes));
        self.hashes.clear();
        self.write_control_line(&line)
    }

    fn write_control_line(&mut self, control_line: &AuditExportControlLine) -> std::io::Result<()> {
        writeln!(self.out, "#{}", serde_json::json!(control_line))
    }
}

impl TrailExportProgress {
    fn add(&mut self, seq: u64, leaf: Hash, is_selected: bool) {
        match self.runs.last_mut() {
            Some((_, last)) if *last + 1 == seq => *last += 1,
            _ => {
                self.runs.push((seq, seq));
                self.checkpointed = seq.saturating_sub(1);
            }
        }
        self.leaves.update(&leaf.0);
        if is_selected {
            self.selected += 1;
            self.selected_leaves.update(&leaf.0);
            self.last_selected = seq;
        }
    }

    /// The last record that the export's checkpoints must sign. `None` if the state knows no such trail.
    fn last_signed(&self, progress: &AuditTrailProgress, is_filtered: bool) -> Option<u64> {
        let signed = match self.life {
            Some(life) => *progress.copies.get(&life)?,
            None => progress.signed.size,
        };
        Some(if is_filtered {
            signed.min(self.last_selected)
        } else {
            signed
        })
    }
}

/// The numbers of the segments from the first to the last that has a record of the period.
///
/// A segment's own times do not tell: copies can arrive much later, and clocks can jump.
fn segments_of_period(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    filter: &AuditExportFilter,
) -> anyhow::Result<Range<u64>> {
    if filter.since_ms.is_none() && filter.until_ms.is_none() {
        return Ok(0..u64::MAX);
    }
    let query = filter.period_query();
    let find = |start| {
        let mut found = None;
        search::scan(disk, indexes, &query, start, |position, _| {
            found = Some(position.segment);
            Ok(ControlFlow::Break(()))
        })?;
        anyhow::Ok(found)
    };
    let Some(last) = find(AuditScanStart::FROM_NEWEST)? else {
        return Ok(0..0);
    };
    let first = find(AuditScanStart::After(AuditTrailPosition::default()))?;
    Ok(first.unwrap_or(last)..last + 1)
}

impl AuditExportFileWriters {
    fn create(folder: &Path, name: &str, has_cef: bool, is_filtered: bool) -> anyhow::Result<Self> {
        ensure!(!name.contains('/'), "`{name}` is not the name of a trail");
        let create = |extension| {
            let path = folder.join(format!("{name}.{extension}"));
            let file =
                File::create_new(&path).with_context(|| format!("create {}", path.display()))?;
            anyhow::Ok(BufWriter::with_capacity(AUDIT_EXPORT_IO_BUFFER_BYTES, file))
        };
        Ok(Self {
            lines: create("jsonl")?,
            leaves: create("leaves")?,
            cef: has_cef.then(|| create("cef")).transpose()?,
            checkpoints: is_filtered.then(|| create("checkpoints")).transpose()?,
        })
    }

    fn append_record(&mut self, json: &[u8]) -> anyhow::Result<()> {
        self.lines.write_all(json)?;
        self.lines.write_all(b"\n")?;
        self.leaves.write_all(&merkle::leaf_hash(json).0)?;
        if let Some(file) = &mut self.cef {
            let mut frames = AuditFrameBuffer::default();
            let entry = search::to_search_entry(
                AuditTrailPosition::default(),
                &frames.push(&serde_json::from_slice(json)?),
            )?;
            writeln!(file, "{}", cef::format_line(&entry))?;
        }
        Ok(())
    }

    fn finish(self) -> anyhow::Result<()> {
        let optional = self.cef.into_iter().chain(self.checkpoints);
        for file in [self.lines, self.leaves].into_iter().chain(optional) {
            file.into_inner()?.sync_all()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use izar_common::seal::MasterKey;

    use super::*;

    #[test]
    fn the_signature_covers_the_stored_manifest_with_its_unknown_fields() {
        let key = AuditKey::new(&MasterKey::generate());
        let stored = |manifest: Value| -> SignedAuditExportManifest {
            let text =
                serde_json::to_string_pretty(&SignedAuditExportManifest::new(manifest, &key))
                    .unwrap();
            serde_json::from_str(&text).unwrap()
        };

        let mut later = stored(json!({"site": "east", "added": 1, "created_ms": 5, "trails": {}}));
        assert_eq!(later.verify(key.public_key()).unwrap().created_ms, 5);
        later.manifest["added"] = json!(2);
        assert!(later.verify(key.public_key()).is_err());

        let mut current = stored(json!({"site": "east", "created_ms": 5, "trails": {}}));
        current.manifest.sort_all_objects();
        assert!(current.verify(key.public_key()).is_ok());
        current.manifest["added"] = json!(1);
        assert!(current.verify(key.public_key()).is_err());
    }
}
