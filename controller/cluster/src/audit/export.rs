//! An export: the records of this site and its copies of the other site's, and a signed manifest.
//!
//! For each trail, a folder has `NAME.jsonl` with a record on each line, and `NAME.leaves` with the 32-byte
//! hash of each line. The manifest signs the latter, so that a change is located to the record. The
//! controller sends everything as one stream of lines, in which `#` begins those that are not records.
//! Everything here blocks.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufWriter, Write};
use std::path::Path;

use anyhow::{Context, bail, ensure};
use izar_admin_types::audit::cef;
use izar_admin_types::audit::proof::Signer;
use izar_common::blob::Hasher;
use izar_common::clock::wall_ms;
use izar_common::id::{Hash, SiteId};
use izar_common::seal::audit::{AuditKey, Signature};
use izar_consensus::store::{Reader, Sealed, Segment};
use izar_state::audit::{self, Event, Frames, Heading, Position, Progress};
use izar_state::base::merkle;
use izar_state::sites::Life;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::search;

pub const MANIFEST: &str = "manifest.json";
const BUFFER_BYTES: usize = 1 << 20;

/// What an export contains. Later versions may add optional fields.
#[derive(Debug, Serialize, Deserialize)]
pub struct Manifest {
    pub site: SiteId,
    pub created_ms: u64,
    /// By name: the site, and for a copy also the life that wrote it.
    pub trails: BTreeMap<String, Trail>,
    /// Keys that signed checkpoints before the master key was replaced, or meanwhile.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_signers: Vec<Signer>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Trail {
    /// The first and last number of each run of consecutive records. There is one unless some are missing.
    pub runs: Vec<(u64, u64)>,
    /// Checkpoints must sign its records up to here.
    pub signed: u64,
    /// The SHA-256 of `NAME.leaves`.
    pub leaves: Hash,
    /// Only for the site's own trail, from feature level 3 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub beginning: Option<Beginning>,
}

/// Where the trail begins on the controller, whatever period was exported.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Beginning {
    pub first: u64,
    /// The last record whose expiry was recorded.
    pub expired: u64,
    /// The last record that a version before 0.3.0 had removed.
    pub unrecorded: u64,
}

/// The content of [`MANIFEST`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Signed {
    /// A [`Manifest`] as it was written, with the fields that this version does not know.
    manifest: Value,
    pub public_key: Hash,
    signature: Signature,
}

/// A line of the stream that is not a record.
#[derive(Serialize, Deserialize)]
enum Note {
    /// The following records belong to this trail.
    Trail(String),
    End(Signed),
    Failed(String),
}

/// Sends the records of several trails, and remembers what it has sent.
struct Sender<'a, W> {
    out: W,
    current: String,
    site: &'a SiteId,
    trails: BTreeMap<String, Sent>,
    /// How many of this site's checkpoints it has sent.
    checkpoints: usize,
}

#[derive(Default)]
struct Sent {
    life: Option<Life>,
    runs: Vec<(u64, u64)>,
    leaves: Hasher,
}

/// The files of a trail.
struct Files {
    lines: BufWriter<File>,
    leaves: BufWriter<File>,
    cef: Option<BufWriter<File>>,
}

impl Signed {
    pub(super) fn new(manifest: Value, key: &AuditKey) -> Self {
        Self {
            signature: key.sign(&Self::message(&manifest)),
            public_key: key.public(),
            manifest,
        }
    }

    /// Returns the manifest if the signature covers all of its stored JSON.
    pub(super) fn verify(&self, public_key: Hash) -> anyhow::Result<Manifest> {
        let is_signed = |json: &Value| self.signature.signs(&Self::message(json), public_key);
        let manifest = Manifest::deserialize(&self.manifest);
        // A tool may have sorted the keys. Equality ignores their order.
        let in_order = manifest.as_ref().ok().map(|manifest| json!(manifest));
        ensure!(
            is_signed(&self.manifest)
                || in_order.is_some_and(|json| json == self.manifest && is_signed(&json)),
            "{MANIFEST} was changed, or was not signed with the key {public_key}"
        );
        manifest.with_context(|| {
            format!("{MANIFEST} is from a later version; verify it with that version")
        })
    }

    fn message(manifest: &Value) -> String {
        format!("izar audit export\n{manifest}\n")
    }
}

/// Sends the whole segments that cover a period in Unix milliseconds, and the checkpoints that sign them.
pub fn send(
    disk: &Reader,
    site: &SiteId,
    period: (u64, u64),
    key: &AuditKey,
    other_signers: Vec<Signer>,
    out: impl Write,
) -> std::io::Result<()> {
    let mut sender = Sender {
        out: BufWriter::with_capacity(BUFFER_BYTES, out),
        current: String::new(),
        site,
        trails: BTreeMap::new(),
        checkpoints: 0,
    };
    let note = match sender.period(disk, period) {
        Err(error) => Note::Failed(format!("{error:#}")),
        Ok(trails) => {
            let manifest = Manifest {
                site: site.clone(),
                created_ms: wall_ms(),
                trails,
                other_signers,
            };
            Note::End(Signed::new(json!(manifest), key))
        }
    };
    sender.note(&note)?;
    sender.out.flush()
}

/// Writes what [`send`] sends into an empty folder; with `has_cef`, also as `NAME.cef`.
pub fn receive(mut stream: impl BufRead, folder: &Path, has_cef: bool) -> anyhow::Result<Manifest> {
    let (mut trails, mut current, mut line) = (BTreeMap::new(), String::new(), Vec::new());
    loop {
        line.clear();
        stream.read_until(b'\n', &mut line)?;
        ensure!(
            line.pop() == Some(b'\n'),
            "the controller stopped before the end of the export"
        );
        let Some(note) = line.strip_prefix(b"#") else {
            let files: &mut Files = trails.get_mut(&current).context("a record has no trail")?;
            files.add(&line)?;
            continue;
        };
        match serde_json::from_slice(note)? {
            Note::Trail(name) => {
                if !trails.contains_key(&name) {
                    trails.insert(name.clone(), Files::create(folder, &name, has_cef)?);
                }
                current = name;
            }
            Note::Failed(reason) => bail!("{reason}; export from another controller"),
            Note::End(signed) => {
                trails.into_values().try_for_each(Files::finish)?;
                std::fs::write(folder.join(MANIFEST), serde_json::to_vec_pretty(&signed)?)?;
                return Ok(serde_json::from_value(signed.manifest)?);
            }
        }
    }
}

impl<W: Write> Sender<'_, W> {
    /// Sends the segments of a period, and describes what it has sent.
    fn period(
        &mut self,
        disk: &Reader,
        (since_ms, until_ms): (u64, u64),
    ) -> anyhow::Result<BTreeMap<String, Trail>> {
        let (cut, rows) = disk.trail_and_snapshot()?;
        let start = rows.outline()?.trail_start();
        drop(rows);
        let first = cut.first_record()?;
        let beginning = start.map(|start| Beginning {
            first,
            expired: start.expired,
            unrecorded: start.unrecorded,
        });
        let Progress {
            signed, mut copies, ..
        } = cut.audit_progress()?;
        let (mut signed, mut enough) = (signed.size, None);
        for segment in &cut.segments {
            if matches!(segment, Segment::Sealed { sealed, .. } if sealed.last_ms < since_ms) {
                continue;
            }
            if enough.is_some_and(|enough| self.checkpoints >= enough) {
                // The checkpoints of copies may come any time later.
                copies.values_mut().for_each(|signed| *signed = 0);
                break;
            }
            let sent = segment.read().and_then(|bytes| self.frames(&bytes, None));
            sent.with_context(|| format!("audit segment {}", segment.number()))?;
            if let (Segment::Sealed { sealed, .. }, None) = (segment, enough)
                && sealed.last_ms > until_ms
                && !is_misdated(sealed, &cut.segments)
            {
                // The next checkpoint may have been made before this segment ended, but not the one after it.
                (signed, enough) = (signed.min(sealed.last), Some(self.checkpoints + 2));
            }
        }

        let describe = |(name, Sent { life, runs, leaves }): (String, Sent)| {
            let signed = life.map_or(Some(signed), |life| copies.get(&life).copied());
            let signed = signed.with_context(|| {
                format!("the segments were changed: no trail {name} was ever received")
            })?;
            Ok((
                name,
                Trail {
                    runs,
                    signed,
                    leaves: leaves.finish(),
                    beginning: beginning.filter(|_| life.is_none()),
                },
            ))
        };
        std::mem::take(&mut self.trails)
            .into_iter()
            .map(describe)
            .collect()
    }

    /// `life` is set for the frames in an envelope.
    fn frames(&mut self, bytes: &[u8], life: Option<Life>) -> anyhow::Result<()> {
        for frame in audit::frames(bytes) {
            let frame = frame?;
            if frame.is_envelope()
                && let Event::Envelope { life, frames } = frame.record()?.what
            {
                self.frames(&frames, Some(life))?;
                continue;
            }
            let heading = Heading::of(frame.payload()).ok_or(audit::Error::Damaged(frame.at))?;
            ensure!(
                life.is_some() || heading.site == self.site.as_str(),
                "record {} was changed: it names site {}",
                heading.seq,
                heading.site
            );
            self.checkpoints += usize::from(life.is_none() && heading.event == "checkpoint");
            let name = life.map_or(heading.site.into(), |life| {
                format!("{}.{life}", heading.site)
            });
            if name != self.current {
                self.current.clone_from(&name);
                self.note(&Note::Trail(name.clone()))?;
            }
            let Sent { runs, leaves, .. } = self.trails.entry(name).or_insert_with(|| Sent {
                life,
                ..Sent::default()
            });
            match runs.last_mut() {
                Some((_, last)) if *last + 1 == heading.seq => *last += 1,
                _ => runs.push((heading.seq, heading.seq)),
            }
            leaves.update(&merkle::leaf(frame.payload()).0);
            self.out.write_all(frame.payload())?;
            self.out.write_all(b"\n")?;
        }
        Ok(())
    }

    fn note(&mut self, note: &Note) -> std::io::Result<()> {
        writeln!(self.out, "#{}", serde_json::json!(note))
    }
}

/// Whether a segment ends with the time of a clock that was ahead. Earlier times then follow it.
fn is_misdated(sealed: &Sealed, all: &[Segment]) -> bool {
    let goes_back = |other: &Segment| match other {
        Segment::Sealed { sealed: other, .. } => {
            other.number > sealed.number && other.last_ms < sealed.last_ms
        }
        Segment::Open { .. } => wall_ms() < sealed.last_ms,
    };
    all.iter().any(goes_back)
}

impl Files {
    fn create(folder: &Path, name: &str, has_cef: bool) -> anyhow::Result<Self> {
        ensure!(!name.contains('/'), "`{name}` is not the name of a trail");
        let create = |ending| {
            let path = folder.join(format!("{name}.{ending}"));
            let file =
                File::create_new(&path).with_context(|| format!("create {}", path.display()))?;
            anyhow::Ok(BufWriter::with_capacity(BUFFER_BYTES, file))
        };
        Ok(Self {
            lines: create("jsonl")?,
            leaves: create("leaves")?,
            cef: has_cef.then(|| create("cef")).transpose()?,
        })
    }

    fn add(&mut self, json: &[u8]) -> anyhow::Result<()> {
        self.lines.write_all(json)?;
        self.lines.write_all(b"\n")?;
        self.leaves.write_all(&merkle::leaf(json).0)?;
        if let Some(file) = &mut self.cef {
            let mut frames = Frames::default();
            let entry = search::entry(
                Position::default(),
                &frames.push(&serde_json::from_slice(json)?),
            )?;
            writeln!(file, "{}", cef::line(&entry))?;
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
        let stored = |manifest: Value| -> Signed {
            let text = serde_json::to_string_pretty(&Signed::new(manifest, &key)).unwrap();
            serde_json::from_str(&text).unwrap()
        };

        let mut later = stored(json!({"site": "east", "added": 1, "created_ms": 5, "trails": {}}));
        assert_eq!(later.verify(key.public()).unwrap().created_ms, 5);
        later.manifest["added"] = json!(2);
        assert!(later.verify(key.public()).is_err());

        let mut current = stored(json!({"site": "east", "created_ms": 5, "trails": {}}));
        current.manifest.sort_all_objects();
        assert!(current.verify(key.public()).is_ok());
        current.manifest["added"] = json!(1);
        assert!(current.verify(key.public()).is_err());
    }
}
