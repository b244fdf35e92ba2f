//! An export: the records of this site and its copies of other lives' trails, and a signed manifest.
//!
//! For each trail, a folder has `NAME.jsonl` with a record on each line, and `NAME.leaves` with the 32-byte
//! hash of each line. The manifest signs the latter, so that a change is located to the record. The
//! controller sends everything as one stream of lines, in which `#` begins those that are not records.
//! Everything here blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufWriter, Write};
use std::ops::ControlFlow;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use izar_admin_types::audit::proof::AuditCheckpointSignerKey;
use izar_admin_types::audit::{MissingAuditRecords, cef};
use izar_common::blob::Sha256Hasher;
use izar_common::clock::wall_ms;
use izar_common::id::{Hash, SiteId};
use izar_common::seal::audit::{AuditKey, AuditSignature};
use izar_consensus::store::{AuditSegment, SealedAuditSegment, StoreReader};
use izar_state::audit::{
    self, AuditFrameBuffer, AuditRecordFrame, AuditRecordLeadingFields, AuditTrailPosition,
    AuditTrailProgress,
};
use izar_state::base::merkle;
use izar_state::sites::SiteLife;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::index::AuditIndexStore;
use super::missing::MissingRecordFinder;
use super::search::{self, AuditScanStart, AuditSearchQuery};

pub const AUDIT_EXPORT_MANIFEST_FILE: &str = "manifest.json";
const AUDIT_EXPORT_IO_BUFFER_BYTES: usize = 1 << 20;
/// How far the times of a life's records are out of order, because the clocks of its controllers differ.
const RECORD_TIME_DISORDER_MS: u64 = 60_000;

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
    End(SignedAuditExportManifest),
    Failed(String),
}

/// Sends the records of several trails, and remembers what it has sent.
struct AuditExportWriter<'a, W> {
    out: W,
    current_trail: String,
    site: &'a SiteId,
    trails: BTreeMap<String, TrailExportProgress>,
    /// How many of this site's checkpoints it has sent.
    checkpoints_sent: usize,
    missing: MissingRecordFinder,
}

#[derive(Default)]
struct TrailExportProgress {
    life: Option<SiteLife>,
    runs: Vec<(u64, u64)>,
    leaves: Sha256Hasher,
}

/// The files of a trail.
struct AuditExportFileWriters {
    lines: BufWriter<File>,
    leaves: BufWriter<File>,
    cef: Option<BufWriter<File>>,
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

/// Sends the whole segments that cover a period in Unix milliseconds, and the checkpoints that sign them.
pub fn send(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    site: &SiteId,
    period: (u64, u64),
    key: &AuditKey,
    other_signers: Vec<AuditCheckpointSignerKey>,
    out: impl Write,
) -> std::io::Result<()> {
    let mut writer = AuditExportWriter {
        out: BufWriter::with_capacity(AUDIT_EXPORT_IO_BUFFER_BYTES, out),
        current_trail: String::new(),
        site,
        trails: BTreeMap::new(),
        checkpoints_sent: 0,
        missing: MissingRecordFinder::default(),
    };
    let control_line = match writer.write_period(disk, indexes, period) {
        Err(error) => AuditExportControlLine::Failed(format!("{error:#}")),
        Ok((trails, missing)) => {
            let manifest = AuditExportManifest {
                site: site.clone(),
                created_ms: wall_ms(),
                trails,
                other_signers,
                missing,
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
        let Some(control_line) = line.strip_prefix(b"#") else {
            let files: &mut AuditExportFileWriters = trails
                .get_mut(&current_trail)
                .context("a record has no trail")?;
            files.append_record(&line)?;
            continue;
        };
        match serde_json::from_slice(control_line)? {
            AuditExportControlLine::Trail(name) => {
                if !trails.contains_key(&name) {
                    trails.insert(
                        name.clone(),
                        AuditExportFileWriters::create(folder, &name, has_cef)?,
                    );
                }
                current_trail = name;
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
    /// Sends the segments of a period, and describes what it has sent and what it lacks.
    fn write_period(
        &mut self,
        disk: &StoreReader,
        indexes: &AuditIndexStore,
        (since_ms, until_ms): (u64, u64),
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
        let AuditTrailProgress {
            signed, mut copies, ..
        } = trail.audit_progress()?;
        let mut signed = signed.size;
        let mut checkpoints_needed = None;
        for (at, segment) in trail.segments.iter().enumerate() {
            if matches!(segment, AuditSegment::Sealed { sealed, .. } if sealed.last_ms < since_ms) {
                continue;
            }
            if checkpoints_needed
                .is_some_and(|checkpoints_needed| self.checkpoints_sent >= checkpoints_needed)
            {
                // The checkpoints of copies may come any time later.
                copies.values_mut().for_each(|signed| *signed = 0);
                if !copies.is_empty() {
                    self.write_late_copies(disk, indexes, &trail.segments[at..], until_ms)?;
                }
                break;
            }
            let sent = segment.read().and_then(|bytes| {
                audit::for_each_record(&bytes, |life, frame| self.write_record(life, &frame))
            });
            sent.with_context(|| format!("audit segment {}", segment.number()))?;
            if let (AuditSegment::Sealed { sealed, .. }, None) = (segment, checkpoints_needed)
                && sealed.last_ms > until_ms
                && !is_misdated(sealed, &trail.segments)
            {
                // The next checkpoint may have been made before this segment ended, but not the one after it.
                signed = signed.min(sealed.last);
                checkpoints_needed = Some(self.checkpoints_sent + 2);
            }
        }

        let describe =
            |(name, TrailExportProgress { life, runs, leaves }): (String, TrailExportProgress)| {
                let signed = life.map_or(Some(signed), |life| copies.get(&life).copied());
                let signed = signed.with_context(|| {
                    format!("the segments were changed: no trail {name} was ever received")
                })?;
                Ok((
                    name,
                    AuditExportManifestEntry {
                        runs,
                        signed,
                        leaves: leaves.finish(),
                        beginning: beginning.filter(|_| life.is_none()),
                        omitted: life
                            .map_or(Vec::new(), |life| state.omitted_records(life).to_vec()),
                    },
                ))
            };
        let trails = std::mem::take(&mut self.trails).into_iter().map(describe);
        let missing = std::mem::take(&mut self.missing).finish(&state);
        Ok((trails.collect::<anyhow::Result<_>>()?, missing))
    }

    /// Sends the records of the period that were copied after it, as those that a rebuilt site gets back are.
    fn write_late_copies(
        &mut self,
        disk: &StoreReader,
        indexes: &AuditIndexStore,
        later_segments: &[AuditSegment],
        until_ms: u64,
    ) -> anyhow::Result<()> {
        let query = AuditSearchQuery {
            until_ms: Some(until_ms),
            ..AuditSearchQuery::default()
        };
        let mut last_segment = 0;
        search::scan(
            disk,
            indexes,
            &query,
            AuditScanStart::FROM_NEWEST,
            |position, _| {
                last_segment = position.segment;
                Ok(ControlFlow::Break(()))
            },
        )?;

        let end_ms = until_ms.saturating_add(RECORD_TIME_DISORDER_MS);
        let mut past_period = BTreeSet::new();
        for segment in later_segments
            .iter()
            .take_while(|segment| segment.number() <= last_segment)
        {
            let mut write = |life: Option<SiteLife>, frame: AuditRecordFrame<'_>| {
                let fields = AuditRecordLeadingFields::parse(frame.payload());
                if fields.is_some_and(|fields| fields.ms >= end_ms) {
                    past_period.insert(life);
                }
                if life.is_none() || past_period.contains(&life) {
                    return Ok(());
                }
                self.write_record(life, &frame)
            };
            let sent = segment
                .read()
                .and_then(|bytes| audit::for_each_record(&bytes, &mut write));
            sent.with_context(|| format!("audit segment {}", segment.number()))?;
        }
        Ok(())
    }

    /// `life` is set for a copied record.
    fn write_record(
        &mut self,
        life: Option<SiteLife>,
        frame: &AuditRecordFrame<'_>,
    ) -> anyhow::Result<()> {
        let prefix = AuditRecordLeadingFields::parse(frame.payload())
            .ok_or(audit::Error::Damaged(frame.offset))?;
        ensure!(
            life.is_some() || prefix.site == self.site.as_str(),
            "record {} was changed: it names site {}",
            prefix.seq,
            prefix.site
        );
        self.missing.add(life, &prefix, frame)?;
        self.checkpoints_sent += usize::from(life.is_none() && prefix.event == "checkpoint");
        let name = life.map_or(prefix.site.into(), |life| format!("{}.{life}", prefix.site));
        if name != self.current_trail {
            self.current_trail.clone_from(&name);
            self.write_control_line(&AuditExportControlLine::Trail(name.clone()))?;
        }
        let TrailExportProgress { runs, leaves, .. } =
            self.trails
                .entry(name)
                .or_insert_with(|| TrailExportProgress {
                    life,
                    ..TrailExportProgress::default()
                });
        match runs.last_mut() {
            Some((_, last)) if *last + 1 == prefix.seq => *last += 1,
            _ => runs.push((prefix.seq, prefix.seq)),
        }
        leaves.update(&merkle::leaf_hash(frame.payload()).0);
        self.out.write_all(frame.payload())?;
        self.out.write_all(b"\n")?;
        Ok(())
    }

    fn write_control_line(&mut self, control_line: &AuditExportControlLine) -> std::io::Result<()> {
        writeln!(self.out, "#{}", serde_json::json!(control_line))
    }
}

/// Whether a segment ends with the time of a clock that was ahead. Earlier times then follow it.
fn is_misdated(sealed: &SealedAuditSegment, segments: &[AuditSegment]) -> bool {
    let goes_back = |other: &AuditSegment| match other {
        AuditSegment::Sealed { sealed: other, .. } => {
            other.number > sealed.number && other.last_ms < sealed.last_ms
        }
        AuditSegment::Open { .. } => wall_ms() < sealed.last_ms,
    };
    segments.iter().any(goes_back)
}

impl AuditExportFileWriters {
    fn create(folder: &Path, name: &str, has_cef: bool) -> anyhow::Result<Self> {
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
        for file in [self.lines, self.leaves].into_iter().chain(self.cef) {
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
