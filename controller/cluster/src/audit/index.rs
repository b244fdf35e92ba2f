//! An index for each sealed segment, which says where in it a search can find anything.
//!
//! A segment is cut into at most 128 stretches. The index has the times and request ids that each one
//! spans, and for each combination of site, event, project, key and status the stretches that contain it.
//! Indexes are local files that are made again if they are missing. Everything here blocks on the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::Context;
use izar_common::id::TurnId;
use izar_common::wire::{self, Wire};
use izar_consensus::store::{Reader, Sealed, Segment};
use izar_state::audit;
use serde::{Deserialize, Serialize};

use super::brief::Brief;
use super::search::Query;

const STRETCHES: usize = u128::BITS as usize;
/// How many indexes one call of `complete` makes, so that it never delays a shutdown for long.
const AT_ONCE: usize = 16;

/// The folder of indexes.
#[derive(Debug, Clone)]
pub struct Indexes(PathBuf);

#[derive(Debug, Default, Serialize, Deserialize)]
struct Index {
    stretches: Vec<Stretch>,
    /// A bit for each stretch.
    kinds: Vec<(Kind, u128)>,
}
impl Wire for Index {
    const TYPE: u16 = 76;
    const LIMIT: usize = 16 << 20;
}

#[derive(Debug, Serialize, Deserialize)]
struct Stretch {
    bytes: Range<usize>,
    /// The least and the greatest value.
    ms: (u64, u64),
    requests: (u128, u128),
}

/// Checksums of site, event, project and key, and the status. A collision only makes a search read more.
type Kind = ([u32; 4], Option<u16>);

impl Indexes {
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("audit-index"))
    }

    /// Makes some missing indexes, and removes those of expired segments. Returns how many it made.
    pub fn complete(&self, disk: &Reader) -> anyhow::Result<usize> {
        let listing = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let mut unused: BTreeSet<_> = listing.map(|entry| entry.file_name()).collect();
        let mut made = 0;
        for segment in disk.trail()?.segments.iter().rev() {
            if let Segment::Sealed { sealed, path } = segment
                && !unused.remove(&OsString::from(sealed.hash.to_string()))
                && made < AT_ONCE
                && path.exists()
            {
                made += usize::from(self.make(segment, sealed).is_ok());
            }
        }
        for name in unused {
            fs::remove_file(self.0.join(name))?;
        }
        Ok(made)
    }

    /// The byte ranges of a segment that may hold matches, in order.
    pub(super) fn ranges(
        &self,
        segment: &Segment,
        query: &Query,
    ) -> anyhow::Result<Vec<Range<usize>>> {
        let sealed = match segment {
            Segment::Sealed { sealed, .. } => sealed,
            Segment::Open { bytes, .. } => return Ok(std::iter::once(0..*bytes as usize).collect()),
        };
        // A file that was cut off by a crash fails its checksum.
        let stored = fs::read(self.0.join(sealed.hash.to_string())).ok();
        let index = match stored.and_then(|bytes| wire::decode::<Index>(&bytes).ok()) {
            Some((index, _)) => index,
            None => self.make(segment, sealed)?,
        };
        Ok(index.ranges(query))
    }

    fn make(&self, segment: &Segment, sealed: &Sealed) -> anyhow::Result<Index> {
        let index = Index::of(&segment.read()?)
            .with_context(|| format!("read audit segment {}", sealed.number))?;
        // Searches must work on a full disk, too.
        let _ = fs::create_dir_all(&self.0)
            .and_then(|()| fs::write(self.0.join(sealed.hash.to_string()), wire::to_bytes(&index)));
        Ok(index)
    }
}

impl Index {
    fn of(segment: &[u8]) -> Result<Self, audit::Error> {
        let least_bytes = segment.len().div_ceil(STRETCHES);
        let (mut stretches, mut kinds) = (Vec::<Stretch>::new(), BTreeMap::<Kind, u128>::new());
        for frame in audit::records(segment) {
            let frame = frame?;
            let brief = Brief::of(&frame)?;
            if stretches
                .last()
                .is_none_or(|last| last.bytes.len() >= least_bytes)
            {
                stretches.push(Stretch {
                    bytes: frame.at..frame.at,
                    ms: (u64::MAX, 0),
                    requests: (u128::MAX, 0),
                });
            }
            let names = [
                Some(brief.site),
                Some(brief.event),
                brief.project.as_deref(),
                brief.key,
            ];
            let kind = (
                names.map(|name| checksum(name.unwrap_or_default())),
                brief.status,
            );
            *kinds.entry(kind).or_default() |= 1 << (stretches.len() - 1);

            let stretch = stretches.last_mut().expect("one was just added");
            stretch.bytes.end = frame.end();
            widen(&mut stretch.ms, brief.ms);
            if let Some(request) = brief.request {
                widen(&mut stretch.requests, request.0);
            }
        }
        let kinds = kinds.into_iter().collect();
        Ok(Self { stretches, kinds })
    }

    fn ranges(&self, query: &Query) -> Vec<Range<usize>> {
        let mut wanted = [&query.site, &query.event, &query.project, &query.key]
            .map(|name| name.as_deref().map(checksum));
        let (act, nobody) = (checksum("administered"), checksum(""));
        if query.actor.is_some() {
            wanted[1] = Some(act);
        }
        let word_list = checksum("filter_set");
        let is_wanted = |(names, status): &Kind| {
            // Indexes that older versions made lack the projects and keys of these events.
            let may_lack = names[1] == act || names[1] == word_list;
            let mut pairs = wanted.iter().zip(*names);
            pairs.all(|(wanted, name)| {
                wanted.is_none_or(|wanted| wanted == name) || (may_lack && name == nobody)
            }) && query.has_status(*status)
        };
        let kinds = self.kinds.iter().filter(|(kind, _)| is_wanted(kind));
        let bits = kinds.fold(0, |all, (_, bits)| all | bits);

        let may_match = |(at, stretch): &(usize, &Stretch)| {
            let (least, greatest) = stretch.requests;
            bits >> at & 1 == 1
                && query.has_arrivals(TurnId(least), TurnId(greatest))
                && query.overlaps(stretch.ms.0, stretch.ms.1)
                && query
                    .request
                    .is_none_or(|id| (least..=greatest).contains(&id.0))
        };
        let stretches = self.stretches.iter().enumerate().filter(may_match);
        stretches
            .map(|(_, stretch)| stretch.bytes.clone())
            .collect()
    }
}

fn checksum(name: &str) -> u32 {
    wire::checksum(name.as_bytes())
}

fn widen<T: Ord + Copy>(bounds: &mut (T, T), value: T) {
    *bounds = (bounds.0.min(value), bounds.1.max(value));
}
