//! Verifies an export with nothing but the public key.
//!
//! Two independent checks run on every line. The manifest shows what was changed after the export, and
//! names the record. The checkpoints show what was changed on a controller's disk before it, and name the
//! records between two of them.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;

use anyhow::{Context, ensure};
use izar_admin_types::audit::proof::Signer;
use izar_common::blob;
use izar_common::id::Hash;
use izar_state::audit::{Event, Heading, RECORD_LIMIT, Record};
use izar_state::base::merkle::{self, Tree};
use serde::Serialize;

use super::export::{Beginning, MANIFEST, Signed, Trail};

/// Faults that are listed for one trail. Checking stops after them.
const FAULTS: usize = 100;
/// Records that may wait for their checkpoint: 128 MiB, and minutes at the highest rate.
const PENDING: usize = 4 << 20;
const BUFFER_BYTES: usize = 1 << 20;

/// The result for an export.
#[derive(Debug, Serialize)]
pub struct Report {
    pub public_key: Hash,
    pub created_ms: u64,
    pub trails: Vec<TrailReport>,
}

/// The result for one trail.
#[derive(Debug, Default, Serialize)]
pub struct TrailReport {
    pub name: String,
    pub records: u64,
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
    pub beginning: Option<Beginning>,
}

/// Compares lines with the hashes that the manifest signs.
struct Listed<'a> {
    runs: &'a [(u64, u64)],
    leaves: BufReader<File>,
    /// The place in `leaves` of the line that should come next.
    next: u64,
}

/// Compares lines with the checkpoints among them.
#[derive(Default)]
struct Checkpoints {
    /// The hashes of consecutive records that wait for their checkpoint, and the number before the first.
    pending: VecDeque<Hash>,
    before: u64,
    /// What the last checkpoint signed, if it matched.
    signed: Option<Tree>,
    checked: Option<(u64, u64)>,
    /// Whether the trail may begin within its first checkpoint, as after a jump of the clocks. The site's own
    /// may if the manifest accounts for the records before. A copy always may: it begins with whatever the
    /// other site still had, and expires with this site's segments.
    may_begin_late: bool,
}

/// Verifies the export in a folder. Without `trusted`, it uses the key that the export names. Blocks.
pub fn export(folder: &Path, trusted: Option<Hash>) -> anyhow::Result<Report> {
    let path = folder.join(MANIFEST);
    let read = || anyhow::Ok(serde_json::from_slice(&std::fs::read(&path)?)?);
    let signed: Signed = read().with_context(|| format!("read {}", path.display()))?;
    let public_key = trusted.unwrap_or(signed.public_key);
    let manifest = signed.verify(public_key)?;
    for entry in std::fs::read_dir(folder)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let trail = name.strip_suffix(".jsonl");
        ensure!(
            trail.is_none_or(|trail| manifest.trails.contains_key(trail)),
            "{name} is not part of the export"
        );
    }

    let signers = Signer::all(public_key, &manifest.other_signers);
    let mut trails = Vec::new();
    for (name, trail) in &manifest.trails {
        let mut report = TrailReport {
            name: name.clone(),
            beginning: trail.beginning,
            ..TrailReport::default()
        };
        let is_copy = name != manifest.site.as_str();
        if let Err(error) = report.check(folder, trail, is_copy, &signers) {
            report.faults.push(format!("{error:#}"));
        }
        trails.push(report);
    }
    Ok(Report {
        public_key,
        created_ms: manifest.created_ms,
        trails,
    })
}

impl TrailReport {
    fn check(
        &mut self,
        folder: &Path,
        trail: &Trail,
        is_copy: bool,
        signers: &[Signer],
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
            let (before, after) = (pair[0].1, pair[1].0);
            self.faults.push(format!(
                "record {after} follows record {before} on the controller"
            ));
        }
        let [lines, leaves] = ["jsonl", "leaves"].map(|ending| format!("{}.{ending}", self.name));
        let open = |name: &str| {
            let file = File::open(folder.join(name)).with_context(|| format!("open {name}"))?;
            anyhow::Ok(BufReader::with_capacity(BUFFER_BYTES, file))
        };
        let mut listed = Some(Listed {
            runs: &trail.runs,
            leaves: open(&leaves)?,
            next: 0,
        });
        if blob::hash_file(&folder.join(&leaves))?.0 != trail.leaves {
            self.faults.push(format!("{leaves} was changed"));
            listed = None;
        }

        let (mut lines, mut line) = (open(&lines)?, Vec::new());
        let mut checkpoints = Checkpoints {
            may_begin_late: is_copy || trail.beginning.is_some_and(|it| it.unrecorded == 0),
            ..Checkpoints::default()
        };
        while (&mut lines)
            .take(RECORD_LIMIT as u64)
            .read_until(b'\n', &mut line)?
            > 0
        {
            ensure!(
                self.faults.len() < FAULTS,
                "stopped at line {}",
                self.records
            );
            self.records += 1;
            let json = line.strip_suffix(b"\n").unwrap_or(&line);
            if let Some(heading) = Heading::of(json) {
                let leaf = merkle::leaf(json);
                if let Some(listed) = &mut listed {
                    listed.check(heading.seq, leaf, &mut self.faults)?;
                }
                checkpoints.push(heading.seq, leaf);
                if heading.event == "checkpoint" {
                    self.faults
                        .extend(checkpoints.check(json, heading.seq, signers).err());
                }
                if self.records == 1 {
                    (self.first, self.first_ms) = (heading.seq, heading.ms);
                }
                (self.last, self.last_ms) = (heading.seq, heading.ms);
            } else {
                self.faults
                    .push(format!("line {} is not a record", self.records));
            }
            line.clear();
        }

        self.checkpointed = checkpoints.checked;
        if let Some(seq) = listed.and_then(|listed| listed.seq_at(listed.next)) {
            self.faults
                .push(format!("the file ends before record {seq}"));
        }
        let (reached, required) = (checkpoints.before, trail.signed);
        ensure!(
            reached >= required,
            "no checkpoint signs records {} to {required}",
            reached + 1
        );
        Ok(())
    }
}

impl Listed<'_> {
    fn check(&mut self, seq: u64, leaf: Hash, faults: &mut Vec<String>) -> std::io::Result<()> {
        let expected = self.seq_at(self.next);
        if expected != Some(seq) {
            let Some(place) = self.place_of(seq) else {
                faults.push(format!("record {seq} was added"));
                return Ok(());
            };
            faults.push(match expected {
                Some(expected) => format!("record {seq} is where record {expected} belongs"),
                None => format!("record {seq} is after the last one"),
            });
            self.next = place;
            self.leaves
                .seek(SeekFrom::Start(place * size_of::<Hash>() as u64))?;
        }
        let mut signed = [0; 32];
        self.leaves.read_exact(&mut signed)?;
        self.next += 1;
        if signed != leaf.0 {
            faults.push(format!("record {seq} was changed"));
        }
        Ok(())
    }

    fn seq_at(&self, mut place: u64) -> Option<u64> {
        for (first, last) in self.runs {
            match place.checked_sub(last - first + 1) {
                Some(later) => place = later,
                None => return Some(first + place),
            }
        }
        None
    }

    fn place_of(&self, seq: u64) -> Option<u64> {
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

impl Checkpoints {
    fn push(&mut self, seq: u64, leaf: Hash) {
        let before = seq.saturating_sub(1);
        if self.pending.len() == PENDING || self.before + self.pending.len() as u64 != before {
            self.pending.clear();
            (self.before, self.signed) = (before, None);
        }
        self.pending.push_back(leaf);
    }

    /// Checks the checkpoint in record `seq`, which was just pushed.
    fn check(&mut self, json: &[u8], seq: u64, signers: &[Signer]) -> Result<(), String> {
        let previous = self.signed.take();
        let checkpoint = match serde_json::from_slice(json) {
            Ok(Record {
                site,
                what: Event::Checkpoint(checkpoint),
                ..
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
        let (mut tree, last) = (checkpoint.before, checkpoint.last);
        let (first, follows) = (
            tree.size + 1,
            previous.is_none_or(|previous| previous == tree),
        );
        let is_complete = tree.size >= self.before;

        let covered = self
            .pending
            .drain(..last.saturating_sub(self.before) as usize);
        for leaf in covered.skip(tree.size.saturating_sub(self.before) as usize) {
            tree.push(leaf);
        }
        self.before = self.before.max(last);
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
            self.checked = Some((self.checked.map_or(first, |(first, _)| first), last));
            self.signed = Some(tree);
        }
        Ok(())
    }
}
