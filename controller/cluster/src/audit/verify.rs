//! Verifies an export with nothing but the public key.
//!
//! Two independent checks run on every line. The manifest shows what was changed after the export, and
//! names the record. The checkpoints show what was changed on a controller's disk before it, and name the
//! records between two of them. With a filter, the checkpoints are checked against the hashes of all records, and the
//! lines against theirs among those.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;

use anyhow::{Context, ensure};
use izar_admin_types::audit::proof::AuditCheckpointSignerKey;
use izar_admin_types::audit::{MissingAuditRecords, is_gap_omitted};
use izar_common::blob::{self, Sha256Hasher};
use izar_common::id::Hash;
use izar_state::audit::{AuditRecordLeadingFields, MAX_AUDIT_RECORD_BYTES};
use izar_state::base::merkle::{self, MerkleFrontier};
use serde::Serialize;

use super::export::{
    AUDIT_EXPORT_MANIFEST_FILE, AuditExportFilter, AuditExportManifestEntry, ExportedCheckpoint,
    RetainedTrailStart, SelectedAuditRecords, SignedAuditExportManifest,
};

/// Faults that are listed for one trail. Checking stops after them.
const MAX_REPORTED_AUDIT_FAULTS: usize = 100;
/// Records that may wait for their checkpoint: 128 MiB, and minutes at the highest rate.
const MAX_UNVERIFIED_AUDIT_RECORDS: usize = 4 << 20;
const AUDIT_VERIFY_BUFFER_BYTES: usize = 1 << 20;

/// The result for an export.
#[derive(Debug, Serialize)]
pub struct AuditExportVerificationReport {
    pub public_key: Hash,
    pub created_ms: u64,
    pub trails: Vec<TrailVerificationReport>,
    /// What the site was known to lack. The export is then incomplete, even if it is unchanged.
    pub missing: Vec<MissingAuditRecords>,
    #[serde(skip_serializing_if = "AuditExportFilter::is_empty")]
    pub filter: AuditExportFilter,
}

/// The result for one trail.
#[derive(Debug, Default, Serialize)]
pub struct TrailVerificationReport {
    pub name: String,
    pub records: u64,
    /// The records that do not match the filter, and appear only as hashes.
    pub hashes: u64,
    /// The times of the first and the last record.
    pub first_ms: u64,
    pub last_ms: u64,
    /// The first and last record that were checked against checkpoints. The manifest alone signs later ones,
    /// and earlier ones whose checkpoint also covers records that are not here.
    pub checkpointed: Option<(u64, u64)>,
    pub first: u64,
    pub last: u64,
    pub faults: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub beginning: Option<RetainedTrailStart>,
    /// See [`AuditExportManifestEntry::omitted`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<(u64, u64)>,
}

/// A line of `NAME.jsonl`.
struct ExportedRecord {
    seq: u64,
    leaf: Hash,
    is_checkpoint: bool,
}

/// Compares lines with the hashes that the manifest signs.
struct AuditLeafHashVerifier<'a> {
    runs: &'a [(u64, u64)],
    leaves: BufReader<File>,
    /// The index in `leaves` of the line that should come next.
    next_index: u64,
}

/// Compares lines with the checkpoints among them.
#[derive(Default)]
struct AuditCheckpointVerifier {
    /// The hashes of consecutive records that wait for their checkpoint, and the number before the first.
    pending: VecDeque<Hash>,
    seq_before_pending: u64,
    /// What the last checkpoint signed, if it matched.
    signed_tree: Option<MerkleFrontier>,
    verified_range: Option<(u64, u64)>,
    /// Whether the trail may begin within its first checkpoint, as after a jump of the clocks. The site's own
    /// may if the manifest accounts for the records before. A copy always may: it begins with whatever the
    /// other site still had, and expires with this site's segments.
    may_begin_late: bool,
}

/// Verifies the export in a folder. Without `trusted_key`, it uses the key that the export names. Blocks.
pub fn verify_export(
    folder: &Path,
    trusted_key: Option<Hash>,
) -> anyhow::Result<AuditExportVerificationReport> {
    let path = folder.join(AUDIT_EXPORT_MANIFEST_FILE);
    let read = || anyhow::Ok(serde_json::from_slice(&std::fs::read(&path)?)?);
    let signed: SignedAuditExportManifest =
        read().with_context(|| format!("read {}", path.display()))?;
    let public_key = trusted_key.unwrap_or(signed.public_key);
    let manifest = signed.verify(public_key)?;
    for entry in std::fs::read_dir(folder)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let trail = name.strip_suffix(".jsonl");
        ensure!(
            trail.is_none_or(|trail| manifest.trails.contains_key(trail)),
            "{name} is not part of the export"
        );
    }

    let signers = AuditCheckpointSignerKey::all(public_key, &manifest.other_signers);
    let copy_signers = super::signers::for_copies(&signers);
    let mut trails = Vec::new();
    for (name, trail) in &manifest.trails {
        let mut report = TrailVerificationReport {
            name: name.clone(),
            beginning: trail.beginning,
            omitted: trail.omitted.clone(),
            ..TrailVerificationReport::default()
        };
        let is_copy = name != manifest.site.as_str();
        let signers = if is_copy { &copy_signers } else { &signers };
        if let Err(error) = report.check(folder, trail, is_copy, signers) {
            report.faults.push(format!("{error:#}"));
        }
        trails.push(report);
    }
    Ok(AuditExportVerificationReport {
        public_key,
        created_ms: manifest.created_ms,
        trails,
        missing: manifest.missing,
        filter: manifest.filter,
    })
}

impl TrailVerificationReport {
    fn check(
        &mut self,
        folder: &Path,
        trail: &AuditExportManifestEntry,
        is_copy: bool,
        signers: &[AuditCheckpointSignerKey],
    ) -> anyhow::Result<()> {
        if let Some(beginning) = trail.beginning {
            let removed = beginning.expired.max(beginning.unrecorded);
            if beginning.first.saturating_sub(1) > removed {
                self.faults.push(format!(
                    "records {} to {} are missing on the controller, and have not expired; export from another one",
                    removed + 1,
                    beginning.first - 1
                ));
            }
        }
        for pair in trail.runs.windows(2) {
            let before = pair[0].1;
            let after = pair[1].0;
            if !is_gap_omitted(&trail.omitted, before, after) {
                self.faults.push(format!(
                    "record {after} follows record {before} on the controller"
                ));
            }
        }
        let mut checkpoints = AuditCheckpointVerifier {
            may_begin_late: is_copy
                || trail.selection.is_some()
                || trail.beginning.is_some_and(|start| start.unrecorded == 0),
            ..AuditCheckpointVerifier::default()
        };
        match trail.selection {
            Some(selection) => {
                self.check_selection(folder, trail, selection, &mut checkpoints, signers)?
            }
            None => self.check_all(folder, trail, &mut checkpoints, signers)?,
        }

        self.checkpointed = checkpoints.verified_range;
        let reached = checkpoints.seq_before_pending;
        let required = trail.signed;
        ensure!(
            reached >= required,
            "no checkpoint signs records {} to {required}",
            reached + 1
        );
        Ok(())
    }

    fn check_all(
        &mut self,
        folder: &Path,
        trail: &AuditExportManifestEntry,
        checkpoints: &mut AuditCheckpointVerifier,
        signers: &[AuditCheckpointSignerKey],
    ) -> anyhow::Result<()> {
        let mut leaf_verifier = Some(AuditLeafHashVerifier {
            runs: &trail.runs,
            leaves: self.open(folder, "leaves")?,
            next_index: 0,
        });
        if let Err(error) = self.check_file(folder, "leaves", trail.leaves) {
            self.faults.push(error.to_string());
            leaf_verifier = None;
        }

        let mut lines = self.open(folder, "jsonl")?;
        let mut line = Vec::new();
        while let Some(record) = self.read_record(&mut lines, &mut line)? {
            if let Some(leaf_verifier) = &mut leaf_verifier {
                leaf_verifier.check(record.seq, record.leaf, &mut self.faults)?;
            }
            checkpoints.push(record.seq, record.leaf);
            if record.is_checkpoint {
                let exported = ExportedCheckpoint::from_record(&line);
                self.faults
                    .extend(checkpoints.check(exported, record.seq, signers).err());
            }
        }
        if let Some(seq) =
            leaf_verifier.and_then(|leaf_verifier| leaf_verifier.seq_at(leaf_verifier.next_index))
        {
            self.faults
                .push(format!("the file ends before record {seq}"));
        }
        Ok(())
    }

    /// Goes through all hashes, and takes each record and each checkpoint when its number comes up.
    fn check_selection(
        &mut self,
        folder: &Path,
        trail: &AuditExportManifestEntry,
        selection: SelectedAuditRecords,
        checkpoints: &mut AuditCheckpointVerifier,
        signers: &[AuditCheckpointSignerKey],
    ) -> anyhow::Result<()> {
        self.hashes = trail.leaf_count().saturating_sub(selection.records);
        self.check_file(folder, "leaves", trail.leaves)?;
        self.check_file(folder, "checkpoints", selection.checkpoints)?;
        let mut leaves = self.open(folder, "leaves")?;
        let mut exported = serde_json::Deserializer::from_reader(self.open(folder, "checkpoints")?)
            .into_iter::<ExportedCheckpoint>();
        let mut lines = self.open(folder, "jsonl")?;
        let mut line = Vec::new();

        let mut selected = Sha256Hasher::default();
        let mut next_record = self.read_record(&mut lines, &mut line)?;
        let mut next_checkpoint = exported.next().transpose()?;
        for seq in trail.runs.iter().flat_map(|&(first, last)| first..=last) {
            let mut leaf = Hash([0; 32]);
            leaves.read_exact(&mut leaf.0)?;
            checkpoints.push(seq, leaf);
            if let Some(checkpoint) = next_checkpoint.take_if(|next| next.seq == seq) {
                self.faults
                    .extend(checkpoints.check(Some(checkpoint), seq, signers).err());
                next_checkpoint = exported.next().transpose()?;
            }
            if let Some(record) = next_record.take_if(|next| next.seq == seq) {
                if record.leaf != leaf {
                    self.faults.push(format!("record {seq} was changed"));
                }
                selected.update(&leaf.0);
                next_record = self.read_record(&mut lines, &mut line)?;
            }
        }
        if let Some(ExportedRecord { seq, .. }) = next_record {
            self.faults.push(format!("record {seq} was added or moved"));
        } else if self.records != selection.records {
            self.faults.push(format!(
                "the file has {} records, but {} were exported",
                self.records, selection.records
            ));
        } else if selected.finish() != selection.leaves {
            self.faults
                .push("some records were replaced by others".to_owned());
        }
        Ok(())
    }

    /// Reads the next record into `line`, and counts it.
    fn read_record(
        &mut self,
        lines: &mut BufReader<File>,
        line: &mut Vec<u8>,
    ) -> anyhow::Result<Option<ExportedRecord>> {
        loop {
            line.clear();
            let mut bounded = lines.by_ref().take(MAX_AUDIT_RECORD_BYTES as u64);
            if bounded.read_until(b'\n', line)? == 0 {
                return Ok(None);
            }
            ensure!(
                self.faults.len() < MAX_REPORTED_AUDIT_FAULTS,
                "stopped at line {}",
                self.records
            );
            self.records += 1;
            let json = line.strip_suffix(b"\n").unwrap_or(line);
            let Some(prefix) = AuditRecordLeadingFields::parse(json) else {
                self.faults
                    .push(format!("line {} is not a record", self.records));
                continue;
            };
            if self.records == 1 {
                self.first = prefix.seq;
                self.first_ms = prefix.ms;
            }
            self.last = prefix.seq;
            self.last_ms = prefix.ms;
            return Ok(Some(ExportedRecord {
                seq: prefix.seq,
                leaf: merkle::leaf_hash(json),
                is_checkpoint: prefix.event == "checkpoint",
            }));
        }
    }

    fn open(&self, folder: &Path, extension: &str) -> anyhow::Result<BufReader<File>> {
        let name = format!("{}.{extension}", self.name);
        let file = File::open(folder.join(&name)).with_context(|| format!("open {name}"))?;
        Ok(BufReader::with_capacity(AUDIT_VERIFY_BUFFER_BYTES, file))
    }

    fn check_file(&self, folder: &Path, extension: &str, signed: Hash) -> anyhow::Result<()> {
        let name = format!("{}.{extension}", self.name);
        let (hash, _) =
            blob::hash_file(&folder.join(&name)).with_context(|| format!("read {name}"))?;
        ensure!(hash == signed, "{name} was changed");
        Ok(())
    }
}

impl AuditLeafHashVerifier<'_> {
    fn check(&mut self, seq: u64, leaf: Hash, faults: &mut Vec<String>) -> std::io::Result<()> {
        let expected = self.seq_at(self.next_index);
        if expected != Some(seq) {
            let Some(index) = self.index_of(seq) else {
                faults.push(format!("record {seq} was added"));
                return Ok(());
            };
            faults.push(match expected {
                Some(expected) => format!("record {seq} is where record {expected} belongs"),
                None => format!("record {seq} is after the last one"),
            });
            self.next_index = index;
            self.leaves
                .seek(SeekFrom::Start(index * size_of::<Hash>() as u64))?;
        }
        let mut signed = [0; 32];
        self.leaves.read_exact(&mut signed)?;
        self.next_index += 1;
        if signed != leaf.0 {
            faults.push(format!("record {seq} was changed"));
        }
        Ok(())
    }

    fn seq_at(&self, mut index: u64) -> Option<u64> {
        for (first, last) in self.runs {
            match index.checked_sub(last - first + 1) {
                Some(later) => index = later,
                None => return Some(first + index),
            }
        }
        None
    }

    fn index_of(&self, seq: u64) -> Option<u64> {
        let mut before = 0;
        for (first, last) in self.runs {
            if (first..=last).contains(&&seq) {
                return Some(before + seq - first);
            }
            before += last - first + 1;
        }
        None
    }
}

impl AuditCheckpointVerifier {
    fn push(&mut self, seq: u64, leaf: Hash) {
        let before = seq.saturating_sub(1);
        if self.pending.len() == MAX_UNVERIFIED_AUDIT_RECORDS
            || self.seq_before_pending + self.pending.len() as u64 != before
        {
            self.pending.clear();
            self.seq_before_pending = before;
            self.signed_tree = None;
        }
        self.pending.push_back(leaf);
    }

    /// Checks the checkpoint in record `seq`, which was just pushed.
    fn check(
        &mut self,
        exported: Option<ExportedCheckpoint>,
        seq: u64,
        signers: &[AuditCheckpointSignerKey],
    ) -> Result<(), String> {
        let previous = self.signed_tree.take();
        let checkpoint = match exported {
            Some(ExportedCheckpoint {
                site, checkpoint, ..
            }) if signers.iter().any(|key| key.has_signed(&site, &checkpoint))
                && checkpoint.last < seq =>
            {
                checkpoint
            }
            _ => {
                return Err(format!(
                    "the checkpoint in record {seq} has no valid signature"
                ));
            }
        };
        let mut tree = checkpoint.before;
        let last = checkpoint.last;
        let first = tree.size + 1;
        let follows = previous.is_none_or(|previous| previous == tree);
        let is_complete = tree.size >= self.seq_before_pending;

        let covered = self
            .pending
            .drain(..last.saturating_sub(self.seq_before_pending) as usize);
        for leaf in covered.skip(tree.size.saturating_sub(self.seq_before_pending) as usize) {
            tree.push(leaf);
        }
        self.seq_before_pending = self.seq_before_pending.max(last);
        if !follows {
            return Err(format!(
                "the checkpoint in record {seq} does not continue the one before it"
            ));
        }
        if !is_complete && first == 1 && !self.may_begin_late {
            return Err("the first records are missing, too few to have expired".to_owned());
        }
        if is_complete {
            if tree.root() != checkpoint.root {
                return Err(format!(
                    "records {first} to {last} are not what their checkpoint signs"
                ));
            }
            self.verified_range =
                Some((self.verified_range.map_or(first, |(first, _)| first), last));
            self.signed_tree = Some(tree);
        }
        Ok(())
    }
}
