//! A sparse index for each sealed audit segment. It lets a search skip the blocks that cannot match.
//!
//! A segment is cut into at most 128 blocks. The index has the times and request ids that each block spans, and for
//! each combination of site, event, project, key and status a bitmap of the blocks that contain it. Indexes are local
//! files that are rebuilt if they are missing. Everything here blocks on the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::Context;
use izar_admin_types::audit::rows::AuditRowKind;
use izar_common::id::TurnId;
use izar_common::wire::{self, WireMessage};
use izar_consensus::store::{AuditSegment, SealedAuditSegment, StoreReader};
use izar_state::audit;
use serde::{Deserialize, Serialize};

use super::search::AuditSearchQuery;
use super::search_fields::{AuditSearchFields, KEY_CHANGE_EVENTS, OTHER_CHANGE_EVENTS};

const MAX_AUDIT_SEGMENT_BLOCKS: usize = u128::BITS as usize;
/// How many indexes one call of `build_missing` builds, so that it never delays a shutdown for long.
const MAX_AUDIT_INDEX_BUILDS_PER_PASS: usize = 16;

/// The folder of indexes.
#[derive(Debug, Clone)]
pub struct AuditIndexStore(PathBuf);

#[derive(Debug, Default, Serialize, Deserialize)]
struct AuditSegmentIndex {
    stretches: Vec<AuditIndexBlock>,
    /// For each key, a bitmap with a bit for each block.
    kinds: Vec<(AuditIndexFieldChecksums, u128)>,
}
impl WireMessage for AuditSegmentIndex {
    const MESSAGE_TYPE: u16 = 76;
    const MAX_PAYLOAD_BYTES: usize = 16 << 20;
}

#[derive(Debug, Serialize, Deserialize)]
struct AuditIndexBlock {
    bytes: Range<usize>,
    /// The least and the greatest value.
    ms: (u64, u64),
    requests: (u128, u128),
}

/// Checksums of site, event, project and key, and the status. A collision only makes a search read more.
type AuditIndexFieldChecksums = ([u32; 4], Option<u16>);

impl AuditIndexStore {
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("audit-index"))
    }

    /// Builds some missing indexes, and removes those of expired segments. Returns how many it built.
    pub fn build_missing(&self, disk: &StoreReader) -> anyhow::Result<usize> {
        let listing = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let mut unused: BTreeSet<_> = listing.map(|entry| entry.file_name()).collect();
        let mut built = 0;
        for segment in disk.audit_trail()?.segments.iter().rev() {
            if let AuditSegment::Sealed { sealed, path } = segment
                && !unused.remove(&OsString::from(sealed.hash.to_string()))
                && built < MAX_AUDIT_INDEX_BUILDS_PER_PASS
                && path.exists()
            {
                built += usize::from(self.build_and_save(segment, sealed).is_ok());
            }
        }
        for name in unused {
            fs::remove_file(self.0.join(name))?;
        }
        Ok(built)
    }

    /// The byte ranges of a segment that may hold matches, in order.
    pub(super) fn candidate_ranges(
        &self,
        segment: &AuditSegment,
        query: &AuditSearchQuery,
    ) -> anyhow::Result<Vec<Range<usize>>> {
        let sealed = match segment {
            AuditSegment::Sealed { sealed, .. } => sealed,
            AuditSegment::Open { bytes, .. } => {
                return Ok(std::iter::once(0..*bytes as usize).collect());
            }
        };
        // A file that was cut off by a crash fails its checksum.
        let stored = fs::read(self.0.join(sealed.hash.to_string())).ok();
        let index = match stored.and_then(|bytes| wire::decode::<AuditSegmentIndex>(&bytes).ok()) {
            Some((index, _)) => index,
            None => self.build_and_save(segment, sealed)?,
        };
        Ok(index.candidate_ranges(query))
    }

    fn build_and_save(
        &self,
        segment: &AuditSegment,
        sealed: &SealedAuditSegment,
    ) -> anyhow::Result<AuditSegmentIndex> {
        let index = AuditSegmentIndex::build(&segment.read()?)
            .with_context(|| format!("read audit segment {}", sealed.number))?;
        // Searches must work on a full disk, too.
        let _ = fs::create_dir_all(&self.0)
            .and_then(|()| fs::write(self.0.join(sealed.hash.to_string()), wire::to_bytes(&index)));
        Ok(index)
    }
}

impl AuditSegmentIndex {
    fn build(segment: &[u8]) -> Result<Self, audit::Error> {
        let min_block_bytes = segment.len().div_ceil(MAX_AUDIT_SEGMENT_BLOCKS);
        let mut blocks = Vec::<AuditIndexBlock>::new();
        let mut bitmaps = BTreeMap::<AuditIndexFieldChecksums, u128>::new();
        for frame in audit::flattened_frames(segment) {
            let frame = frame?;
            let fields = AuditSearchFields::parse(&frame)?;
            if blocks
                .last()
                .is_none_or(|last| last.bytes.len() >= min_block_bytes)
            {
                blocks.push(AuditIndexBlock {
                    bytes: frame.offset..frame.offset,
                    ms: (u64::MAX, 0),
                    requests: (u128::MAX, 0),
                });
            }
            let names = [
                Some(fields.site),
                Some(fields.event),
                fields.project.as_deref(),
                fields.key,
            ];
            let key = (
                names.map(|name| checksum(name.unwrap_or_default())),
                fields.status,
            );
            *bitmaps.entry(key).or_default() |= 1 << (blocks.len() - 1);

            let block = blocks.last_mut().expect("one was just added");
            block.bytes.end = frame.end();
            widen(&mut block.ms, fields.ms);
            if let Some(request) = fields.request {
                widen(&mut block.requests, request.0);
            }
        }
        let bitmaps = bitmaps.into_iter().collect();
        Ok(Self {
            stretches: blocks,
            kinds: bitmaps,
        })
    }

    fn candidate_ranges(&self, query: &AuditSearchQuery) -> Vec<Range<usize>> {
        let [site, mut event, project, key] =
            [&query.site, &query.event, &query.project, &query.key]
                .map(|name| name.as_deref().map(checksum));
        let act = checksum("administered");
        if query.actor.is_some() {
            event = Some(act);
        }
        let no_name = checksum("");
        let key_changes = KEY_CHANGE_EVENTS.map(checksum);
        let other_changes = OTHER_CHANGE_EVENTS.map(checksum);
        let is_wanted = |(names, status): &AuditIndexFieldChecksums| {
            let is = |wanted: Option<u32>, at: usize| wanted.is_none_or(|name| name == names[at]);
            let is_act = names[1] == act;
            let is_change =
                || is_act || key_changes.contains(&names[1]) || other_changes.contains(&names[1]);
            let may_have_kind = |kind| match kind {
                AuditRowKind::Change => is_change(),
                AuditRowKind::Refused | AuditRowKind::Failed => {
                    is_act || AuditRowKind::of_status(*status) == kind
                }
                AuditRowKind::Request | AuditRowKind::Read | AuditRowKind::Event => true,
            };
            // A change may belong to a project that it does not name. An act is listed by its caller's key.
            is(site, 0)
                && is(event, 1)
                && (is(project, 2) || (names[2] == no_name && is_change()))
                && (is(key, 3) || is_act)
                && query.matches_status(*status)
                && query.kind.is_none_or(may_have_kind)
        };
        let matching = self.kinds.iter().filter(|(key, _)| is_wanted(key));
        let bits = matching.fold(0, |all, (_, bits)| all | bits);

        let may_match = |(at, block): &(usize, &AuditIndexBlock)| {
            let (least, greatest) = block.requests;
            bits >> at & 1 == 1
                && query.overlaps_arrivals(TurnId(least), TurnId(greatest))
                && query.overlaps_period(block.ms.0, block.ms.1)
                && query.may_want_requests(TurnId(least), TurnId(greatest))
        };
        let blocks = self.stretches.iter().enumerate().filter(may_match);
        blocks.map(|(_, block)| block.bytes.clone()).collect()
    }
}

fn checksum(name: &str) -> u32 {
    wire::checksum(name.as_bytes())
}

fn widen<T: Ord + Copy>(bounds: &mut (T, T), value: T) {
    *bounds = (bounds.0.min(value), bounds.1.max(value));
}
